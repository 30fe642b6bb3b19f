//! The context that all tasks of a batch share, as seen by the task on this thread.

use std::cell::RefCell;
use std::sync::atomic::{AtomicU64, Ordering};

use allhands_common::id::{BatchId, ClusterId, SessionId};
use bytes::Bytes;

thread_local! {
    static CONTEXT: RefCell<Option<(Bytes, BatchId)>> = const { RefCell::new(None) };
}

/// Calls `read` with the encoded context and the id of the running task's batch. The id can key a
/// cache of decoded contexts. Returns `None` if no task runs on this thread.
pub fn with_context<T>(read: impl FnOnce(&Bytes, BatchId) -> T) -> Option<T> {
    let (bytes, batch) = CONTEXT.with_borrow(Clone::clone)?;
    Some(read(&bytes, batch))
}

/// The batch of the task that runs on this thread.
#[inline]
pub fn current_batch() -> Option<BatchId> {
    CONTEXT.with_borrow(|context| context.as_ref().map(|(_, batch)| *batch))
}

/// Whether a task runs on this thread.
pub fn is_set() -> bool {
    CONTEXT.with_borrow(Option::is_some)
}

/// Sets this thread's context to that of `batch`.
pub fn set(bytes: &Bytes, batch: BatchId) {
    CONTEXT.with_borrow_mut(|context| match context {
        Some((_, there)) if *there == batch => {}
        _ => *context = Some((bytes.clone(), batch)),
    });
}

/// Marks this thread as running no task.
pub fn clear() {
    CONTEXT.set(None);
}

/// Replaces this thread's context, for tasks that run inline. Returns the previous one.
pub fn swap(context: Option<(Bytes, BatchId)>) -> Option<(Bytes, BatchId)> {
    CONTEXT.replace(context)
}

/// A batch id for tasks that run inline, unique within this process.
pub fn inline_batch_id() -> BatchId {
    static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
    let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
    BatchId::of_session(ClusterId::default(), SessionId::default(), number)
}
