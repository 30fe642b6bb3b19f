//! Tracks the shared arrays of the task on this thread: the user's files that it maps in place, its
//! blob arguments, and any failure to find an array.

use std::cell::RefCell;
use std::sync::Arc;

use allhands_common::blob::Content;
use allhands_common::failure::Cause;

use super::handles;
use super::mapping::Mapping;
use crate::context;

#[derive(Debug, Default)]
struct TaskArrays {
    /// The user's files that the task maps in place. They are checked for changes when the task
    /// ends.
    in_place_files: Vec<Arc<Mapping>>,
    /// The mappings of the task's arguments that are blobs.
    blob_arguments: Vec<Arc<Mapping>>,
    /// The error, if one of the task's arrays was not found or has changed.
    failure: Option<Cause>,
    /// The task fails with `failure`, whatever it returns.
    must_fail: bool,
}

thread_local! {
    static TASK_ARRAYS: RefCell<TaskArrays> = const {
        RefCell::new(TaskArrays { in_place_files: Vec::new(), blob_arguments: Vec::new(), failure: None, must_fail: false })
    };
}

/// Runs a task and tracks the arrays that it uses. `is_refused` tells from the task's result
/// whether an argument could not be decoded.
///
/// # Errors
/// An argument's array was not found, or a file that the task mapped in place has changed, which
/// voids the result.
#[inline]
pub fn run<R>(
    blob_arguments: Vec<Arc<Mapping>>,
    run: impl FnOnce() -> R,
    is_refused: impl FnOnce(&R) -> bool,
) -> Result<R, Cause> {
    // A task may run other tasks inline, each with its own state. `run` is called in one place
    // only, so that it is inlined.
    let outer = handles::is_enabled()
        .then(|| TASK_ARRAYS.replace(TaskArrays { blob_arguments, ..TaskArrays::default() }));
    let ran = run();
    match outer {
        Some(outer) => check_after_run(TASK_ARRAYS.replace(outer), ran, is_refused),
        None if handles::is_enabled() => check_after_run(TASK_ARRAYS.take(), ran, is_refused),
        // The usual case: this process has never had a handle.
        None => Ok(ran),
    }
}

fn check_after_run<R>(
    task: TaskArrays,
    ran: R,
    is_refused: impl FnOnce(&R) -> bool,
) -> Result<R, Cause> {
    if let Some(failure) = task.failure
        && (task.must_fail || is_refused(&ran))
    {
        return Err(failure);
    }
    task.in_place_files.iter().try_for_each(|file| file.check_unchanged())?;
    Ok(ran)
}

/// The array state of a task that moves between threads.
#[derive(Debug)]
pub struct MovableTaskArrays(TaskArrays);

impl MovableTaskArrays {
    /// Creates the state for a task, given the mappings of its blob arguments.
    pub fn new(blob_arguments: Vec<Arc<Mapping>>) -> Self {
        Self(TaskArrays { blob_arguments, ..TaskArrays::default() })
    }

    /// Runs a part of the task on this thread.
    pub fn enter<R>(&mut self, run: impl FnOnce() -> R) -> R {
        let outer = TASK_ARRAYS.replace(std::mem::take(&mut self.0));
        let ran = run();
        self.0 = TASK_ARRAYS.replace(outer);
        ran
    }

    /// Makes the checks of [`run`] after the task has ended.
    ///
    /// # Errors
    /// As [`run`].
    pub fn finish_and_check<R>(
        &mut self,
        ran: R,
        is_refused: impl FnOnce(&R) -> bool,
    ) -> Result<R, Cause> {
        check_after_run(std::mem::take(&mut self.0), ran, is_refused)
    }
}

/// Records the result of a handle lookup for the running task.
pub fn record_lookup(found: &Result<Arc<Mapping>, Cause>) {
    // The task runs again once the blob is recomputed. What it makes of the error must not count.
    if let Err(cause @ Cause::BlobLost { blob: Some(_), .. }) = found {
        return force_failure(Some(cause.clone()));
    }
    // Outside a task the record would never be read.
    if !context::is_set() {
        return;
    }
    TASK_ARRAYS.with_borrow_mut(|task| match found {
        Err(cause) => task.failure = Some(cause.clone()),
        Ok(mapping) => task.record_use(mapping),
    });
}

impl TaskArrays {
    fn record_use(&mut self, mapping: &Arc<Mapping>) {
        if mapping.is_in_place()
            && !self.in_place_files.iter().any(|file| Arc::ptr_eq(file, mapping))
        {
            self.in_place_files.push(Arc::clone(mapping));
        }
    }
}

/// Runs `read`, which decodes a value that later tasks will reuse. Returns the value, and the
/// user's files that the value maps in place.
pub fn track_files<R>(read: impl FnOnce() -> R) -> (R, Vec<Arc<Mapping>>) {
    let before = TASK_ARRAYS.with_borrow_mut(|task| std::mem::take(&mut task.in_place_files));
    let value = read();
    TASK_ARRAYS.with_borrow_mut(|task| {
        let read = std::mem::replace(&mut task.in_place_files, before);
        for mapping in &read {
            task.record_use(mapping);
        }
        (value, read)
    })
}

/// Records that the task uses `files`, from a value that an earlier task decoded.
///
/// # Errors
/// One of the files has changed.
pub fn record_reused_files(files: &[Arc<Mapping>]) -> Result<(), Cause> {
    files.iter().try_for_each(|file| file.check_unchanged())?;
    TASK_ARRAYS.with_borrow_mut(|task| {
        for file in files {
            task.record_use(file);
        }
    });
    Ok(())
}

/// Makes the running task fail with `cause`. Given `None`, the task fails with the recorded error
/// of its array lookup.
pub fn force_failure(cause: Option<Cause>) {
    TASK_ARRAYS.with_borrow_mut(|task| {
        task.must_fail = true;
        if cause.is_some() {
            task.failure = cause;
        }
    });
}

/// Runs `read`, and also returns whether it has missed a lost blob. That does not make the task
/// fail, because the caller waits for the blob and reads again.
pub fn catch_lost_blob<R>(read: impl FnOnce() -> R) -> (R, bool) {
    let (earlier_failure, must_fail) =
        TASK_ARRAYS.with_borrow_mut(|task| (task.failure.take(), task.must_fail));
    let value = read();
    TASK_ARRAYS.with_borrow_mut(|task| {
        let lost =
            task.failure.take_if(|cause| matches!(cause, Cause::BlobLost { blob: Some(_), .. }));
        if lost.is_some() {
            task.must_fail = must_fail;
        }
        task.failure = task.failure.take().or(earlier_failure);
        (value, lost.is_some())
    })
}

/// If the argument `bytes` is a mapped blob, returns the identity of that blob.
#[inline]
pub fn content_of_argument(bytes: &[u8]) -> Option<Content> {
    if !handles::is_enabled() {
        return None;
    }
    TASK_ARRAYS.with_borrow(|task| {
        let is_match = |mapping: &&Arc<Mapping>| std::ptr::eq(bytes, mapping.mapped_bytes());
        task.blob_arguments.iter().find(is_match).map(|mapping| mapping.content())
    })
}
