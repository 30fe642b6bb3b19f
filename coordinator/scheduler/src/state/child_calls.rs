//! Child calls: the calls that running tasks make. Each becomes a batch, with one task or with the
//! tasks of a `Parallel`. The batch's id is derived from the parent and the call, so a retried
//! parent that makes the same call gets the existing batch.

use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::id::WorkerId;
use allhands_common::range::TaskRange;
use allhands_common::wire::worker::ChildCall;
use smallvec::SmallVec;

use super::{Batch, Parent, State};
use crate::Effect;

impl State {
    /// Opens the batch that a task on `worker` has called. Does nothing if the calling task has
    /// ended or is unknown.
    pub(super) fn open_child_batch(
        &mut self,
        worker: WorkerId,
        child: ChildCall,
        out: &mut Vec<Effect>,
    ) {
        let ChildCall {
            parent,
            attempt,
            batch,
            call_number,
            mut spec,
            context,
            tasks,
            segment,
            dependencies,
            arrays,
        } = child;
        let mut called = Effect::ChildCallCommitted { batch, attempt, worker, is_new: false };
        let caller = self.batches.get(&parent.batch).filter(|caller| {
            let waits = caller.stop_reason().is_none() && !caller.has_ended(parent.index);
            parent.index < caller.task_count && waits
        });
        let Some(caller) = caller else { return out.push(called) };
        let job = caller.job;
        let is_rerun = caller.spec.options.is_rerun && self.features.lineage;
        if is_rerun {
            Arc::make_mut(&mut spec).options.is_rerun = true;
        }
        let is_refused = is_rerun && !spec.policy.idempotent;
        // The next segment id serves as the sequence number. It only increases, so earlier calls
        // are scheduled first.
        let sequence = self.next_segment.0 as u32;
        let above = caller.links().and_then(|links| links.parent).map_or(0, |above| above.depth);
        let depth = above.saturating_add(1);
        if let Some(batch_state) = self.batches.get_mut(&batch) {
            let newest = batch_state.links_mut().parent.as_mut().filter(|link| link.task == parent);
            if let Some(newest) = newest {
                newest.attempt = newest.attempt.max(attempt);
            }
            self.record_call_arrays(batch, false, worker, arrays, out);
            return out.push(called);
        }
        if self.ended_calls.contains(&batch) && !crate::planted("shrunk_call_runs_again") {
            self.record_call_arrays(batch, false, worker, arrays, out);
            return out.push(called);
        }
        let Some(job_state) = self.jobs.get_mut(&job) else { return out.push(called) };
        let spec = job_state.intern_spec(spec);
        job_state.adjust_open_batches(true);
        let mut opened = Batch {
            job,
            sequence,
            call_number,
            task_count: 0,
            spec,
            opened_at: self.applied_at,
            arguments: SmallVec::new(),
            sealed: true,
            keeps_outcomes: true,
            progress: None,
        };
        let range = TaskRange::new(0, tasks);
        let segment_id = self.new_segment_id();
        opened.append_tasks(segment_id, range, segment.bytes.len(), 0);
        opened.links_mut().parent =
            Some(Parent { task: parent, attempt, depth, is_released: false });
        opened.progress_mut().has_no_reader = true;
        if !context.bytes.is_empty() {
            let segment_id = self.new_segment_id();
            opened.progress_mut().context = Some(segment_id);
            out.push(Effect::StoreSegment { segment: segment_id, bytes: context.bytes });
        }
        self.batches.insert(batch, opened);
        self.take_early_pins(batch);
        self.pin(batch);
        if let Some(caller) = self.batches.get_mut(&parent.batch) {
            caller.links_mut().children.entry(parent.index).or_default().push(batch);
        }
        self.link_dependencies(batch, range, &dependencies);
        self.update_counts(batch, |counts| counts.tasks += u64::from(tasks));
        // The arrays must be claimed before `ChildCallCommitted` is emitted, because the parent
        // task may end as soon as its worker gets that confirmation.
        self.record_call_arrays(batch, true, worker, arrays, out);
        out.push(Effect::StoreSegment { segment: segment_id, bytes: segment.bytes.clone() });
        if let Effect::ChildCallCommitted { is_new, .. } = &mut called {
            *is_new = true;
        }
        out.push(called);
        match is_refused {
            true => self.refuse_repeated_call(batch, out),
            false => self.merge_equal_calls(batch, range, segment.bytes, out),
        }
    }
}
