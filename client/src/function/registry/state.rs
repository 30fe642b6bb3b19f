//! This process's state for each function: its task, its codec, and where it was delayed. There is one record per
//! entry. Records are never freed: functions are few and live as long as the program.

use std::cell::Cell;
use std::collections::HashMap;
use std::panic::Location;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{OnceLock, PoisonError, RwLock};

use allhands_common::function::FunctionName;
use allhands_common::policy::Function;
use allhands_executor as executor;

use crate::function::entry::Entry;
use crate::function::registry::{Cached, Task, task_of};
use crate::payload::Codec;

/// This process's state for one function.
#[derive(Debug)]
pub(crate) struct FunctionState {
    task: Option<&'static Task>,
    /// The settings from `#[task(cache)]`.
    cached: Option<Cached>,
    /// The codec's byte; 0 until the first call has been read back.
    codec: AtomicU8,
    /// Like `codec`, but always 0 for a cached function. So the fast path needs no separate check for a cache key.
    plain_codec: AtomicU8,
    result_checked: AtomicBool,
    /// The short digest of the result type, by which other programs check it.
    shape: OnceLock<u64>,
    place: OnceLock<&'static Location<'static>>,
}

impl FunctionState {
    fn new(entry: &'static Entry) -> Self {
        let task = entry.own_task().or_else(|| task_of(entry.type_id()));
        Self {
            task,
            cached: task.and_then(|task| Cached::of_task(task, entry)),
            codec: AtomicU8::new(0),
            plain_codec: AtomicU8::new(0),
            result_checked: AtomicBool::new(false),
            shape: OnceLock::new(),
            place: OnceLock::new(),
        }
    }

    /// The `#[task]` on the function.
    pub(crate) const fn task(&self) -> Option<&'static Task> {
        self.task
    }

    /// The settings from `#[task(cache)]`.
    pub(crate) const fn cached(&self) -> Option<&Cached> {
        self.cached.as_ref()
    }

    /// The codec of its calls, once one has been read back.
    pub(crate) fn codec(&self) -> Option<Codec> {
        Codec::from_byte(self.codec.load(Ordering::Relaxed))
    }

    /// Like `codec`, but `None` for a cached function, whose calls need a key.
    #[inline]
    pub(crate) fn plain_codec(&self) -> Option<Codec> {
        Codec::from_byte(self.plain_codec.load(Ordering::Relaxed))
    }

    /// Sets the codec for all later calls.
    pub(crate) fn set_codec(&self, codec: Codec) {
        self.codec.store(codec.byte(), Ordering::Relaxed);
        if self.cached.is_none() {
            self.plain_codec.store(codec.byte(), Ordering::Relaxed);
        }
    }

    /// Returns `true` once per process, for the result that is checked by decoding it.
    #[inline]
    pub(crate) fn is_first_result(&self) -> bool {
        !self.result_checked.load(Ordering::Relaxed)
            && !self.result_checked.swap(true, Ordering::Relaxed)
    }

    /// Records the first place where `delayed` was called with the function.
    #[inline]
    pub(crate) fn set_place(&self, place: &'static Location<'static>) {
        if self.place.get().is_none() {
            self.place.get_or_init(|| place);
        }
    }

    /// Where `delayed` was first called with it.
    pub(crate) fn place(&self) -> Option<&'static Location<'static>> {
        self.place.get().copied()
    }
}

/// Describes a function for a batch's spec.
pub(crate) fn described(entry: &'static Entry, name: FunctionName, label: String) -> Function {
    // No other program reads the results of a task's calls.
    let shape = match executor::is_executor() {
        true => 0,
        false => *state_of(entry).shape.get_or_init(|| entry.result_shape().short()),
    };
    Function { name, label, returns: entry.returns().to_owned(), shape }
}

thread_local! {
    /// The function that this thread used last.
    static LAST: Cell<Option<(&'static Entry, &'static FunctionState)>> = const { Cell::new(None) };
}

/// This process's state for the function of `entry`.
#[inline]
pub(crate) fn state_of(entry: &'static Entry) -> &'static FunctionState {
    match LAST.get() {
        Some((last, state)) if std::ptr::eq(last, entry) => state,
        _ => look_up(entry),
    }
}

#[cold]
fn look_up(entry: &'static Entry) -> &'static FunctionState {
    /// By address: one function may have an entry in several crates, each of which is complete.
    static ALL: RwLock<Option<HashMap<usize, &'static FunctionState>>> = RwLock::new(None);
    let address = (&raw const *entry).addr();
    let find =
        |all: &Option<HashMap<_, _>>| all.as_ref().and_then(|all| all.get(&address).copied());

    let there = find(&ALL.read().unwrap_or_else(PoisonError::into_inner));
    let state = there.unwrap_or_else(|| {
        let made = FunctionState::new(entry);
        let mut all = ALL.write().unwrap_or_else(PoisonError::into_inner);
        all.get_or_insert_default().entry(address).or_insert_with(|| Box::leak(Box::new(made)))
    });
    LAST.set(Some((entry, state)));
    state
}
