//! The variables that [`capture!`](crate::capture) lists. They are encoded at once, and each thread
//! of an executor decodes them when the closure is first called there.

use std::any::{Any, TypeId};
use std::borrow::Borrow;
use std::cell::{OnceCell, RefCell};
use std::marker::PhantomData;
use std::rc::Rc;
use std::sync::Arc;

use allhands_calls::arrays::handles::{self, ReferencedArray};
use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::arrays::task::track_files;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::closure::Handle;
use crate::function::Arg;
use crate::function::items::{ByReference, ByValue, Capturable, Lend, Referent};
use crate::overhead;
use crate::parallel::batch_context::{
    decode_context, decode_or_panic, encode_context, reuse_files,
};
use crate::payload::locks::Contents;
use crate::payload::{Codec, EncodeFn, encode, encoder};

/// Makes a closure that a [loop](crate::iter) can send to its tasks, with the listed variables.
///
/// ```no_run
/// # use allhands::prelude::*;
/// let (words, times) = (vec!["all".to_owned(), "hands".to_owned()], 2);
/// let repeated: Vec<String> = (0..words.len())
///     .into_dist_iter()
///     .map(capture!([words, times] |at| words[at].repeat(times)))
///     .collect()?;
/// # Ok::<(), allhands::Error>(())
/// ```
///
/// The variables need serde's traits. They are only borrowed, and are sent once for the whole loop.
/// In the closure, a reference or a `Copy` value has its usual type, and any other variable is a
/// shared reference.
///
/// The list may also have `self`, and `name = expression` for a field or a computed value.
///
/// The variables are encoded at once, so a later change does not reach the closure.
#[macro_export]
macro_rules! capture {
    ($($list_and_closure:tt)*) => {
        $crate::__private::capture_in!($crate $($list_and_closure)*)
    };
}

/// The encoded variables of one closure.
#[derive(Debug, Default)]
pub(super) struct Values {
    /// Set where the variables were captured, and in a task that passes the closure to its own
    /// loop.
    origin: OnceCell<Result<Origin, String>>,
    /// Encodes received variables again. Only the closure knows their type.
    reencode: OnceCell<Reencode>,
    /// What a task has received. It is freed once it is decoded.
    received: RefCell<Vec<u8>>,
    decoded: OnceCell<Decoded>,
}

type Reencode = fn(&Values) -> Result<Origin, String>;

#[derive(Debug)]
pub(super) struct Origin {
    encoded: Bytes,
    pub(super) arrays: Vec<ReferencedArray>,
    /// The size of what the locks in the variables contain.
    pub(super) lock_bytes: usize,
    to_canonical: fn(&[u8], &mut Vec<u8>) -> Result<(), String>,
}

#[derive(Debug)]
struct Decoded {
    variables: Box<dyn Any>,
    /// The type of `variables`. Asking the box would cost each item a virtual call.
    type_id: TypeId,
    file_arrays: Vec<Arc<Mapping>>,
    /// The name of each variable, and what its locks contained when it arrived.
    locks: Vec<(&'static str, Option<Box<Contents>>)>,
    for_each_variable: fn(&dyn Any, Visit<'_>),
}

type Visit<'a> = &'a mut dyn FnMut(EncodeFn<'_>);

fn for_each_variable<C: Variables>(variables: &dyn Any, visit: Visit<'_>) {
    C::for_each(variables.downcast_ref().expect("they were decoded as this type"), visit);
}

impl Origin {
    /// Encodes `variables`, which decode as a `T`.
    fn new<T: Arg>(variables: &impl Serialize) -> Result<Self, String> {
        let encoded = encode_context(variables).map_err(|error| error.cause);
        let arrays = handles::take();
        let lock_bytes = Contents::of(&encoder(variables)).map_or(0, |it| it.bytes());
        Ok(Self { encoded: encoded?, arrays, lock_bytes, to_canonical: to_canonical::<T> })
    }

    /// Appends the form that goes into the keys of a named run.
    pub(super) fn write_canonical(&self, out: &mut Vec<u8>) -> Result<(), String> {
        (self.to_canonical)(&self.encoded, out)
    }
}

fn to_canonical<T: Arg>(encoded: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
    let decoded = decode_context::<T>(encoded).expect("this process has encoded it");
    let variables = decoded.map_err(|error| error.to_string())?;
    encode(Codec::Canonical, &variables, out).map_err(|error| error.to_string())
}

impl Values {
    pub(super) fn origin(&self) -> Result<&Origin, &str> {
        let reencode = || self.reencode.get().expect("unpacking a closure clones it")(self);
        self.origin.get_or_init(reencode).as_ref().map_err(String::as_str)
    }

    pub(super) fn begin_task(&self) {
        if let Some(decoded) = self.decoded.get() {
            reuse_files(&decoded.file_arrays);
        }
    }

    /// Makes the running task fail if it has changed a lock in a variable.
    pub(super) fn compare_locks(&self) {
        let Some(Decoded { variables, locks, for_each_variable, .. }) = self.decoded.get() else {
            return;
        };

        let mut locks = locks.iter();
        for_each_variable(&**variables, &mut |variable| {
            if let Some((name, Some(contents))) = locks.next() {
                contents.compare(variable, &format_args!("the captured variable `{name}`"));
            }
        });
    }

    #[inline]
    #[expect(unsafe_code, reason = "downcasts without a virtual call")]
    fn get<C: Variables>(&self, names: &'static [&'static str]) -> &C::Decoded {
        let decoded = self.decoded.get_or_init(|| self.decode::<C>(names));
        assert!(decoded.type_id == TypeId::of::<C::Decoded>());
        // SAFETY: `type_id` is the type of the box's content.
        unsafe { &*(&raw const *decoded.variables).cast() }
    }

    #[cold]
    fn decode<C: Variables>(&self, names: &'static [&'static str]) -> Decoded {
        let (variables, file_arrays) = match self.origin.get() {
            None => track_files(|| decode_or_panic::<C::Decoded>(&self.received.borrow())),
            Some(Ok(origin)) => (decode_or_panic(&origin.encoded), Vec::new()),
            Some(Err(error)) => panic!("cannot copy a captured variable: {error}"),
        };
        overhead::add_bytes(self.received.take().len());

        // The list begins with a unit, which has no name.
        let mut names = [""].iter().chain(names).copied();
        let mut locks = Vec::new();
        C::for_each(&variables, &mut |variable| {
            locks.push((names.next().unwrap_or_default(), Contents::of(variable)));
        });

        Decoded {
            variables: Box::new(variables),
            type_id: TypeId::of::<C::Decoded>(),
            file_arrays,
            locks,
            for_each_variable: for_each_variable::<C>,
        }
    }
}

impl Serialize for Values {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.origin().map_err(serde::ser::Error::custom)?.encoded[..].serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Values {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self { received: Vec::deserialize(deserializer)?.into(), ..Self::default() })
    }
}

/// Stands for the types of the listed variables, as nested pairs.
pub trait Variables: Lend {
    type Decoded: Arg;

    fn lend(decoded: &Self::Decoded) -> Self::Lent<'_>;

    fn for_each(decoded: &Self::Decoded, visit: Visit<'_>) {
        visit(&encoder(decoded));
    }
}

impl<T: Arg + Copy> Variables for ByValue<T> {
    type Decoded = T;

    #[inline]
    fn lend(decoded: &T) -> T {
        *decoded
    }
}

impl<T: Referent + ?Sized> Variables for ByReference<T> {
    type Decoded = T::Owned;

    #[inline]
    fn lend(decoded: &T::Owned) -> &T {
        decoded.borrow()
    }
}

impl<A: Variables, B: Variables> Variables for (A, B) {
    type Decoded = (A::Decoded, B::Decoded);

    #[inline]
    fn lend((a, b): &Self::Decoded) -> Self::Lent<'_> {
        (A::lend(a), B::lend(b))
    }

    fn for_each((a, b): &Self::Decoded, visit: Visit<'_>) {
        A::for_each(a, visit);
        B::for_each(b, visit);
    }
}

/// The references `R` to variables of the types `V`.
///
/// `C` is `V` again, but has no type for a variable that has failed its check. All bounds are on
/// `C`, so they do not repeat that error, while the closure still knows the variable's type.
#[derive(Debug)]
pub struct List<V, R, C = V>(R, PhantomData<(V, C)>);

impl List<ByValue<()>, ()> {
    pub const EMPTY: Self = Self((), PhantomData);
}

impl<'v, V, T: Capturable<T> + ?Sized> List<V, &'v T> {
    pub fn checked(self) -> List<V, T::Then<&'v T>, T::Then<V>> {
        List(T::then(self.0), PhantomData)
    }
}

impl<V, R, C> List<V, R, C> {
    pub fn and<W, S, D>(self, next: List<W, S, D>) -> List<(V, W), (R, S), (C, D)> {
        List((self.0, next.0), PhantomData)
    }

    pub fn encode(self) -> Captures<V, C>
    where
        C: Variables,
        R: Serialize,
    {
        let origin = Origin::new::<C::Decoded>(&self.0).into();
        Captures(Handle(Rc::new(Values { origin, ..Values::default() })), PhantomData)
    }
}

/// The only value that a closure from `capture!` holds. The types are those of [`List`].
#[derive(Debug)]
pub struct Captures<V, C>(Handle, PhantomData<(V, C)>);

impl<V, C: Variables> Clone for Captures<V, C> {
    fn clone(&self) -> Self {
        _ = self.0.0.reencode.set(|values| Origin::new::<C::Decoded>(values.get::<C>(&[])));
        Self(self.0.clone(), PhantomData)
    }
}

impl<V, C> Captures<V, C> {
    #[inline]
    pub fn call<'a, A, R>(
        &'a self,
        names: &'static [&'static str],
        arguments: A,
        body: impl FnOnce(V::Lent<'a>, A) -> R + Body,
    ) -> R
    where
        V: Lend,
        C: Variables<Lent<'a> = V::Lent<'a>>,
    {
        body(C::lend(self.0.0.get::<C>(names)), arguments)
    }
}

/// Reports a forgotten variable before the compiler complains that it has moved.
#[diagnostic::on_unimplemented(
    message = "this closure uses a variable that is not listed",
    label = "uses a variable that is not listed",
    note = "list every outer variable that it uses: `capture!([a, b] |item| …)`"
)]
pub trait Body {}

#[diagnostic::do_not_recommend]
impl<F: Copy> Body for F {}

/// A listed variable. The macro calls `(&&&Variable(&name)).listed()`, for which the compiler takes
/// the first of the three traits below that fits.
#[derive(Debug)]
pub struct Variable<'v, T: ?Sized>(pub &'v T);

pub trait ListReference<'v, T: ?Sized> {
    fn listed(self) -> List<ByReference<T>, &'v T>;
}

pub trait ListCopy<'v, T> {
    fn listed(self) -> List<ByValue<T>, &'v T>;
}

pub trait ListOther<'v, T: ?Sized> {
    fn listed(self) -> List<ByReference<T>, &'v T>;
}

impl<'v, T: ?Sized> ListReference<'v, T> for &&&Variable<'v, &T> {
    fn listed(self) -> List<ByReference<T>, &'v T> {
        List(*self.0, PhantomData)
    }
}

impl<'v, T: ?Sized> ListReference<'v, T> for &&&Variable<'v, &mut T> {
    fn listed(self) -> List<ByReference<T>, &'v T> {
        List(&**self.0, PhantomData)
    }
}

impl<'v, T: Copy> ListCopy<'v, T> for &&Variable<'v, T> {
    fn listed(self) -> List<ByValue<T>, &'v T> {
        List(self.0, PhantomData)
    }
}

impl<'v, T: ?Sized> ListOther<'v, T> for &Variable<'v, T> {
    fn listed(self) -> List<ByReference<T>, &'v T> {
        List(self.0, PhantomData)
    }
}
