//! Pins the arrays that outcomes refer to. This must happen before the outcomes are acknowledged,
//! because workers release the arrays when the batch ends.

use std::sync::Arc;

use allhands_calls::arrays::mapping::{self, Mapping};
use allhands_calls::outcomes::{large_result_of, mark_lost};
use allhands_common::blob::{BlobRef, Content};
use allhands_common::execution::OutcomeReply;
use allhands_common::id::{BatchId, BlobId, TaskId};
use allhands_common::lineage::REPLICAS_WITHOUT_LINEAGE;
use allhands_common::outputs::Outputs;
use allhands_common::range::TaskRange;
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::{Segment, SegmentError};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::client::KeepRequest;
use allhands_protocol::Event;

use super::{ActiveBatch, Shell};

use crate::outputs::Arrival;
use crate::remote::{self, PinnedOutcome, Producer, Remedy, RemoteArray};

impl Shell {
    /// Pins the arrays that the outcomes of `range` refer to, and returns them with the segment. A
    /// task whose array cannot be pinned gets an error as its outcome.
    ///
    /// # Errors
    /// The rewritten segment is invalid.
    pub(super) fn pin_arrays(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        segment: Segment,
    ) -> Result<(Segment, Vec<Arc<Mapping>>), SegmentError> {
        let first = TaskId { batch, index: range.start };
        self.pin_rows(first, None, self.leaves_results_on_workers(batch), segment)
    }

    /// Like [`Self::pin_arrays`], for the outcome of a rerun. The first run's batch may be gone.
    pub(super) fn pin_rerun_arrays(
        &mut self,
        first_run: &Producer,
        is_deferred: bool,
        outcome: Segment,
    ) -> Result<PinnedOutcome, SegmentError> {
        self.pin_rows(first_run.task, Some(first_run), is_deferred, outcome)
    }

    fn pin_rows(
        &mut self,
        first: TaskId,
        first_run: Option<&Producer>,
        defers_results: bool,
        segment: Segment,
    ) -> Result<PinnedOutcome, SegmentError> {
        let batch = first.batch;
        let cluster = self.blobs.cluster();
        let segment = self.explain_lost_blobs(segment)?;
        let mut arrays = Vec::new();
        let mut pins = Vec::new();
        let mut lost = SortedMap::new();
        let rows = segment.ranges_with_result_refs().flat_map(|rows| rows.start..rows.end);
        for row in rows {
            let names = segment.result_refs(row).map(ResultRefs::decode);
            // If the list of arrays is unreadable, the task's result fails later, when its handles
            // are decoded.
            let Some(Ok(names)) = names else { continue };
            let task = TaskId { batch, index: first.index + row };

            // An execution's large result can be passed to other tasks, so it is pinned like an
            // array.
            let is_kept = || self.blobs.data_plane().is_some() && self.session.is_kept_batch(batch);
            // A result that contains arrays must be fetched: a task that gets only the result's
            // blob could not find them.
            let stays_on_worker = defers_results && names.referenced_data.is_empty();
            // Nothing fetches the result that replaces a deferred one, so it is always pinned.
            let is_replacement = defers_results && first_run.is_some();
            let large = large_result_of(&segment, row)
                .filter(|_| stays_on_worker || is_replacement || is_kept());
            if large.is_none() && names.referenced_data.is_empty() {
                continue;
            }
            let producer = match first_run {
                Some(producer) => Producer { worker: names.worker, ..producer.clone() },
                None => self.producer(task, &names),
            };
            for (content, made) in names.referenced_data {
                match self.pin_array(content, made, &producer, &mut pins) {
                    Ok(mapping) => arrays.extend(mapping),
                    Err(why) => _ = lost.insert(row, why),
                }
            }
            // A failure to pin is ignored: even at the limit on pins, the worker keeps the result
            // as long as the execution exists.
            let kept =
                large.map(|large| self.pin_array(large.content(), true, &producer, &mut pins));
            arrays.extend(kept.and_then(Result::ok).flatten());
            match (Outputs::of_row(&segment, row), large) {
                (Some(Outputs::Stored(archive)), _) => {
                    if remote::mark_as_archive(cluster, &archive.id) {
                        self.reruns.unread.insert(archive.id);
                    }
                }
                (None, Some(result)) if stays_on_worker => {
                    self.note_deferred_result(result.id, &producer)
                }
                // Small output files arrive with the outcome, so the result must not change.
                (Some(Outputs::Inline(_)) | None, _) => {}
            }
        }
        if !pins.is_empty() {
            self.events.push(Event::Pin { blobs: pins });
        }
        if lost.is_empty() {
            return Ok((segment, arrays));
        }
        Ok((mark_lost(&segment, |row, _, _| lost.get(&row).cloned())?, arrays))
    }

    fn note_deferred_result(&mut self, result: BlobId, producer: &Producer) {
        let is_remote =
            remote::mark_as_deferred_result(self.blobs.cluster(), &result, producer.task);
        if is_remote && let Remedy::Rerun(lineage) = &producer.remedy {
            for input in lineage.remote_inputs() {
                self.reruns.unread.remove(&input);
            }
            self.reruns.unread.insert(result);
        }
    }

    /// Delivers outcomes that were requested individually, and pins the arrays that they refer to.
    pub(super) fn deliver_awaited(&mut self, given: Vec<OutcomeReply>) {
        for mut given in given {
            self.on_awaited_rerun(&given);
            let task = given.awaited.task;
            let range = TaskRange::new(task.index, task.index.saturating_add(1));
            let kept = Segment::parse(given.outcome.bytes.clone())
                .and_then(|segment| self.pin_arrays(task.batch, range, segment));
            let arrays = match kept {
                Ok((segment, arrays)) => {
                    given.outcome = segment.bytes().clone().into();
                    arrays
                }
                // The segment is damaged. The caller gets an error when it decodes the outcome.
                Err(_) => Vec::new(),
            };
            // Output files are written only once, since the program may have changed them by now.
            match self.session.is_first_request(given.awaited) {
                true => self.route_arrival(Arrival::AwaitedOutcome(given, arrays)),
                false => self.session.settle_requested(vec![(given, arrays)]),
            }
        }
    }

    fn pin_array(
        &self,
        content: Content,
        made: bool,
        producer: &Producer,
        pins: &mut Vec<KeepRequest>,
    ) -> Result<Option<Arc<Mapping>>, String> {
        // This process may already hold the array, if the array was one of the task's arguments or
        // another task's result.
        let held = mapping::find_for_cluster(self.blobs.cluster(), content);
        let Content::Blob { id, bytes } = content else { return Ok(held) };
        if held.is_some() {
            return Ok(held);
        }
        let blob = BlobRef { id, bytes };
        let Some(data_plane) = self.blobs.data_plane() else {
            // The program may drop an execution while calls still wait for its arrays, so those
            // stay with the worker until their batch ends.
            let local = match self.session.is_kept_batch(producer.task.batch) {
                true => self.blobs.local_result(&id),
                false => self.blobs.claim_blob(producer.task, &id),
            };
            return Ok(local.map(|blob| self.blobs.local_array(blob)));
        };
        if !self.session.try_reserve_pin() {
            return Err(mapping::too_many_pins_message());
        }
        let replicas = self.replica_count(producer);
        let is_recomputable = matches!(producer.remedy, Remedy::Rerun(_));
        pins.push(KeepRequest {
            blob,
            replicas,
            known_holder: producer.worker.filter(|_| made),
            is_recomputable,
        });
        Ok(Some(Mapping::remote(Box::new(RemoteArray::new(
            blob,
            producer.clone(),
            Arc::clone(data_plane),
        )))))
    }

    /// Whether the caller of `batch` wants large results to stay on workers, and receives array
    /// handles instead.
    pub(super) fn leaves_results_on_workers(&self, batch: BatchId) -> bool {
        let opened = self.batches.get(&batch);
        matches!(opened, Some(ActiveBatch::Parallel(call)) if call.outbox.inbox.defers_large_results())
    }

    /// How many workers should keep a copy of each array that the task has produced.
    fn replica_count(&self, producer: &Producer) -> u8 {
        let has_lineage = match producer.remedy {
            Remedy::Rerun(_) => true,
            // An array can outlive the execution of a call that a task has made.
            Remedy::Await => self.session.is_kept_batch(producer.task.batch),
            Remedy::None(_) => false,
        };
        let chosen = producer.spec.as_ref().and_then(|spec| spec.options.replicas);
        chosen.unwrap_or(if has_lineage { 1 } else { REPLICAS_WITHOUT_LINEAGE })
    }
}
