//! What the scheduler has decided, and the pool does without its lock. Any of these may run the
//! user's wakers and destructors.

use std::cell::RefCell;
use std::sync::Arc;

use allhands_calls::outcomes::Outcomes;
use allhands_calls::promise::{Promise, Settled, parse_single_outcome};
use allhands_common::batch_end::BatchEnd;
use allhands_common::segment::{Segment, is_value};
use bytes::Bytes;

use crate::batch::{Batch, Calls, Finished, Reader};
use crate::cancellation::Cancellation;
use crate::executions;

#[derive(Debug)]
pub(crate) enum Action {
    /// Tells a `Parallel` that the pool has its tasks below this index.
    Acknowledge(Arc<Batch>, u32),
    /// Reports to the scheduler when each of the executions has ended that these calls wait for.
    Watch(Arc<Calls>),
    Deliver(Finished),
    End(Arc<Batch>, BatchEnd),
    /// Wakes the threads of a task that is cancelled, or has ended.
    Signal(Arc<Cancellation>),
}

impl Finished {
    /// Hands the outcomes to their reader. Returns whether that has had enough failures.
    pub(crate) fn deliver(self) -> bool {
        let batch = &self.calls.batch;
        if let Some(record) = batch.record.upgrade().filter(|_| !batch.is_single_call()) {
            record.note_finished(&self);
        }

        let Self { calls, range, segment, arrays, executions } = self;
        let segment = match executions.is_empty() {
            true => segment,
            false => Bytes::from_owner(WithExecutions { segment, executions }),
        };

        match &calls.batch.reader {
            Reader::Parallel(outbox) => {
                let segment = Segment::parse(segment).expect("the pool has written it");
                let outcomes = Outcomes::from_segment(segment).with_arrays(arrays);
                outbox.release_keep_alives(range);
                outbox.inbox.deliver(outbox.part_index, range, outcomes)
            }
            Reader::Execution(promise) => {
                let mut outcome = parse_single_outcome(&segment).expect("the pool has written it");
                outcome.arrays = arrays.into();
                if !is_value(outcome.tag) {
                    executions::note_failed_call(promise.awaited().task, &segment);
                    outcome.arguments = Some((calls.segment.bytes().clone(), 0));
                }
                promise.settle(Settled::Outcome(outcome));
                false
            }
        }
    }
}

impl Reader {
    /// Tells the reader that no more outcomes will come.
    pub(crate) fn end(&self, end: BatchEnd) {
        match self {
            Self::Parallel(outbox) => {
                outbox.stop();
                outbox.inbox.end_part(outbox.part_index, end);
            }
            Self::Execution(promise) => promise.settle(Settled::Ended(end)),
        }
    }
}

/// Results that keep the executions alive which they have handles on.
struct WithExecutions {
    segment: Bytes,
    executions: Vec<Arc<Promise>>,
}

impl AsRef<[u8]> for WithExecutions {
    fn as_ref(&self) -> &[u8] {
        &self.segment
    }
}

impl Drop for WithExecutions {
    /// Drops a chain of returned executions in a loop, since recursion could overflow the stack.
    fn drop(&mut self) {
        thread_local! {
            static LEFT: RefCell<Option<Vec<Arc<Promise>>>> = const { RefCell::new(None) };
        }

        let is_outermost = LEFT.try_with(|left| {
            let mut left = left.borrow_mut();
            let is_outermost = left.is_none();
            left.get_or_insert_default().append(&mut self.executions);
            is_outermost
        });
        if is_outermost == Ok(true) {
            while let Some(promise) = LEFT.with_borrow_mut(|left| left.as_mut()?.pop()) {
                drop(promise);
            }
            LEFT.set(None);
        }
    }
}
