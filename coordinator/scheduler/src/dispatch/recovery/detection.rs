//! Decides whether a value is lost, and what that means for the tasks that read it.
//!
//! A value is recomputed as soon as no connected node has it. That is safe, because the rerun is
//! cancelled if the value turns up again. Only an error is final, so it waits for the worker.
//!
//! A value does not count as lost with the archive of its output files, which most readers do
//! without. It is recomputed for that only when a reader asks for the archive.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::execution::Awaited;
use allhands_common::failure::Failed;
use allhands_common::id::{AttemptId, BlobId, TaskId};
use allhands_common::lineage::{DataId, LOSSES_PER_READ_MAX};
use allhands_common::range::TaskRange;
use allhands_common::time::Instant;
use allhands_common::wire::client::ToClient;
use allhands_common::wire::recovery::{RecoveryToClient, UsageQuery};

use super::{Loss, UnheldBlob};
use crate::dispatch::Dispatcher;
use crate::dispatch::handlers::AttemptHandler;
use crate::dispatch::values::REPLICA_RETURN_TIMEOUT;
use crate::state::{Batch, CallArray, TaskStatus, TrackedValue};
use crate::{Action, Requester, State};

/// How long a blob may lack a holder although its worker is connected. A worker announces a new
/// blob shortly after the outcome that refers to it.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(3);

/// The time that a program is given to say which lost values it has read, before a rerun repeats.
const USAGE_QUERY_WAIT: Duration = Duration::from_millis(500);

/// How many requests for one lost archive are taken to be for a copy. A worker gives up a copy at
/// the first refusal, so further requests come from a task, which must have tries left.
const REQUESTS_FOR_COPIES_MAX: u8 = LOSSES_PER_READ_MAX / 2;

impl AttemptHandler<'_> {
    /// The parts of a value that no connected node has.
    pub(super) fn missing_data(
        &self,
        task: TaskId,
        value: &TrackedValue,
    ) -> impl Iterator<Item = DataId> {
        let resident = value
            .data
            .resident
            .filter(|it| !self.values.is_available(self.workers, self.state, *it));
        let is_with_producer = self.is_with_producer(task, value);
        let blobs = value
            .data
            .blobs
            .iter()
            .filter(move |it| !is_with_producer && !self.blobs.has_source(self.workers, it.id));
        blobs.map(|blob| DataId::Blob(blob.id)).chain(resident.map(|it| DataId::Resident(it.id)))
    }

    /// Whether the worker that has made a value is connected, and was not told to drop it.
    fn is_with_producer(&self, task: TaskId, value: &TrackedValue) -> bool {
        value.data.workers.iter().any(|worker| self.workers.is_replica_present(*worker))
            && (value.open_calls > 0 && value.call_array.is_some()
                || self.state.large_value(self.state.value_producer(task)).is_some())
    }

    pub(super) fn is_missing(&self, task: TaskId, value: &TrackedValue) -> bool {
        value.is_void || self.missing_data(task, value).next().is_some()
    }

    /// Whether all of a value is known to be on connected nodes.
    pub(super) fn is_found(&self, value: &TrackedValue) -> bool {
        !value.is_void
            && value
                .data
                .resident
                .is_none_or(|it| self.values.is_available(self.workers, self.state, it))
            && value.data.all_blobs().all(|blob| self.blobs.has_source(self.workers, blob.id))
    }

    /// How much longer a worker that had the value is waited for. `None` if none is expected back.
    pub(super) fn time_left_to_return(&self, value: &TrackedValue) -> Option<Duration> {
        let time_left = |worker| match self.workers.lost().get(&worker) {
            Some(lost) => REPLICA_RETURN_TIMEOUT.checked_sub(self.now.since(lost.lost_at)),
            None => (self.state.workers.contains_key(&worker) && !self.workers.is_present(worker))
                .then_some(self.config.worker_timeout),
        };
        value.data.workers.iter().filter_map(|replica| time_left(replica.worker)).max()
    }

    /// When to repeat a rerun that has changed the value of `task` but must not. `None` if waiting
    /// cannot help.
    pub(in crate::dispatch) fn delay_for_forbidden_change(
        &mut self,
        task: TaskId,
    ) -> Option<Duration> {
        let state = self.state;
        let affected = state.values_made_from(task);
        // Dependants that are lost too stop counting once the program has been asked about them.
        if affected.iter().filter_map(|it| state.tracked_value(*it)).all(|it| !it.is_used) {
            for dependant in &affected {
                self.recover_if_missing(*dependant);
            }
            if affected.iter().any(|it| self.graph.is_lost(state, *it)) {
                return Some(USAGE_QUERY_WAIT);
            }
        }
        self.time_left_to_return(state.tracked_value(task)?)
    }

    pub(super) fn usage_query(&self, task: TaskId, value: &TrackedValue) -> UsageQuery {
        UsageQuery { task, next_attempt: self.attempts.next_id(), loss_number: value.loss_count }
    }

    /// Starts the recovery of a value, unless that is under way or has failed. Returns whether the
    /// loss is new.
    pub(super) fn note_loss(&mut self, task: TaskId, is_needed: bool) -> bool {
        let value = self.state.tracked_value(task).filter(|value| value.rerun.is_none());
        let Some((value, job)) = value.zip(self.state.job_id_by_batch(&task.batch)) else {
            return false;
        };
        if self.graph.is_lost(self.state, task) {
            if let Some(loss) = self.recovery.losses.get_mut(&task) {
                loss.is_needed |= is_needed;
            }
            return false;
        }
        let query = self.usage_query(task, value);
        self.graph.note_loss(task, value.loss_count);
        self.recovery.losses.insert(task, Loss { job, query, is_needed });
        self.recovery.by_job.entry(job).or_default().queued.push_back(task);
        true
    }

    /// Starts the recovery of a value that a reader needs.
    fn recover(&mut self, task: TaskId) {
        if self.note_loss(task, true)
            && let Some(batch) = self.state.batches.get(&task.batch)
        {
            self.recovery.affected_callers.insert((batch.job, batch.parent()));
        }
    }

    pub(in crate::dispatch) fn recover_if_missing(&mut self, task: TaskId) {
        if self.state.tracked_value(task).is_some_and(|value| self.is_missing(task, value))
            && self.state.is_wanted(task)
        {
            self.recover(task);
        }
    }

    /// Starts the recovery of the lost values among the outcomes that a program asks for.
    pub(in crate::dispatch) fn recover_awaited(&mut self, awaited: &[Awaited]) {
        for one in awaited.iter().filter(|_| self.state.has_lineage()) {
            self.recover_if_missing(self.state.awaited_task(*one));
        }
    }

    /// Starts the recovery of the lost inputs of a task. Returns whether the task cannot start.
    pub(super) fn recover_inputs(&mut self, batch: &Batch, index: u32) -> bool {
        let mut is_held_up = false;
        for (named, kind) in
            batch.dependencies_of(index).iter().filter(|(_, kind)| kind.delays_start())
        {
            let (input, _) = self.state.follow_forwards(*named);
            let Some(value) = self.state.tracked_value(input) else { continue };
            self.recover_if_missing(input);
            is_held_up |= match self.state.final_loss_error(input) {
                Some(_) => kind.takes_value(),
                None => value.rerun.is_some() || self.graph.is_lost(self.state, input),
            };
        }
        is_held_up
    }

    /// The first task of `range` that lacks an input.
    pub(in crate::dispatch) fn first_with_lost_input(
        &mut self,
        batch: &Batch,
        range: TaskRange,
    ) -> Option<u32> {
        let links = batch.links().filter(|_| self.state.has_lineage())?;
        let mut dependants =
            links.dependencies.range(range.start..range.end).map(|(index, _)| *index);
        dependants.find(|index| self.recover_inputs(batch, *index))
    }

    /// Whether `attempt` may have found the value of `input` lost.
    fn was_lost_for(&self, input: TaskId, attempt: AttemptId) -> bool {
        let unresolved = self.recovery.losses.get(&input).map(|loss| loss.query.next_attempt);
        Some(attempt)
            < unresolved.max(self.state.tracked_value(input).map(|value| value.lost_before))
    }

    /// Whether a task's failure in `attempt` may be due to a lost value, and so does not count.
    pub(in crate::dispatch) fn may_have_lacked_input(
        &self,
        batch: &Batch,
        index: u32,
        attempt: AttemptId,
    ) -> bool {
        self.state
            .readable_values(batch, index)
            .into_iter()
            .any(|input| self.was_lost_for(input, attempt))
    }

    /// Whether a leader may have told `attempt` that no node has `blob`. What earlier leaders have
    /// told is unknown.
    fn may_have_refused(&self, blob: BlobId, attempt: AttemptId) -> bool {
        let first = AttemptId { term: self.config.term, number: self.config.first_attempt };
        attempt < self.recovery.unheld_blobs.get(&blob).map_or(first, |it| it.next_attempt)
    }

    /// Has the caller of a lost array run again, unless it does already. Returns whether the array
    /// may come back.
    fn recover_call_array(&mut self, entry: TaskId, array: CallArray) -> bool {
        let state = self.state;
        if state.task_status(array.caller) == TaskStatus::Unfinished {
            // A caller that has survived will not make the array again, and may wait for the call.
            let attempt = self.attempts.get(&array.passed_in);
            return !attempt.is_some_and(|it| self.workers.is_present(it.worker));
        }
        let is_under_way = |sibling| {
            state.tracked_value(sibling).is_some_and(TrackedValue::has_recipe)
                && (self.graph.is_lost(state, sibling)
                    || state.task_status(state.latest_run(sibling)) == TaskStatus::Unfinished)
        };
        if !state.arrays_passed_by(array.caller).any(is_under_way) {
            self.recover(entry);
        }
        true
    }

    /// Starts the recovery of the values that contain `blob`. Returns whether a task that has
    /// missed the blob in `attempt` should try again. `repeated` is the value that this task
    /// recomputes.
    ///
    /// # Errors
    /// The reason why the blob stays lost.
    pub(in crate::dispatch) fn recover_blob(
        &mut self,
        blob: BlobId,
        attempt: AttemptId,
        repeated: Option<TaskId>,
    ) -> Result<bool, Failed> {
        let state = self.state;
        let mut error = None;
        let mut is_coming = false;
        for task in state.producers_of(DataId::Blob(blob)).filter(|task| Some(*task) != repeated) {
            let Some(value) = state.tracked_value(task).filter(|_| state.is_wanted(task)) else {
                continue;
            };
            if let Some(failed) = state.final_loss_error(task) {
                error = Some(failed);
            } else if value.data.all_blobs().any(|it| it.id == blob) {
                let is_missing = !self.blobs.has_source(self.workers, blob);
                match value.call_array {
                    _ if !is_missing => {}
                    None => self.recover(task),
                    Some(_) if self.blobs.recomputing_session(&blob).is_some() => continue,
                    Some(array) if !self.recover_call_array(task, array) => continue,
                    Some(_) => {}
                }
                is_coming |= is_missing
                    || self.was_lost_for(task, attempt)
                    || self.may_have_refused(blob, attempt);
            }
        }
        error.filter(|_| !is_coming).map_or(Ok(is_coming), |failed| Err(failed.clone()))
    }

    /// Whether a request for the lost `blob` counts as that of a worker which was told to copy an
    /// archive of output files. A task on that worker may share the request. It then fails for the
    /// blob or asks again, and either starts the recovery.
    fn take_for_copy_of_archive(&mut self, requester: Requester, blob: BlobId) -> bool {
        let Requester::Worker(worker) = requester else { return false };
        let state = self.state;
        let producers = state.producers_of(DataId::Blob(blob));
        let mut archives = producers.filter_map(|task| state.tracked_value(task)?.data.archive);
        if !self.blobs.is_copying(worker, &blob) || !archives.any(|archive| archive.id == blob) {
            return false;
        }

        let Some(unheld) = self.recovery.unheld_blobs.get_mut(&blob) else { return false };
        unheld.requests_for_copies = unheld.requests_for_copies.saturating_add(1);
        unheld.requests_for_copies <= REQUESTS_FOR_COPIES_MAX
    }
}

impl Dispatcher {
    /// Handles a request for a blob that must be computed again. The requester is told at once,
    /// since a task would hold its slot while it waits. Returns `false` for any other blob.
    pub(in crate::dispatch) fn refuse_lost_blob(
        &mut self,
        now: Instant,
        state: &State,
        requester: Requester,
        blob: BlobId,
        out: &mut Vec<Action>,
    ) -> bool {
        let data = DataId::Blob(blob);
        let has_lineage = state.producers_of(data).next().is_some()
            || self.blobs.recomputing_session(&blob).is_some();
        if !has_lineage
            || !state.features().lineage
            || self.workers.is_resuming()
            || self.blobs.has_source(&self.workers, blob)
            || self.blobs.may_be_offered_again(&self.clients, blob)
        {
            return false;
        }

        let next_attempt = self.attempts.next_id();
        let unheld = self.recovery.unheld_blobs.entry(blob).or_insert(UnheldBlob {
            first_wanted_at: now,
            last_wanted_at: now,
            next_attempt,
            requests_for_copies: 0,
        });
        unheld.last_wanted_at = now;
        unheld.next_attempt = next_attempt;

        let is_overdue = unheld.first_wanted_at + ANNOUNCEMENT_TIMEOUT <= now;
        let mut handler = self.attempt_handler(now, state);
        let mut producers = state
            .producers_of(data)
            .filter_map(|task| Some((task, state.tracked_value(task)?)))
            .peekable();
        let is_expected = producers.peek().is_none()
            || producers.any(|(task, value)| {
                value.data.ids().any(|it| it == data) && handler.is_with_producer(task, value)
            });
        if is_expected && !is_overdue {
            return false;
        }

        // A rerun that differs makes the value unreadable. That must not happen to an intact value
        // for the sake of a copy of its files, which nobody may ever read.
        if !handler.take_for_copy_of_archive(requester, blob) {
            // The requester learns the result from the outcome, or from the failure of its task.
            _ = handler.recover_blob(blob, AttemptId::default(), None);
        }

        match requester {
            Requester::Worker(worker) => out.push(Action::BlobLost { worker, blob }),
            Requester::Session(session) if self.blobs.can_adopt(session) => {
                self.clients.send(
                    session,
                    ToClient::Recovery(RecoveryToClient::Lost(alloc::vec![data])),
                    out,
                );
            }
            Requester::Session(_) => return false,
        }
        true
    }
}
