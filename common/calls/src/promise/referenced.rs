//! Records the executions that a call or a result refers to while it is serialized, so that it can
//! declare them as dependencies and keep them alive. `Execution`'s `Serialize` records them, and so
//! do arguments that are made of outcomes.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use allhands_common::execution::{Dependency, DependencyKind};

use super::Promise;

/// Whether this process has ever had an execution. Until it has, calls skip the recording.
static HAS_EXECUTIONS: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The index of the argument that is being written, if any.
    static WRITING: Cell<Option<u8>> = const { Cell::new(None) };
    /// The executions recorded so far.
    static RECORDED: RefCell<Vec<ReferencedExecution>> = const { RefCell::new(Vec::new()) };
}

/// An execution that an argument or a result refers to.
#[derive(Debug, Clone)]
pub struct ReferencedExecution {
    pub promise: Arc<Promise>,
    pub need: DependencyKind,
    /// The index of the argument that names it.
    pub place: u8,
}

impl ReferencedExecution {
    /// The dependency as it is sent to the cluster, for task `dependent_index` of a batch.
    pub fn dependency(&self, dependent_index: u32) -> Dependency {
        Dependency { dependent_index, target: self.promise.awaited().task, kind: self.need }
    }
}

/// Turns recording on for this process.
pub fn enable() {
    HAS_EXECUTIONS.store(true, Ordering::Relaxed);
}

/// Whether recording is on.
#[inline]
pub fn is_enabled() -> bool {
    HAS_EXECUTIONS.load(Ordering::Relaxed)
}

/// Records a handle on `promise`, if an argument or a result is being written.
pub fn record_handle(promise: &Arc<Promise>) {
    if let Some(place) = WRITING.get() {
        add(promise, DependencyKind::Handle, place);
    }
}

/// Records that the argument at `place` depends on `promise`.
pub fn add(promise: &Arc<Promise>, need: DependencyKind, place: u8) {
    promise.is_passed.store(true, Ordering::Relaxed);
    RECORDED.with_borrow_mut(|named| {
        named.push(ReferencedExecution { promise: Arc::clone(promise), need, place });
    });
}

/// Runs `write`, which writes the argument at `place`, or a result.
#[inline]
pub fn recording<R>(place: u8, write: impl FnOnce() -> R) -> R {
    // A `Serialize` implementation may make another call, so this can nest.
    let _before = is_enabled().then(|| WritingGuard(WRITING.replace(Some(place))));
    write()
}

/// Restores `WRITING` on drop, also if a user's `Serialize` panics.
struct WritingGuard(Option<u8>);

impl Drop for WritingGuard {
    fn drop(&mut self) {
        WRITING.set(self.0);
    }
}

/// Runs `write`, which writes a call or a result. Also returns the executions recorded meanwhile,
/// without duplicates. If this call is nested in another value's `Serialize`, that value keeps its
/// own records.
#[inline(always)]
pub fn gather<R>(write: impl FnOnce() -> R) -> (R, Vec<ReferencedExecution>) {
    // `write` is called in one place only, so that it is inlined: this runs for every task.
    let outer = is_enabled().then(|| RECORDED.take());
    let written = write();
    let named = match outer {
        Some(outer) => sorted(RECORDED.replace(outer)),
        // `write` may have made the first execution of the process.
        None if is_enabled() => sorted(RECORDED.take()),
        None => Vec::new(),
    };
    (written, named)
}

/// A bit mask of the arguments of the current call that name executions.
pub fn argument_mask() -> u8 {
    if is_enabled() { RECORDED.with_borrow(|named| argument_mask_of(named)) } else { 0 }
}

/// A bit mask of the arguments that refer to the executions in `named`.
pub fn argument_mask_of(named: &[ReferencedExecution]) -> u8 {
    named.iter().fold(0, |places, named| places | 1 << named.place)
}

fn sorted(mut named: Vec<ReferencedExecution>) -> Vec<ReferencedExecution> {
    if named.len() > 1 {
        let key =
            |named: &ReferencedExecution| (named.promise.awaited().task, named.need, named.place);
        named.sort_by_key(key);
        named.dedup_by_key(|named| key(named));
    }
    named
}
