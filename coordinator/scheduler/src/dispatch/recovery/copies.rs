//! Has values copied before they are lost: checkpoints, the values on a draining worker, and the
//! resident values of a program whose lease is running out.
//!
//! A cluster that has lost a worker will probably lose more. So the blobs of slow tasks then get a
//! *spare copy*, which a worker keeps only while it has room.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{JobId, TaskId, WorkerId};
use allhands_common::lineage::DataId;
use allhands_common::range::TaskRange;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;
use allhands_common::wire::worker::Order;

use super::propose;
use crate::dispatch::Dispatcher;
use crate::dispatch::blobs::claims::Owner;
use crate::state::{TrackedValue, ValueLocation};
use crate::{Action, LineageChange, State};

/// The most bytes of resident values that the log stores for a silent program. The rest is
/// recomputed if the program returns.
const SILENT_PROGRAM_BYTES_MAX: u64 = 256 << 20;

/// How long after the loss of a worker new values get spare copies.
const SPARE_COPIES_PERIOD: Duration = Duration::from_secs(3600);

impl Dispatcher {
    /// Brings the copies of a value in line with the replicated state.
    pub(in crate::dispatch) fn update_copies(&mut self, state: &State, task: TaskId) {
        let Some(value) = state.tracked_value(task).filter(|_| state.is_wanted(task)) else {
            self.recovery.copying.remove(&task);
            return self.blob_handler().release_value_claim(task);
        };
        if value.awaits_copies() {
            self.recovery.copying.insert(task);
            self.values.store_in_log(state, state.value_producer(task));
        }
        let is_with_program = || value.data.all_blobs().all(|blob| self.blobs.is_offered(&blob.id));
        if value.call_array.is_some() && is_with_program() {
            return;
        }
        if state.required_replicas(task).is_some() || self.blobs.has_value_claim(task) {
            self.claim_value(state, task, value);
        } else if value.is_worth_copying && self.recovery.spare_copies_until.is_some() {
            let blobs = value.data.blobs.clone();
            self.blob_handler().set_value_claim(Owner::Spare(task), task, blobs, 0);
        }
    }

    /// Handles the loss of a worker that had no notice.
    pub(in crate::dispatch) fn start_spare_copies(&mut self, now: Instant, state: &State) {
        if self.recovery.spare_copies_until.replace(now + SPARE_COPIES_PERIOD).is_none() {
            for (task, _) in state.tracked_values().filter(|(_, value)| value.is_worth_copying) {
                self.update_copies(state, task);
            }
        }
    }

    fn claim_value(&mut self, state: &State, task: TaskId, value: &TrackedValue) {
        let Some(job) = state.job_by_batch(&task.batch) else { return };
        let replicas = state.required_replicas(task).unwrap_or(1);
        let blobs = value.data.all_blobs().copied().collect();
        self.blob_handler().set_value_claim(Owner::Value(job.session, task), task, blobs, replicas);
    }

    pub(super) fn check_copies(&mut self, now: Instant, state: &State, out: &mut Vec<Action>) {
        self.recovery.spare_copies_until.take_if(|until| *until <= now);
        for task in core::mem::take(&mut self.recovery.copying) {
            let Some(value) = state.tracked_value(task).filter(|it| it.awaits_copies()) else {
                continue;
            };
            match self.is_copied(state, value) {
                true => propose(LineageChange::SecureCheckpoint(task), out),
                false => _ = self.recovery.copying.insert(task),
            }
        }
        let draining =
            self.workers.iter().map(|(id, _)| *id).filter(|id| self.workers.is_draining(*id));
        for worker in draining.collect::<Vec<_>>() {
            self.hand_over_values(state, worker);
            self.blob_handler().request_adoptions(worker, out);
        }
        for worker in self.workers.leaving().collect::<Vec<_>>() {
            self.hand_over_values(state, worker);
        }
        self.blob_handler().review_rescues(now, out);
        self.store_values_of_silent_programs(now, state);
    }

    fn is_copied(&self, state: &State, value: &TrackedValue) -> bool {
        let is_stored = |task| {
            matches!(state.large_value(task).map(|it| it.location), Some(ValueLocation::Stored(..)))
        };
        // A cluster of one worker cannot have more.
        let wanted = state.workers.len().clamp(1, 2);
        value.data.resident.is_none_or(|resident| is_stored(resident.id.task))
            && value
                .data
                .all_blobs()
                .all(|blob| self.blobs.staying_replicas(&self.workers, &blob.id) >= wanted)
    }

    /// Has the blobs of the values on a draining or leaving worker kept elsewhere, and then
    /// releases them.
    pub(in crate::dispatch) fn hand_over_values(&mut self, state: &State, worker: WorkerId) {
        let producers =
            self.blobs.stored_by(worker).flat_map(|blob| state.producers_of(DataId::Blob(blob)));
        for task in producers.collect::<SortedSet<_>>() {
            // The calls that take an array have their own claim on it.
            let Some(value) = state.tracked_value(task).filter(|it| it.call_array.is_none()) else {
                continue;
            };
            if state.is_wanted(task) && !self.blobs.has_value_claim(task) {
                self.claim_value(state, task, value);
            }
            if value
                .data
                .all_blobs()
                .all(|blob| self.blobs.is_kept_elsewhere(&self.workers, &blob.id))
            {
                let TaskId { batch, index } = state.value_producer(task);
                let tasks = alloc::vec![TaskRange::new(index, index + 1)];
                self.workers.queue_order(worker, Order::Fetched { batch, tasks });
            }
        }
    }

    /// Workers drop a job's resident values when its session is parked.
    fn store_values_of_silent_programs(&mut self, now: Instant, state: &State) {
        let silent =
            state.jobs.iter().filter(|(_, job)| self.clients.is_silent(now, state, &job.session));
        let mut bytes_by_job: SortedMap<JobId, u64> = silent.map(|(id, _)| (*id, 0)).collect();
        if bytes_by_job.is_empty() {
            return;
        }
        // Used values come first, because a rerun must not change them.
        let values =
            |is_used| state.tracked_values().filter(move |(_, value)| value.is_used == is_used);
        for (task, value) in values(true).chain(values(false)) {
            if let Some(resident) = value.data.resident.filter(|_| state.is_wanted(task))
                && let Some(job) = state.job_id_by_batch(&task.batch)
                && let Some(bytes) =
                    bytes_by_job.get_mut(&job).filter(|it| **it < SILENT_PROGRAM_BYTES_MAX)
            {
                *bytes += u64::from(resident.value_bytes);
                self.values.store_in_log(state, resident.id.task);
            }
        }
    }
}
