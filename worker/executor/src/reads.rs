//! Lets this executor [record what its tasks read](allhands_calls::reads).

use std::cell::Cell;
use std::path::{Path, PathBuf};

use allhands_calls::reads::{self, CallId};
use allhands_common::options::Inputs;
use allhands_common::options::process::{self, placement};
use allhands_common::wire::executor::StartedTaskRef;
use allhands_store::digests;

use crate::tasks::TaskHandle;
use crate::workspace;

thread_local! {
    static IS_REHEARSAL: Cell<bool> = const { Cell::new(false) };
}

/// What an interpreter is to do about the reads of this thread's task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    None,
    /// It must [name the task's arguments](name_arguments).
    Recording,
    /// It must only enter the task's directory and set its variables. The task has a stored result,
    /// which is checked next.
    Rehearsal,
}

/// Starts to observe, if this executor is for recorded tasks. An interpreter has started by itself.
pub(crate) fn start(is_native: bool) {
    if is_native && !process::startup().options.inputs.are_recorded {
        return;
    }
    reads::start(!is_native);

    let own = [&placement().store, &placement().cache].into_iter().flatten();
    reads::ignore_directories(own.map(|directory| directory.to_path_buf()).collect());

    let Some(workspace) = workspace::current() else { return };
    reads::note_sent_paths(workspace.sent_paths());
    if let Some(root) = workspace.mount_point() {
        digests::note_mount(root);
    }
}

/// Tasks never run inside each other.
pub(crate) fn call_id(task: StartedTaskRef) -> CallId {
    CallId { group: 0, number: u64::from(task.load_sequence) << 32 | u64::from(task.position) }
}

/// Runs `call` as a [rehearsal](Duty::Rehearsal).
pub(crate) fn rehearse<T>(call: impl FnOnce() -> T) -> T {
    IS_REHEARSAL.set(true);
    let result = call();
    IS_REHEARSAL.set(false);
    result
}

pub fn duty() -> Duty {
    if !reads::is_recording() {
        return Duty::None;
    }

    match TaskHandle::of_thread() {
        Ok(_) if IS_REHEARSAL.get() => Duty::Rehearsal,
        Ok(task) if task.inputs().are_recorded => Duty::Recording,
        _ => Duty::None,
    }
}

/// Tells the strings in the arguments of this thread's task.
pub fn name_arguments(texts: Vec<Vec<u8>>) {
    if let Ok(task) = TaskHandle::of_thread() {
        reads::name_arguments(call_id(task.id()), texts);
    }
}

/// The paths that the call of this thread's task has named, on the program's machine.
pub fn named_paths() -> Vec<PathBuf> {
    let of = |inputs: &Inputs| inputs.named_paths.iter().map(|it| Path::to_path_buf(it)).collect();
    TaskHandle::of_thread().map(|task| of(task.inputs())).unwrap_or_default()
}
