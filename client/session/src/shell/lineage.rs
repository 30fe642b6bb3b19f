//! Reruns a task whose result was lost with a worker. The task's saved function and arguments are
//! called its lineage.
//!
//! The rerun is a new task in its own batch, because the original task's outcome is committed and
//! cannot change. The rerun must produce identical bytes, because the original result may already
//! have been read. The exception is an undelivered large result of a `Parallel`: nobody has read
//! it, so any new outcome may replace it.
//!
//! ```text
//! a caller reads it ──────────► recompute ─── batch of one task ──► leader
//! a large result is missing ───► │  ▲                                 │
//! a task lacks it ─────────────► │  └─── on_rerun_outcome ◄───────────┘
//! ```

use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use allhands_calls::error::error_of_end;
use allhands_calls::outcomes::large_result_of;
use allhands_common::batch_end::BatchEnd;
use allhands_common::blob::Content;
use allhands_common::chain::chain;
use allhands_common::codec;
use allhands_common::failure::Failed;
use allhands_common::id::{BatchId, BlobId, TaskId, WorkerId};
use allhands_common::range::TaskRange;
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::{ERROR, Segment};
use allhands_protocol::Event;
use bytes::Bytes;

use super::{ActiveBatch, Shell};
use crate::RecomputeResult;
use crate::lineage::{Lineage, NO_LINEAGE_MESSAGE};
use crate::remote;

/// A task that is being rerun.
#[derive(Debug)]
pub(super) struct Rerun {
    lost_blob: BlobId,
    requesters: Vec<Requester>,
    /// Whether nobody has read the lost result, so that different bytes may replace it.
    is_unread: bool,
    /// Keeps alive the values that the arguments refer to.
    _lineage: Arc<Lineage>,
}

/// The party that needs a lost blob.
#[derive(Debug)]
pub(super) enum Requester {
    /// A task on a worker. It needs no notification, because its worker keeps asking for the blob.
    Task,
    /// A caller that waits on this channel.
    Caller(SyncSender<RecomputeResult>),
    /// Outcomes that are queued until the blob is fetched. The string says why the fetch failed.
    QueuedOutcomes(String),
}

impl Shell {
    /// The lineage of a task whose outcome this process has not delivered yet.
    pub(super) fn task_lineage(&self, task: TaskId) -> Option<Lineage> {
        let called = match self.batches.get(&task.batch) {
            Some(ActiveBatch::Parallel(call)) => {
                call.outbox.arguments_of(call.first_task + task.index)
            }
            Some(ActiveBatch::SingleCalls(singles)) => {
                singles.outbox_of(task.index)?.arguments_of(0)
            }
            None => self.session.submitted_arguments(task),
        };
        let (spec, context) = self.client.spec_and_context(&task.batch)?;
        Lineage::new(&self.session.lineage_budget, spec, context, called?)
    }

    /// Returns the lineage of the task that produced `blob`, and whether the blob is still unread.
    fn blob_lineage(&self, blob: &BlobId) -> Result<(Arc<Lineage>, bool), String> {
        if let Some(lineage) = remote::lineage_for(self.blobs.cluster(), blob) {
            return lineage.map(|lineage| (lineage, false));
        }
        let made = self.deliveries.rerunnable_producer(blob);
        let lineage =
            made.and_then(|(task, alone)| Some((Arc::new(self.task_lineage(task)?), alone)));
        lineage.ok_or_else(|| NO_LINEAGE_MESSAGE.into())
    }

    /// Reruns the task that produced the lost `lost_blob`, unless a rerun is under way.
    pub(super) fn recompute(&mut self, lost_blob: BlobId, requester: Requester) {
        if let Some(running) =
            self.reruns.values_mut().find(|running| running.lost_blob == lost_blob)
        {
            return running.requesters.push(requester);
        }
        let (lineage, is_unread) = match self.blob_lineage(&lost_blob) {
            Ok(found) => found,
            Err(why) => return self.fail_recompute(lost_blob, vec![requester], &why),
        };
        // Cannot fail: `init_batch_ids` runs before the loop.
        let Some((batch, sequence)) = self.session.submits.next_batch_id() else { return };
        tracing::info!(blob = %lost_blob, %batch, "a task's result is lost; running the task again");
        let (spec, context, segment) = lineage.rerun_inputs();
        let first_sequence = sequence;
        let dependencies = lineage.dependencies();
        self.events.extend([
            Event::OpenBatch {
                batch,
                sequence,
                first_sequence,
                spec,
                context,
                keeps_outcomes: false,
            },
            Event::Append { batch, tasks: 1, segment, dependencies, needs: None },
            Event::Seal { batch },
        ]);
        let requesters = vec![requester];
        self.reruns.insert(batch, Rerun { lost_blob, requesters, is_unread, _lineage: lineage });
    }

    /// Handles the outcome of a rerun. Returns `false` if `batch` is not a rerun.
    pub(super) fn on_rerun_outcome(&mut self, batch: BatchId, segment: &Bytes) -> bool {
        let Some(rerun) = self.reruns.remove(&batch) else { return false };
        let Rerun { lost_blob, requesters, is_unread, _lineage } = rerun;
        let outcome =
            Segment::parse(segment.clone()).ok().filter(|segment| segment.task_count() == 1);
        let Some(outcome) = outcome else {
            self.fail_recompute(
                lost_blob,
                requesters,
                "An automatic rerun returned an unreadable result",
            );
            return true;
        };
        let (made, by) = produced_blobs(&outcome);
        let result = large_result_of(&outcome, 0);
        if made.contains(&lost_blob) {
            // All blobs of the first run were lost together. Pin the new copies before the rerun's
            // batch ends, because workers would then release them.
            self.events.extend(made.into_iter().map(|blob| Event::Recomputed { blob, by }));
            let is_fetched =
                requesters.iter().any(Requester::is_queued_outcomes) && self.is_awaited(&lost_blob);
            for requester in requesters {
                requester.notify(Ok(()));
            }
            match result.filter(|_| is_fetched) {
                Some(result) => {
                    self.unfetched_reruns.insert(lost_blob, batch);
                    self.start_fetch(result);
                }
                None => self.events.push(Event::Consumed { batch, segments: 1 }),
            }
        } else if is_unread && requesters.iter().all(Requester::is_queued_outcomes) {
            self.replace_outcome(lost_blob, batch, outcome);
            match result.filter(|result| self.is_awaited(&result.id)) {
                Some(result) => _ = self.unfetched_reruns.insert(result.id, batch),
                None => self.events.push(Event::Consumed { batch, segments: 1 }),
            }
        } else {
            self.events.push(Event::Consumed { batch, segments: 1 });
            self.fail_recompute(lost_blob, requesters, &rerun_failure_reason(&outcome));
        }
        true
    }

    /// Handles a rerun that ended without an outcome. Returns `false` if `batch` is not a rerun.
    pub(super) fn on_rerun_ended(&mut self, batch: BatchId, end: &BatchEnd) -> bool {
        let Some(Rerun { lost_blob, requesters, .. }) = self.reruns.remove(&batch) else {
            return false;
        };
        let why = match (end, error_of_end(end)) {
            (BatchEnd::Complete { remaining_tasks_error: Some(failed) }, _) => {
                failed.cause.to_string()
            }
            (_, Some(error)) => chain(&error),
            (_, None) => "the cluster sent neither a result nor an error".into(),
        };
        self.fail_recompute(lost_blob, requesters, &format!("An automatic rerun failed: {why}"));
        true
    }

    /// Gives up on a lost blob, and tells the requesters why.
    fn fail_recompute(&mut self, blob: BlobId, waiting: Vec<Requester>, why: &str) {
        remote::record_rerun_error(self.blobs.cluster(), &blob, why);
        self.events.push(Event::Recomputed { blob, by: None });
        for requester in waiting {
            match requester {
                Requester::QueuedOutcomes(lost) => {
                    self.complete_fetch(blob, &Err(format!("{lost}. {why}")));
                }
                requester => requester.notify(Err(why.to_owned())),
            }
        }
    }

    /// Replaces a task's outcome by that of its rerun. This is for a lost large result that had no
    /// reader.
    fn replace_outcome(&mut self, blob: BlobId, batch: BatchId, outcome: Segment) {
        let replaced =
            self.pin_arrays(batch, TaskRange::new(0, 1), outcome).and_then(|(outcome, named)| {
                self.deliveries.replace_producer_outcome(&blob, &outcome, named)
            });
        match replaced {
            Ok(ready) => self.deliver_ready(ready),
            Err(error) => {
                let why = format!("an automatic rerun returned an unusable result: {error}");
                self.complete_fetch(blob, &Err(why));
            }
        }
    }

    /// Releases the rerun's batch once its result is fetched or no longer wanted. Returns whether
    /// `blob` came from a rerun.
    pub(super) fn release_rerun(&mut self, blob: &BlobId) -> bool {
        let batch = self.unfetched_reruns.remove(blob);
        self.events.extend(batch.map(|batch| Event::Consumed { batch, segments: 1 }));
        batch.is_some()
    }
}

impl Requester {
    const fn is_queued_outcomes(&self) -> bool {
        matches!(self, Self::QueuedOutcomes(_))
    }

    fn notify(self, result: RecomputeResult) {
        if let Self::Caller(reply) = self {
            // The caller may have stopped waiting.
            _ = reply.try_send(result);
        }
    }
}

/// Returns the blobs that a task has produced, and the worker that stores them.
fn produced_blobs(outcome: &Segment) -> (Vec<BlobId>, Option<WorkerId>) {
    let Some(Ok(names)) = outcome.result_refs(0).map(ResultRefs::decode) else {
        return (Vec::new(), None);
    };
    let arrays = names.referenced_data.iter().filter_map(|(content, made)| match content {
        Content::Blob { id, .. } if *made => Some(*id),
        Content::Blob { .. } | Content::File(_) => None,
    });
    let result = large_result_of(outcome, 0).map(|result| result.id);
    (arrays.chain(result).collect(), names.worker)
}

/// Explains why the outcome of a rerun did not restore the blob.
fn rerun_failure_reason(outcome: &Segment) -> String {
    let failed = match outcome.tag_and_value(0) {
        Some((ERROR, text)) => codec::decode::<Failed>(text).ok(),
        _ => None,
    };
    match failed {
        Some(failed) => {
            format!("An automatic rerun failed: {}", failed.cause)
        }
        None => {
            "An automatic rerun returned different bytes, which cannot replace the original".into()
        }
    }
}
