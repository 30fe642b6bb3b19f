//! Opens the rerun of a task whose value is lost, and judges its outcome.
//!
//! A task's first outcome never changes, so a rerun is a batch of its own, which no client reads.
//! Its one task has the original's index, and so finds its arguments in the original's segment.
//! Readers of the original wait for the rerun. If that succeeds, its outcome takes the original's
//! place in the lineage. If it fails, they get its error.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::codec;
use allhands_common::execution::{Dependency, DependencyKind};
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{BatchId, TaskId};
use allhands_common::lineage::Unrecoverable;
use allhands_common::range::TaskRange;
use allhands_common::segment::{ERROR, Segment, is_value};
use allhands_common::wire::recovery::UsageQuery;
use bytes::Bytes;
use smallvec::SmallVec;

use super::{Origin, Recipe, TrackedValue};
use crate::Effect;
use crate::state::{ArgumentSegment, Batch, State, TaskStatus, describe_error};

const fn failure(cause: Cause) -> Failed {
    Failed { cause, worker: None, attempt: None, tries: 0 }
}

/// How the rerun of `task` has failed. `None` if its `outcome` is a value.
fn failure_of(task: TaskId, outcome: &Segment) -> Option<Unrecoverable> {
    let (tag, bytes) = outcome.tag_and_value(0).filter(|(tag, _)| !is_value(*tag))?;
    let failed = codec::decode::<Failed>(bytes).ok().filter(|_| tag == ERROR);
    let text = || describe_error(task, "", outcome, 0).cause;
    Some(Unrecoverable::RerunFailed(failed.map_or_else(text, |failed| failed.cause.to_string())))
}

impl State {
    /// The task whose outcome the readers of `task` get: its unfinished or failed rerun, or else
    /// `task` itself.
    pub fn latest_run(&self, task: TaskId) -> TaskId {
        let rerun = self.tracked_value(task).and_then(|value| value.rerun);
        TaskId { batch: rerun.unwrap_or(task.batch), ..task }
    }

    /// The task under whose id workers keep the value of `task`: its successful rerun, or else
    /// `task` itself.
    pub fn value_producer(&self, task: TaskId) -> TaskId {
        let rerun = self.tracked_value(task).and_then(|value| value.finished_rerun);
        TaskId { batch: rerun.unwrap_or(task.batch), ..task }
    }

    /// The task that an unfinished or failed rerun repeats.
    pub fn original_of(&self, rerun: BatchId) -> Option<TaskId> {
        self.lineage.reruns.get(&rerun).copied()
    }

    /// The tasks that have an unfinished or failed rerun.
    pub fn tasks_with_reruns(&self) -> impl Iterator<Item = TaskId> {
        self.lineage.reruns.values().copied()
    }

    /// Counts a loss as resolved. Returns `None` if an earlier command has resolved it.
    fn resolve_loss(
        &mut self,
        loss: UsageQuery,
        out: &mut Vec<Effect>,
    ) -> Option<&mut TrackedValue> {
        let value =
            self.lineage.tracked_mut(loss.task).filter(|it| it.loss_count == loss.loss_number)?;
        value.loss_count += 1;
        value.lost_before = value.lost_before.max(loss.next_attempt);
        out.push(Effect::LineageChanged { task: loss.task });
        Some(value)
    }

    /// Lets a value count again that has turned up after all.
    pub(super) fn keep_found_value(&mut self, loss: UsageQuery, out: &mut Vec<Effect>) {
        if self.resolve_loss(loss, out).is_some_and(|value| !value.is_void) {
            self.cancel_rerun(loss.task, out);
        }
    }

    pub(super) fn cancel_rerun(&mut self, task: TaskId, out: &mut Vec<Effect>) {
        let Some(batch) = self.lineage.tracked_mut(task).and_then(|it| it.rerun.take()) else {
            return;
        };
        self.lineage.reruns.remove(&batch);
        let reason = "the lost result was found again, or is no longer needed".into();
        self.stop_batch(batch, failure(Cause::Cancelled { reason }), out);
        self.unpin(batch);
    }

    /// Opens a rerun. It fails at once if the value has no recipe. `arguments` replace those of the
    /// recipe, unless they are empty.
    pub(super) fn open_rerun(
        &mut self,
        loss: UsageQuery,
        is_read: bool,
        arguments: Bytes,
        out: &mut Vec<Effect>,
    ) {
        let task = loss.task;
        let Some(Origin { job, call_number, spec: Some(spec) }) =
            self.lineage.origins.get(&task.batch).cloned()
        else {
            return;
        };
        let is_wanted = self.is_wanted(task);
        let first_run = TaskId { index: 0, ..self.task_to_repeat(task) };
        let sequence = self.new_segment_id().0 as u32;
        // No call of the task has a hash of zeros.
        let id = BatchId::of_task(task, &[0; _], sequence);
        let Some(value) = self.resolve_loss(loss, out) else { return };
        value.is_used |= is_read && !value.is_void;
        if value.rerun.is_some() || !is_wanted {
            return;
        }
        value.rerun = Some(id);
        let recipe = value.recipe.clone();
        let Some(job_state) = self.jobs.get_mut(&job) else { return };
        job_state.adjust_open_batches(true);
        let cancellation = job_state.cancelled.clone();
        let mut batch = Batch {
            job,
            sequence,
            call_number,
            task_count: task.index + 1,
            spec: job_state.intern_spec(Arc::new(spec.for_rerun(first_run))),
            opened_at: self.applied_at,
            arguments: SmallVec::new(),
            sealed: true,
            keeps_outcomes: true,
            progress: None,
        };
        batch.progress_mut().has_no_reader = true;
        batch.progress_mut().ended.insert(TaskRange::new(0, task.index));
        if let Ok(recipe) = &recipe {
            self.add_rerun_arguments(&mut batch, recipe, arguments, out);
        }
        self.batches.insert(id, batch);
        self.pin(id);
        self.lineage.reruns.insert(id, task);
        self.update_counts(id, |counts| counts.tasks += 1);
        match (recipe, cancellation) {
            (_, Some(cancellation)) => self.stop_batch(id, cancellation, out),
            (Err(why), None) => self.stop_batch(id, self.loss_error(task, &why), out),
            (Ok(recipe), None) => {
                let dependencies = self.rerun_dependencies(task.index, &recipe);
                self.link_dependencies(
                    id,
                    TaskRange::new(task.index, task.index + 1),
                    &dependencies,
                );
                out.push(Effect::RerunOpened { task: TaskId { batch: id, ..task } });
            }
        }
    }

    fn add_rerun_arguments(
        &mut self,
        rerun: &mut Batch,
        recipe: &Recipe,
        supplied: Bytes,
        out: &mut Vec<Effect>,
    ) {
        let end = rerun.task_count;
        if supplied.is_empty() {
            let tasks = TaskRange::new(recipe.arguments.tasks.start, end);
            rerun.arguments.push(ArgumentSegment {
                tasks,
                appended_after_ms: 0,
                ..recipe.arguments
            });
            self.shared_segments.add_owner(recipe.arguments.segment);
        } else {
            let segment = self.new_segment_id();
            rerun.append_tasks(segment, TaskRange::new(end - 1, end), supplied.len(), 0);
            out.push(Effect::StoreSegment { segment, bytes: supplied });
        }
        if let Some(context) = recipe.context {
            rerun.progress_mut().context = Some(context);
            self.shared_segments.add_owner(context);
        }
    }

    fn rerun_dependencies(&self, dependent_index: u32, recipe: &Recipe) -> Vec<Dependency> {
        // An execution that is gone has ended, so nothing needs to be ordered after it.
        let direct = recipe.dependencies.iter().copied().filter(|(target, kind)| {
            kind.takes_value() || self.task_status(*target) != TaskStatus::Unknown
        });
        // These references make the values behind forwards and handles wanted too.
        let indirect = recipe.inputs.iter().map(|input| (*input, DependencyKind::Handle));
        direct
            .chain(indirect)
            .map(|(target, kind)| Dependency { dependent_index, target, kind })
            .collect()
    }

    /// Whether `outcome`, from the rerun of `original`, has a new value that must not count.
    pub fn is_forbidden_change(&self, original: TaskId, outcome: &Segment) -> bool {
        self.call_array(original).is_none()
            && self.is_changed_value(original, outcome)
            && self.values_voided_by(original).is_none()
    }

    fn is_changed_value(&self, original: TaskId, outcome: &Segment) -> bool {
        let old = self.tracked_value(original).and_then(|value| value.data.digest);
        self.value_data(outcome, 0).is_some_and(|new| old.is_none() || new.digest != old)
    }

    /// Ends a rerun whose `outcome` must not be accepted. Returns `false` if the outcome stands, or
    /// if `batch` is no rerun.
    pub(in crate::state) fn discard_rerun_outcome(
        &mut self,
        batch: BatchId,
        outcome: &Bytes,
        out: &mut Vec<Effect>,
    ) -> bool {
        let Some(original) = self.original_of(batch) else { return false };
        let Ok(outcome) = Segment::parse(outcome.clone()) else { return false };
        if self.call_array(original).is_some() {
            self.finish_array_rerun(original, failure_of(original, &outcome), out);
            return true;
        }
        let Some(error) = self.rerun_error(batch, original, &outcome) else { return false };
        self.stop_batch(batch, error, out);
        true
    }

    /// The error with which a rerun must end instead of `outcome`.
    fn rerun_error(&self, batch: BatchId, original: TaskId, outcome: &Segment) -> Option<Failed> {
        let (tag, _) = outcome.tag_and_value(0)?;
        let why = if self.is_forbidden_change(original, outcome) {
            Unrecoverable::Differs
        } else if self.value_data(outcome, 0).is_some() {
            return None;
        } else if is_value(tag) {
            Unrecoverable::RerunFailed("this time it returned an execution".into())
        } else if let Some(error) = self.error_of_lost_input(TaskId { batch, ..original }) {
            return Some(error);
        } else {
            failure_of(original, outcome)?
        };
        Some(self.loss_error(original, &why))
    }

    /// The error of an input that could not be recomputed. Passing it on unchanged keeps the cause
    /// readable at the end of a long chain.
    fn error_of_lost_input(&self, rerun: TaskId) -> Option<Failed> {
        let inputs = self.readable_values(self.batches.get(&rerun.batch)?, rerun.index);
        inputs.into_iter().find_map(|input| self.final_loss_error(input)).cloned()
    }

    /// Why the lost value of `task` cannot be recomputed, once that is known.
    pub fn final_loss_error(&self, task: TaskId) -> Option<&Failed> {
        let rerun = self.batches.get(&self.tracked_value(task)?.rerun?)?;
        rerun.stop_reason().map(|stop| &stop.failure)
    }

    pub(super) fn loss_error(&self, task: TaskId, why: &Unrecoverable) -> Failed {
        let spec = self.lineage.origins.get(&task.batch).and_then(|origin| origin.spec.as_ref());
        let function = spec.map_or("a task", |spec| spec.label());
        let call = format!("{function} (execution {})", self.task_to_repeat(task));
        let workers = self.tracked_value(task).map_or("", |value| &value.data.worker_names);
        let message = match self.call_array(task) {
            Some(_) => {
                why.message_about(&format!("an array that {call} passed to a call"), workers)
            }
            None => why.message(&call, workers),
        };
        failure(Cause::ResultLost { message })
    }

    /// Makes the accepted `outcome` of a rerun the value of `task`.
    pub(super) fn finish_rerun(&mut self, task: TaskId, outcome: &Segment, out: &mut Vec<Effect>) {
        let rerun = self.latest_run(task);
        let Some((data, location)) = self.value_data(outcome, 0).zip(self.outcome_of(rerun)) else {
            return;
        };
        if self.is_changed_value(task, outcome) {
            for voided in self.values_voided_by(task).unwrap_or_default() {
                if let Some(value) = self.lineage.tracked_mut(voided) {
                    value.is_void = true;
                    value.changed_before = value.lost_before;
                }
            }
        }
        self.lineage.reruns.remove(&rerun.batch);
        let new_data: Vec<_> =
            data.ids().filter(|id| self.lineage.producers.insert((*id, task))).collect();
        self.shared_segments.add_owner(location.segment);
        if let Some(entry) = self.lineage.entries.get_mut(&task)
            && let Some(replaced) = entry.outcome.replace(location)
        {
            out.push(Effect::DeleteSegment { segment: replaced.segment });
        }
        let Some(value) = self.lineage.tracked_mut(task) else { return };
        value.indexed_data.extend(new_data);
        value.data = data;
        value.is_void = false;
        value.rerun = None;
        if let Some(earlier) = value.finished_rerun.replace(rerun.batch) {
            self.unpin(earlier);
        }
        if let Some(values) = &mut self.value_table {
            values.remove(task, out);
        }
        out.push(Effect::LineageChanged { task });
    }

    /// Stops a call that must not run twice, because it was made on behalf of a rerun. Its callers
    /// are stopped too, so that none can handle the error and return another value.
    pub(in crate::state) fn refuse_repeated_call(&mut self, call: BatchId, out: &mut Vec<Effect>) {
        let Some(batch) = self.batches.get(&call) else { return };
        let message: String = format!("it calls {}, which is not idempotent", batch.spec.label());
        let mut next = Some(call);
        while let Some(id) = next {
            next = self.batches.get(&id).and_then(Batch::parent).map(|parent| parent.batch);
            let error = match self.original_of(id) {
                Some(task) => self.loss_error(task, &Unrecoverable::RerunFailed(message.clone())),
                None => failure(Cause::Program { message: message.clone() }),
            };
            self.stop_batch(id, error, out);
        }
    }
}
