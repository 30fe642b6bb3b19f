//! [`PerProcess`]: a value that each process builds for itself, from arguments that travel.

use std::any::{Any, TypeId};
use std::cell::Cell;
use std::collections::VecDeque;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use allhands_common::function::FunctionName;
use allhands_common::sorted::SortedMap;
use allhands_portable::sync::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use crate::backend::process::{is_in_shared_library, random_id};
use crate::error::NotInExecutable;
use crate::function::entry::{Entry, in_process};
use crate::function::items::{WrapperOf, wrapper_entry};
use crate::function::{NoCapture, Value, refusals};
use crate::payload::{Codec, canonical, encode};

type Id = [u8; 16];
type Slot<T> = Arc<OnceLock<T>>;

/// A value that serde cannot send, such as a scene of trait objects. Only its arguments travel, and
/// each process builds it when it first dereferences it.
///
/// ```no_run
/// # use allhands::prelude::*;
/// fn curve(slope: f64) -> Box<dyn Fn(f64) -> f64 + Send + Sync> {
///     Box::new(move |x| slope * x)
/// }
///
/// let curve = allhands::PerProcess::new(0.5, curve);
/// let sum: f64 = (0..100).into_dist_iter().map(capture!([curve] |x| curve(x.into()))).sum()?;
/// # Ok::<(), allhands::Error>(())
/// ```
///
/// It can be captured, passed to a call, or be a field of another value. For later loops, a process
/// keeps as many values of one function as the program has at the time.
pub struct PerProcess<T, A> {
    id: Id,
    arguments: A,
    /// A function that leaves a [`Builder`] in [`BUILDER`]. Other processes can find an entry.
    entry: &'static Entry,
    value: Slot<T>,
    siblings: Siblings,
}

/// Counts the values of one function that exist in the process that has made them.
#[derive(Clone)]
enum Siblings {
    /// Each value holds the inner `Arc` once, however often it is cloned.
    Here(Arc<Token>),
    Reported(usize),
}

struct Token(Arc<()>);

impl Siblings {
    fn join(entry: &'static Entry) -> Self {
        static TOKENS: Mutex<SortedMap<TypeId, Arc<()>>> = Mutex::new(SortedMap::new());
        let mut tokens = TOKENS.lock();
        Self::Here(Arc::new(Token(Arc::clone(tokens.entry(Entry::type_id(entry)).or_default()))))
    }

    fn count(&self) -> usize {
        match self {
            Self::Here(token) => Arc::strong_count(&token.0) - 1,
            Self::Reported(count) => *count,
        }
    }
}

type Builder<T, A> = Box<dyn FnOnce(A) -> T>;

thread_local! {
    static BUILDER: Cell<Option<Box<dyn Any>>> = const { Cell::new(None) };
}

impl<T: Send + Sync + 'static, A: Clone + 'static> PerProcess<T, A> {
    /// Describes the value `build(arguments)`, without building it. For several arguments, pass a
    /// tuple.
    ///
    /// `build` must give the same value in every process, so pass the seed of any random numbers.
    /// What a task changes in it stays in that process.
    #[track_caller]
    pub fn new<F: Fn(A) -> T + NoCapture>(arguments: A, build: F) -> Self {
        let () = F::CHECKED;
        let entry = wrapper_entry::<WrapperOf<F>, (), _, (), Value>(move |()| {
            BUILDER.set(Some(Box::new(Box::new(build) as Builder<T, A>)));
        });
        // Equal arguments do not make an equal value: the file at a path may have changed.
        let id = random_id().expect("the kernel provides random bytes");
        Self { id, arguments, entry, value: Slot::default(), siblings: Siblings::join(entry) }
    }
}

impl<T: 'static, A: Clone + 'static> Deref for PerProcess<T, A> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.value.get_or_init(|| {
            let build = builder_of(self.entry).and_then(|it| it.downcast::<Builder<T, A>>().ok());
            build.expect("a `PerProcess` is read with the types that it was made with")(
                self.arguments.clone(),
            )
        })
    }
}

fn builder_of(entry: &Entry) -> Option<Box<dyn Any>> {
    let mut unit = Vec::new();
    encode(Codec::Described, &(), &mut unit).ok()?;
    entry.call()(Codec::Described, &[&unit], &mut Vec::new());
    BUILDER.take()
}

/// The slot that this process keeps for the value `id`, which the function at `offset` builds.
fn kept_slot<T: Send + Sync + 'static>(offset: u64, id: Id, siblings: usize) -> Slot<T> {
    type Recent = VecDeque<(Id, Arc<dyn Any + Send + Sync>)>;
    static KEPT: Mutex<SortedMap<u64, Recent>> = Mutex::new(SortedMap::new());
    let mut kept = KEPT.lock();
    let recent = kept.entry(offset).or_default();
    let known = recent.iter().position(|(other, _)| *other == id).and_then(|at| recent.remove(at));
    let slot: Slot<T> = known.and_then(|(_, slot)| slot.downcast().ok()).unwrap_or_default();
    recent.push_front((id, slot.clone()));
    let _evicted = recent.split_off(siblings.clamp(1, recent.len()));
    // The destructor of an evicted value is the user's code.
    drop(kept);
    slot
}

fn offset_of(entry: &'static Entry) -> Result<u64, NotInExecutable> {
    let name = if is_in_shared_library() { in_process::name_of(entry) } else { entry.name() };
    Ok(name?.offset)
}

fn entry_at(offset: u64) -> Option<&'static Entry> {
    let name = FunctionName { module: 0, offset };
    if is_in_shared_library() { in_process::find(name) } else { Entry::resolve(name).ok() }
}

#[derive(Serialize, Deserialize)]
#[serde(rename = "PerProcess")]
struct Recipe<P, A> {
    function: P,
    arguments: A,
    offset: u64,
    id: Id,
    siblings: usize,
}

impl<T, A: Serialize> Serialize for PerProcess<T, A> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let function = self.entry.type_name();
        let offset = offset_of(self.entry).map_err(ser::Error::custom)?;
        refusals::check_before_call(self.entry, None).map_err(ser::Error::custom)?;

        if canonical::is_encoding_canonical() {
            // A cache key should outlive this build, but closures differ only in their offsets.
            let offset = function.contains("{{closure}}").then_some(offset);
            return (function, offset, &self.arguments).serialize(serializer);
        }
        let siblings = self.siblings.count();
        Recipe { function, arguments: &self.arguments, offset, id: self.id, siblings }
            .serialize(serializer)
    }
}

impl<'de, T: Send + Sync + 'static, A: Deserialize<'de>> Deserialize<'de> for PerProcess<T, A> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Recipe { function, arguments, offset, id, siblings } =
            Recipe::<String, A>::deserialize(deserializer)?;
        let entry =
            entry_at(offset).filter(|entry| entry.type_name() == function).ok_or_else(|| {
                de::Error::custom(format!("a `PerProcess` of {function} comes from another build"))
            })?;
        let value = kept_slot(offset, id, siblings);
        Ok(Self { id, arguments, entry, value, siblings: Siblings::Reported(siblings) })
    }
}

impl<T, A: Clone> Clone for PerProcess<T, A> {
    fn clone(&self) -> Self {
        Self {
            arguments: self.arguments.clone(),
            value: Arc::clone(&self.value),
            siblings: self.siblings.clone(),
            ..*self
        }
    }
}

impl<T, A: fmt::Debug> fmt::Debug for PerProcess<T, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PerProcess({}({:?}))", self.entry.type_name(), self.arguments)
    }
}
