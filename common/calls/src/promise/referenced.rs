//! Records which executions (handles on other tasks) a call or a result contains, during
//! serialization. The executions are then declared as dependencies and kept alive. They are
//! recorded by `Execution`'s `Serialize`, and by arguments that stand for other tasks' results.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use allhands_common::execution::{Dependency, DependencyKind};

use super::Promise;

/// Whether this process has ever created an `Execution`. Until then, calls skip the recording.
static HAS_EXECUTIONS: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The index of the argument that is being written, if any.
    static CURRENT_ARGUMENT: Cell<Option<u8>> = const { Cell::new(None) };
    /// The executions recorded so far.
    static RECORDED_EXECUTIONS: RefCell<Vec<ReferencedExecution>> = const { RefCell::new(Vec::new()) };
}

/// An execution that an argument or a result refers to.
#[derive(Debug, Clone)]
pub struct ReferencedExecution {
    pub promise: Arc<Promise>,
    pub dependency_kind: DependencyKind,
    /// The index of the argument that contains the execution.
    pub argument_index: u8,
}

impl ReferencedExecution {
    /// The dependency as it is sent to the cluster, for task `dependent_index` of a batch.
    pub fn dependency(&self, dependent_index: u32) -> Dependency {
        Dependency {
            dependent_index,
            target: self.promise.awaited().task,
            kind: self.dependency_kind,
        }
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
    if let Some(argument_index) = CURRENT_ARGUMENT.get() {
        record_dependency(promise, DependencyKind::Handle, argument_index);
    }
}

/// Records that the argument at `argument_index` depends on `promise`.
pub fn record_dependency(
    promise: &Arc<Promise>,
    dependency_kind: DependencyKind,
    argument_index: u8,
) {
    promise.is_passed_to_call.store(true, Ordering::Relaxed);
    RECORDED_EXECUTIONS.with_borrow_mut(|referenced| {
        referenced.push(ReferencedExecution {
            promise: Arc::clone(promise),
            dependency_kind,
            argument_index,
        });
    });
}

/// Runs `write`, which serialises an argument or a result. Executions in that value are recorded
/// under `argument_index`.
#[inline]
pub fn recording<R>(argument_index: u8, write: impl FnOnce() -> R) -> R {
    // A `Serialize` implementation may make another call, so this can nest.
    let _before =
        is_enabled().then(|| RecordingGuard(CURRENT_ARGUMENT.replace(Some(argument_index))));
    write()
}

/// Restores `CURRENT_ARGUMENT` on drop, even if a user's `Serialize` panics.
struct RecordingGuard(Option<u8>);

impl Drop for RecordingGuard {
    fn drop(&mut self) {
        CURRENT_ARGUMENT.set(self.0);
    }
}

/// Runs `write`, which serialises a call or a result, and also returns the distinct executions that
/// it recorded. Uses of this function can nest without mixing their records.
#[inline(always)]
pub fn collect_executions<R>(write: impl FnOnce() -> R) -> (R, Vec<ReferencedExecution>) {
    // `write` is called in one place only, so that it is inlined: this runs for every task.
    let outer = is_enabled().then(|| RECORDED_EXECUTIONS.take());
    let written = write();
    let referenced = match outer {
        Some(outer) => sort_and_dedup(RECORDED_EXECUTIONS.replace(outer)),
        // `write` may have enabled recording, by creating this process's first execution.
        None if is_enabled() => sort_and_dedup(RECORDED_EXECUTIONS.take()),
        None => Vec::new(),
    };
    (written, referenced)
}

/// A bit mask of the current call's arguments that contain executions.
pub fn argument_mask() -> u8 {
    if is_enabled() {
        RECORDED_EXECUTIONS.with_borrow(|referenced| argument_mask_of(referenced))
    } else {
        0
    }
}

/// A bit mask of the arguments that contain any of the given executions.
pub fn argument_mask_of(referenced: &[ReferencedExecution]) -> u8 {
    referenced.iter().fold(0, |places, referenced| places | 1 << referenced.argument_index)
}

fn sort_and_dedup(mut referenced: Vec<ReferencedExecution>) -> Vec<ReferencedExecution> {
    if referenced.len() > 1 {
        let key = |referenced: &ReferencedExecution| {
            (
                referenced.promise.awaited().task,
                referenced.dependency_kind,
                referenced.argument_index,
            )
        };
        referenced.sort_by_key(key);
        referenced.dedup_by_key(|referenced| key(referenced));
    }
    referenced
}
