//! Removes consumed and abandoned batches, jobs and sessions from the state.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use allhands_common::id::{BatchId, JobId, SessionId, TaskId};
use allhands_common::range::TaskRange;
use allhands_common::sorted::SortedSet;
use allhands_common::wire::client::DONE_WITH_BATCH;

use super::large_values::ALL_TASKS;
use super::links::SurvivingChildren;
use super::{Batch, Job, State};
use crate::Effect;

/// Batches whose outcomes pin each other form a cycle. Cycles of up to this many batches are
/// detected, and larger cycles stay until their job ends.
const CYCLE_BATCHES_MAX: usize = 64;

impl State {
    pub(super) fn acknowledge_outcomes(
        &mut self,
        batch: BatchId,
        segments: u32,
        out: &mut Vec<Effect>,
    ) {
        let Some(batch_state) = self.batches.get_mut(&batch) else { return };
        if let Some(progress) = batch_state.progress.as_deref_mut() {
            let from = progress.acknowledged_segments - progress.dropped_segments;
            let count = segments.saturating_sub(progress.acknowledged_segments) as usize;
            let count = count.min(progress.outcomes.len() - from as usize);
            let read = progress.outcomes.iter().skip(from as usize).take(count);
            let bytes: u64 = read.map(|outcome| u64::from(outcome.size_bytes)).sum();
            progress.unread_bytes -= bytes.min(progress.unread_bytes);
            progress.acknowledged_segments += count as u32;
            if !batch_state.keeps_outcomes {
                for outcome in
                    progress.outcomes.drain(..count).filter(|outcome| outcome.is_last_reference)
                {
                    out.push(Effect::DeleteSegment { segment: outcome.segment });
                }
                progress.dropped_segments = progress.acknowledged_segments;
            }
            out.push(Effect::OutcomesAcknowledged { batch });
        }
        if segments == DONE_WITH_BATCH && batch_state.is_over() {
            let job = self.jobs.get(&batch_state.job);
            // A detached job keeps all outcomes until it expires.
            if job.is_none_or(|job| job.detached.is_none()) {
                batch_state.progress_mut().has_no_reader = true;
                // A checkpoint may pin the batch for as long as other values in it are held.
                if self.lineage.job_of(&batch).is_some() {
                    self.drop_values(batch, &[ALL_TASKS], out);
                }
                self.forget_if_done(batch, out);
            }
        }
    }

    /// Removes a batch from the state if it is over, has no reader, and has no pins except from an
    /// unreachable cycle of batches.
    pub(super) fn forget_if_done(&mut self, batch: BatchId, out: &mut Vec<Effect>) {
        if !self.batches.get(&batch).is_some_and(Batch::is_over_without_reader) {
            return;
        }
        let pins = if crate::planted("pinned_batch_goes") { 0 } else { self.pin_count(batch) };
        match pins {
            0 => self.forget_batch(batch, out),
            _ => {
                for batch in self.unreachable_cycle(batch) {
                    self.forget_batch(batch, out);
                }
            }
        }
    }

    fn pin_count(&self, batch: BatchId) -> u32 {
        self.batches.get(&batch).and_then(Batch::links).map_or(0, |links| links.pins)
    }

    /// Returns the cycle that contains `batch`, if its batches are all done and are pinned only by
    /// each other. Such a cycle arises when a parent task returns a handle on its child, and the
    /// child returns a handle on the parent.
    fn unreachable_cycle(&self, batch: BatchId) -> Vec<BatchId> {
        let holds = |id: &BatchId| {
            let links = self.batches.get(id).and_then(Batch::links).into_iter();
            let held = links.flat_map(|links| links.pinned_batches.iter().copied());
            held.filter(|held| self.batches.get(held).is_some_and(Batch::is_over_without_reader))
        };
        // For each batch, the number of pins that come from within the set.
        let mut pins = BTreeMap::from([(batch, 0u32)]);
        let mut open = alloc::vec![batch];
        while let Some(next) = open.pop() {
            for held in holds(&next) {
                *pins.entry(held).or_insert_with(|| {
                    open.push(held);
                    0
                }) += 1;
            }
            if pins.len() > CYCLE_BATCHES_MAX {
                return Vec::new();
            }
        }
        while let Some(externally_pinned) =
            pins.iter().find(|(id, pins)| self.pin_count(**id) > **pins).map(|(id, _)| *id)
        {
            pins.remove(&externally_pinned);
            for held in holds(&externally_pinned) {
                pins.entry(held).and_modify(|pins| *pins -= 1);
            }
        }
        if pins.contains_key(&batch) { pins.into_keys().collect() } else { Vec::new() }
    }

    /// Takes a batch out of the state.
    pub(super) fn forget_batch(&mut self, batch: BatchId, out: &mut Vec<Effect>) {
        let tasks = self.batches.get(&batch).map_or(0, |batch_state| batch_state.task_count);
        self.unlink_ended_tasks(batch, TaskRange::new(0, tasks), SurvivingChildren::None, out);
        if let Some(values) = &mut self.value_table {
            values.remove_batch(batch, out);
        }
        self.lineage.forget_batch(batch);
        self.release_arrays(batch, out);
        let Some(removed) = self.batches.remove(&batch) else { return };
        for (index, key) in removed.links().into_iter().flat_map(|links| links.call_keys.iter()) {
            if let Some(job) = self.jobs.get_mut(&removed.job)
                && job.equal_calls.get(key) == Some(&TaskId { batch, index: *index })
            {
                job.equal_calls.remove(key);
            }
        }
        // Pins may remain: from another client, or from this client's other batches, which are
        // being removed too.
        let pins = removed.links().map_or(0, |links| links.pins);
        if pins > 0 {
            self.absent_batch_pins.insert(batch, pins);
        }
        for held in removed.links().into_iter().flat_map(|links| links.pinned_batches.iter()) {
            self.unpin(*held);
        }
        out.extend(removed.segments().map(|segment| Effect::DeleteSegment { segment }));
        let Batch { job, call_number, keeps_outcomes, .. } = removed;
        if keeps_outcomes {
            self.release_outcome_blobs(job, &batch, out);
        }
        out.push(Effect::BatchForgotten { batch, job, call_number });
    }

    /// Closes a session, and removes its jobs except the detached ones.
    pub(super) fn close_session(&mut self, session: SessionId, out: &mut Vec<Effect>) {
        if self.sessions.remove(&session).is_none() {
            return;
        }
        self.leases.remove(&session);
        self.leave_detached_jobs(session, out);
        let is_detached =
            |job: &Job| job.detached.is_some() && !crate::planted("detached_ends_with_its_client");
        let ends_with_session = |job: &JobId| {
            let job = self.jobs.get(job);
            job.is_some_and(|job| job.session == session && !is_detached(job))
        };
        let batches = self.batches.iter().filter(|(_, batch)| ends_with_session(&batch.job));
        let batches: Vec<BatchId> = batches.map(|(id, _)| *id).collect();
        let gone: SortedSet<JobId> = self.jobs.keys().copied().filter(ends_with_session).collect();
        for job in &gone {
            self.close_summary(*job, out);
            self.forget_lineage(*job, out);
        }
        for batch in batches {
            self.forget_batch(batch, out);
        }
        self.forget_shrunk_of_jobs(|job| gone.contains(job), out);
        self.jobs.retain(|_, job| job.session != session || is_detached(job));
        out.push(Effect::SessionClosed { session });
    }
}
