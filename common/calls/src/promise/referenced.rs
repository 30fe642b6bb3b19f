//! Records the executions that a call or a result refers to while it is serialized, so that it can declare them as
//! dependencies and keep them alive. `Execution`'s `Serialize` records them, and so do arguments that are made of outcomes.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use allhands_common::execution::{Dependency, DependencyKind};

use super::Promise;

/// Whether this process has ever had an execution. While it has not, a call pays nothing.
static ANY: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The index of the argument that is being written, if any.
    static WRITING: Cell<Option<u8>> = const { Cell::new(None) };
    /// The executions recorded so far.
    static NAMED: RefCell<Vec<NamedExecution>> = const { RefCell::new(Vec::new()) };
}

/// An execution that an argument or a result names.
#[derive(Debug, Clone)]
pub struct NamedExecution {
    pub promise: Arc<Promise>,
    pub need: DependencyKind,
    /// The index of the argument that names it.
    pub place: u8,
}

impl NamedExecution {
    /// The dependency as it is sent to the cluster, for task `index` of a batch.
    pub fn dependency(&self, index: u32) -> Dependency {
        Dependency { index, on: self.promise.of().task, need: self.need }
    }
}

/// Turns recording on for this process.
pub fn begin() {
    ANY.store(true, Ordering::Relaxed);
}

/// Whether recording is on.
#[inline]
pub fn is_needed() -> bool {
    ANY.load(Ordering::Relaxed)
}

/// Records a handle on `promise`, if an argument or a result is being written.
pub fn note(promise: &Arc<Promise>) {
    if let Some(place) = WRITING.get() {
        add(promise, DependencyKind::Handle, place);
    }
}

/// Records that the argument at `place` depends on `promise`.
pub fn add(promise: &Arc<Promise>, need: DependencyKind, place: u8) {
    promise.is_passed.store(true, Ordering::Relaxed);
    NAMED.with_borrow_mut(|named| {
        named.push(NamedExecution { promise: Arc::clone(promise), need, place })
    });
}

/// Runs `write`, which writes the argument at `place`, or a result.
#[inline]
pub fn during<R>(place: u8, write: impl FnOnce() -> R) -> R {
    // A `Serialize` implementation may make another call, so this can nest.
    let _before = is_needed().then(|| Writing(WRITING.replace(Some(place))));
    write()
}

/// Restores `WRITING` on drop, also if a user's `Serialize` panics.
struct Writing(Option<u8>);

impl Drop for Writing {
    fn drop(&mut self) {
        WRITING.set(self.0);
    }
}

/// Runs `write`, which writes a call or a result. Also returns the executions recorded meanwhile, without duplicates. If this
/// call is nested in another value's `Serialize`, that value keeps its own records.
#[inline(always)]
pub fn gather<R>(write: impl FnOnce() -> R) -> (R, Vec<NamedExecution>) {
    // `write` is called in one place only, so that it is inlined: this runs for every task.
    let outer = is_needed().then(|| NAMED.take());
    let written = write();
    let named = match outer {
        Some(outer) => sorted(NAMED.replace(outer)),
        // `write` may have made the first execution of the process.
        None if is_needed() => sorted(NAMED.take()),
        None => Vec::new(),
    };
    (written, named)
}

/// A bit mask of the arguments of the current call that name executions.
pub fn places() -> u8 {
    if is_needed() { NAMED.with_borrow(|named| places_of(named)) } else { 0 }
}

/// A bit mask of the arguments that name `named`.
pub fn places_of(named: &[NamedExecution]) -> u8 {
    named.iter().fold(0, |places, named| places | 1 << named.place)
}

fn sorted(mut named: Vec<NamedExecution>) -> Vec<NamedExecution> {
    if named.len() > 1 {
        let key = |named: &NamedExecution| (named.promise.of().task, named.need, named.place);
        named.sort_by_key(key);
        named.dedup_by_key(|named| key(named));
    }
    named
}
