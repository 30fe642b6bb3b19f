//! Checks an executor's messages against what it was given, and turns them into events for the
//! worker's loop.

use std::sync::Arc;

use allhands_agent::ExecutorEvent;
use allhands_common::execution::Awaited;
use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, BatchId, TaskId};
use allhands_common::limit::{BLOCKED_ON_OUTCOMES_MAX, WATCHED_OUTCOMES_MAX};
use allhands_common::range::TaskRange;
use allhands_common::segment::Segment;
use allhands_common::wire::executor::{
    FromExecutor, OLDEST_EXECUTOR_VERSION, OutcomePart, Outcomes, StartedTaskRef, SubmittedBatch,
};
use allhands_common::wire::history::{Observation, truncate_text};
use allhands_common::wire::log_filter::{CALLSITE_BYTES_MAX, FilterQuestion};
use allhands_common::wire::note::{NOTES_MAX, Note, TaskMessage};
use allhands_common::wire::worker::ChildCall;

use super::{Supervisor, send_notes};
use crate::pool::handle::{KillReason, StartedTask};

/// The load whose outcomes were recorded.
struct RecordedLoad {
    batch: BatchId,
    attempt: AttemptId,
    /// The tasks that the executor did not start. Empty unless the load is finished.
    returned: TaskRange,
}

impl Supervisor {
    /// Handles one message. Sets `ready` at the executor's greeting.
    ///
    /// # Errors
    /// The message violates the protocol.
    pub(super) async fn receive(
        &self,
        message: FromExecutor,
        ready: &mut bool,
    ) -> Result<(), String> {
        match message {
            FromExecutor::Hello { version, release } if version < OLDEST_EXECUTOR_VERSION => {
                let message = format!(
                    "the program was built with allhands {release} (executor protocol {version}; \
                     this worker needs at least {OLDEST_EXECUTOR_VERSION}): build it with a newer release, \
                     and submit these calls again. Calls that had ended keep their results"
                );
                self.handle.kill(KillReason::Refused(Cause::Program { message }));
            }
            FromExecutor::Hello { .. } => {
                *ready = true;
                self.handle.is_muted.set(false);
                self.emit(ExecutorEvent::Ready).await;
            }

            // Tasks that start, block and end.
            FromExecutor::TaskStarted { task, text } => {
                if let Some(StartedTask { attempt, task, .. }) = self.handle.find_task(task) {
                    let call = Observation::Call { task, text: truncate_text(&text) };
                    self.emit(ExecutorEvent::Observed(attempt, call)).await;
                }
            }
            FromExecutor::Outcomes(loads) => self.receive_outcomes(loads).await?,
            FromExecutor::Reserve { task, is_needed: has_calling_threads } => {
                if let Some(StartedTask { attempt, task, .. }) = self.handle.find_task(task) {
                    let index = task.index;
                    let event =
                        ExecutorEvent::ReservesProcess { attempt, index, has_calling_threads };
                    self.emit(event).await;
                }
            }
            FromExecutor::Blocked { task, awaited, run_us } => {
                let event = self.handle_blocked(task, awaited, run_us)?;
                self.emit(event).await;
            }
            FromExecutor::Resumed { task } => {
                let StartedTask { attempt, task, .. } = self.find_once_blocked(task)?;
                self.emit(ExecutorEvent::Resumed { attempt, index: task.index }).await;
                // Make the supervisor recompute its deadlines, because the resumed task may have a
                // timeout.
                self.handle.changed.notify_one();
            }
            FromExecutor::LateOutcome { task, part } => {
                self.receive_late_outcome(task, part).await?
            }

            // What running tasks ask for.
            FromExecutor::Submit(submitted) => {
                let call = self.check_submission(*submitted)?;

                // The call may run in another process, whose lines must not overtake these.
                self.flush_output().await;
                self.emit(ExecutorEvent::Called(call)).await;
            }
            FromExecutor::Watch { task, awaited } => self.receive_watch(task, awaited).await?,
            FromExecutor::Poll { awaited } => self.emit(ExecutorEvent::Polls { awaited }).await,
            FromExecutor::Listening => self.emit(ExecutorEvent::SubscribedToCancel).await,
            FromExecutor::Cancel { batch, tasks } => {
                self.emit(ExecutorEvent::Cancels { batch, tasks }).await;
            }
            FromExecutor::CancelJob { requester, group, reason } => {
                // A thread left behind by an ended task may send this. Its job is then unknown.
                if let Some(StartedTask { attempt, .. }) = self.handle.find_task(requester) {
                    self.emit(ExecutorEvent::CancelsJob { attempt, group, reason }).await;
                }
            }
            FromExecutor::Notes(messages) => self.receive_notes(self.check_notes(messages)).await,
            FromExecutor::FilterQuestion(question) => {
                let question = self.check_filter_question(question)?;
                self.emit(ExecutorEvent::FilterQuestion(self.handle.job.get(), question)).await;
            }
        }
        Ok(())
    }

    async fn receive_notes(&self, notes: Vec<Note>) {
        let (lines, others) = notes.into_iter().partition(Note::is_logged_line);
        send_notes(&self.events, self.handle.executor, others).await;

        if let Some(logs) = self.logs.get() {
            tokio::select! {
                biased;
                () = logs.push(lines) => {}
                () = self.wait_until_killed() => {}
            }
        }
    }

    async fn receive_outcomes(&self, loads: Vec<Outcomes>) -> Result<(), String> {
        // The program may exit once it has the results, and would miss what the tasks have printed.
        self.flush_output().await;

        for Outcomes { load_sequence, parts, finished } in loads {
            let RecordedLoad { batch, attempt, returned } =
                self.record_outcomes(load_sequence, &parts, finished)?;
            for part in parts {
                self.emit(self.outcomes_event(batch, attempt, part)).await;
            }

            if !returned.is_empty() {
                self.emit(ExecutorEvent::TakenBack { attempt, range: returned }).await;
            }
            if finished {
                self.emit(ExecutorEvent::Finished { attempt }).await;
            }
        }
        Ok(())
    }

    /// Like [`Self::receive_outcomes`], for a task that has blocked, and so has left its load.
    async fn receive_late_outcome(
        &self,
        task: StartedTaskRef,
        part: OutcomePart,
    ) -> Result<(), String> {
        self.flush_output().await;

        let StartedTask { attempt, task: TaskId { batch, index }, .. } =
            self.find_once_blocked(task)?;
        let tasks = Segment::parse(part.segment.bytes.clone()).map(|segment| segment.task_count());
        if part.range != TaskRange::new(index, index + 1) || tasks != Ok(1) {
            return Err(format!(
                "the executor process sent an invalid result for task {index}; this is a bug in \
                 allhands"
            ));
        }

        self.handle.once_blocked.borrow_mut().remove(&task);
        self.emit(self.outcomes_event(batch, attempt, part)).await;
        Ok(())
    }

    async fn receive_watch(
        &self,
        task: StartedTaskRef,
        awaited: Vec<Awaited>,
    ) -> Result<(), String> {
        if awaited.len() > WATCHED_OUTCOMES_MAX {
            return Err(format!(
                "the executor asked for {} results in one message, over the limit of \
                 {WATCHED_OUTCOMES_MAX}; this is a bug in allhands",
                awaited.len()
            ));
        }

        // The watch of a task that has ended is ignored.
        if let Some(StartedTask { attempt, task, .. }) = self.handle.find_task(task) {
            self.emit(ExecutorEvent::Watches { attempt, index: task.index, awaited }).await;
        }
        Ok(())
    }

    /// Turns a task's submission into a call for the leader.
    fn check_submission(&self, submitted: SubmittedBatch) -> Result<ChildCall, String> {
        // The worker names the parent, so that an executor cannot add calls to another job.
        let Some(parent) = self.handle.find_task(submitted.parent) else {
            return Err(
                "the executor process submitted a call on behalf of a task that it is not \
                        running; this is a bug in allhands"
                    .into(),
            );
        };

        // The log stores the arguments without decoding them.
        let tasks = submitted.tasks;
        let segment = submitted.segment;
        let parsed = Segment::parse(segment.bytes.clone()).map(|segment| segment.task_count());
        if tasks == 0 || parsed != Ok(tasks) {
            return Err(format!(
                "the executor process submitted {tasks} tasks without their arguments; this is a \
                 bug in allhands"
            ));
        }

        let blobs = &self.config.blobs;
        let arrays =
            submitted.arrays.into_iter().map(|blob| (blob, blobs.has_whole_blob(&blob.id)));
        Ok(ChildCall {
            parent: parent.task,
            attempt: parent.attempt,
            batch: submitted.batch,
            call_number: submitted.call_number,
            spec: Arc::new(submitted.spec),
            context: submitted.context,
            tasks,
            segment,
            dependencies: submitted.dependencies,
            arrays: arrays.collect(),
        })
    }

    /// The notes among `messages` that are within the limits, and whose tasks still run.
    fn check_notes(&self, messages: Vec<(StartedTaskRef, TaskMessage)>) -> Vec<Note> {
        let fits = |message: &TaskMessage| match message {
            TaskMessage::Line(line) => line.fits(),
            TaskMessage::Progress { .. } | TaskMessage::Dropped(_) => true,
        };

        let messages = messages.into_iter().filter(|(_, message)| fits(message));
        let notes = messages.filter_map(|(task, said)| {
            let StartedTask { attempt, task, .. } = self.handle.find_task(task)?;
            Some(Note { task, attempt, said })
        });
        notes.take(NOTES_MAX).collect()
    }

    /// Checks a question's size, and notes in it which executor gets the answer.
    fn check_filter_question(&self, question: FilterQuestion) -> Result<FilterQuestion, String> {
        if question.callsite.len() > CALLSITE_BYTES_MAX {
            return Err(format!(
                "the executor described a callsite in more than {CALLSITE_BYTES_MAX} bytes; this \
                 is a bug in allhands"
            ));
        }
        Ok(FilterQuestion { executor: self.handle.executor, ..question })
    }

    /// Detaches a blocked task from its load, the range of tasks that it came with. The load's
    /// unstarted tasks are given back.
    fn handle_blocked(
        &self,
        task: StartedTaskRef,
        awaited: Vec<Awaited>,
        run_us: Option<u64>,
    ) -> Result<ExecutorEvent, String> {
        if awaited.len() > BLOCKED_ON_OUTCOMES_MAX {
            return Err(format!(
                "the executor listed {} awaited results in one message, over the limit of \
                 {BLOCKED_ON_OUTCOMES_MAX}; this is a bug in allhands",
                awaited.len()
            ));
        }
        let why = || {
            format!(
                "the executor reported on task {}, which it is not running; this is a bug in \
                 allhands",
                task.position
            )
        };
        let running = self.handle.find_task(task).ok_or_else(why)?;
        let StartedTask { attempt, task: TaskId { index, .. }, .. } = running;
        let mut returned = TaskRange::default();
        if self.handle.once_blocked.borrow_mut().insert(task, running).is_none() {
            let mut loads = self.handle.loads.borrow_mut();
            if let Some(load) = loads.iter_mut().find(|load| load.sequence == task.load_sequence) {
                load.ended.insert(TaskRange::new(index, index + 1));
                let (_, limit) = self.handle.cell.taken_and_limit(task.load_sequence);
                let start = load.range.start;
                let window = load.task_limit.get();
                returned = TaskRange::new(start + limit.min(window), start + window);
                load.task_limit.set(limit.min(window));
            }
        }
        Ok(ExecutorEvent::Blocked { attempt, index, awaited, returned, run_us })
    }

    /// Looks up an unfinished task that has blocked before.
    fn find_once_blocked(&self, task: StartedTaskRef) -> Result<StartedTask, String> {
        let running = self.handle.once_blocked.borrow().get(&task).copied();
        running.ok_or_else(|| {
            format!(
                "the executor process refers to task {} as having waited for other tasks, but the \
                 worker has no record of that; this is a bug in allhands",
                task.position
            )
        })
    }

    /// Checks outcomes against their load, and records them.
    fn record_outcomes(
        &self,
        sequence: u32,
        parts: &[OutcomePart],
        finished: bool,
    ) -> Result<RecordedLoad, String> {
        let mut loads = self.handle.loads.borrow_mut();
        let at = loads.iter().position(|load| load.sequence == sequence).ok_or_else(|| {
            format!(
                "the executor process sent results for tasks that are not assigned to it \
                 (sequence number {sequence}); this is a bug in allhands"
            )
        })?;
        let load = &mut loads[at];
        for OutcomePart { range, segment, .. } in parts {
            let tasks = Segment::parse(segment.bytes.clone()).map(|segment| segment.task_count());
            let fresh = load.ended.intersection(*range).next().is_none();
            if tasks != Ok(range.len()) || !load.range.covers(*range) || !fresh {
                return Err(format!(
                    "the executor process sent invalid results for tasks {range}; this is a bug \
                     in allhands"
                ));
            }
            load.ended.insert(*range);
        }
        let batch = load.batch;
        let attempt = load.attempt;
        let mut returned = TaskRange::default();
        if finished {
            let (taken, limit) = self.handle.cell.taken_and_limit(sequence);
            let whole = TaskRange::new(load.range.start, load.range.start.saturating_add(limit));
            if taken != limit || !load.ended.covers(whole) {
                return Err(format!(
                    "the executor process finished tasks {whole}, but some results are missing; \
                     this is a bug in allhands"
                ));
            }
            returned =
                TaskRange::new(whole.end, load.range.start + load.task_limit.get().max(limit));
            loads.remove(at);
        }
        Ok(RecordedLoad { batch, attempt, returned })
    }

    /// Builds the `Outcomes` event for `part`, after securing the blobs that the outcomes refer to.
    fn outcomes_event(
        &self,
        batch: BatchId,
        attempt: AttemptId,
        part: OutcomePart,
    ) -> ExecutorEvent {
        let OutcomePart { range, segment, run_us, dependencies } = part;
        let segment = segment.bytes;
        if let Ok(outcomes) = Segment::parse(segment.clone()) {
            let first = TaskId { batch, index: range.start };
            self.config.blobs.mark_ended(attempt, first, &outcomes);
        }
        ExecutorEvent::Outcomes { attempt, range, segment, run_us, dependencies }
    }
}
