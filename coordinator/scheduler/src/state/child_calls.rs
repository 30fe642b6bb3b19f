//! Child calls: the calls that running tasks make. Each becomes a batch, with one task or with the
//! tasks of a `Parallel`. The batch's id is derived from the parent and the call, so a retried
//! parent that makes the same call gets the existing batch.

use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::id::{BatchId, JobId, TaskId, WorkerId};
use allhands_common::policy::BatchSpec;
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
        mut child: ChildCall,
        out: &mut Vec<Effect>,
    ) {
        let ChildCall { parent, attempt, batch, call_number, tasks, .. } = child;
        // Even a dropped call is confirmed. Until then, its worker resends it and holds back the
        // caller's outcome.
        let committed = |is_new| Effect::ChildCallCommitted { batch, attempt, worker, is_new };

        let Some(caller) = self.batch_of_unfinished(parent) else {
            return out.push(committed(false));
        };
        let job = caller.job;
        let is_rerun = caller.spec.options.is_rerun && self.features.lineage;
        let above = caller.links().and_then(|links| links.parent).map_or(0, |above| above.depth);
        let depth = above.saturating_add(1);

        if self.note_repeated_call(&child) {
            self.record_call_arrays(batch, false, worker, child.arrays, out);
            return out.push(committed(false));
        }

        // All that a rerun calls, directly or not, has run before.
        if is_rerun {
            Arc::make_mut(&mut child.spec).options.is_rerun = true;
        }
        let is_refused = is_rerun && !child.spec.policy.idempotent;

        let Some(job_state) = self.jobs.get_mut(&job) else { return out.push(committed(false)) };
        let spec = job_state.intern_spec(child.spec);
        job_state.adjust_open_batches(true);

        let mut opened = self.empty_child_batch(job, call_number, spec);
        let range = TaskRange::new(0, tasks);
        let arguments = child.segment.bytes;
        let argument_segment = self.new_segment_id();
        opened.append_tasks(argument_segment, range, arguments.len(), 0);
        opened.links_mut().parent =
            Some(Parent { task: parent, attempt, depth, is_released: false });
        opened.progress_mut().has_no_reader = true;
        if !child.context.bytes.is_empty() {
            let segment = self.new_segment_id();
            opened.progress_mut().context = Some(segment);
            out.push(Effect::StoreSegment { segment, bytes: child.context.bytes });
        }

        self.batches.insert(batch, opened);
        self.link_to_caller(batch, parent);
        self.link_dependencies(batch, range, &child.dependencies);
        self.update_counts(batch, |counts| counts.tasks += u64::from(tasks));

        // The arrays must be claimed before `ChildCallCommitted` is emitted, because the parent
        // task may end as soon as its worker gets that confirmation.
        self.record_call_arrays(batch, true, worker, child.arrays, out);
        out.push(Effect::StoreSegment { segment: argument_segment, bytes: arguments.clone() });
        out.push(committed(true));

        if is_refused {
            self.refuse_repeated_call(batch, out);
        } else {
            self.merge_equal_calls(batch, range, arguments, out);
        }
    }

    /// The batch of `task`, if the task exists and can still end with an outcome of its own.
    fn batch_of_unfinished(&self, task: TaskId) -> Option<&Batch> {
        self.batches.get(&task.batch).filter(|batch| {
            task.index < batch.task_count
                && batch.stop_reason().is_none()
                && !batch.has_ended(task.index)
        })
    }

    /// Returns whether a call was made before. If so, notes that this attempt has made it too.
    fn note_repeated_call(&mut self, child: &ChildCall) -> bool {
        let Some(batch) = self.batches.get_mut(&child.batch) else {
            return self.ended_calls.contains(&child.batch)
                && !crate::planted("shrunk_call_runs_again");
        };

        // A call is cancelled if its task is ended by a later attempt than any that made the call.
        if let Some(link) = &mut batch.links_mut().parent
            && link.task == child.parent
        {
            link.attempt = link.attempt.max(child.attempt);
        }
        true
    }

    /// A child batch that has yet to get its tasks.
    fn empty_child_batch(&self, job: JobId, call_number: u32, spec: Arc<BatchSpec>) -> Batch {
        Batch {
            job,
            // The next segment id only increases, so earlier calls are scheduled first.
            sequence: self.next_segment.0 as u32,
            call_number,
            task_count: 0,
            spec,
            opened_at: self.applied_at,
            arguments: SmallVec::new(),
            sealed: true,
            keeps_outcomes: true,
            progress: None,
        }
    }

    /// Makes a new batch a child of `parent`, whose pin keeps the outcomes until it has no more use
    /// for them.
    fn link_to_caller(&mut self, batch: BatchId, parent: TaskId) {
        self.take_early_pins(batch);
        self.pin(batch);
        if let Some(caller) = self.batches.get_mut(&parent.batch) {
            caller.links_mut().children.entry(parent.index).or_default().push(batch);
        }
    }
}
