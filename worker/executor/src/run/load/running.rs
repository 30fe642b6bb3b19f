//! The loop in which a lane runs the tasks of a load.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use allhands_calls::context;
use allhands_common::caching::{CacheKey, key_of};
use allhands_common::failure::Cause;
use allhands_common::id::TaskId;
use allhands_common::reads::Reads;
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::{ARITY_MAX, DONE, Segment, is_value};
use allhands_common::wire::call_fact::{CallFact, SLOW_CALL_US_MIN};
use allhands_common::wire::executor::{FromExecutor, StartedTaskRef};
use allhands_common::wire::note::TaskMessage;

use crate::collect::{Outcome, OutcomeCollector};
use crate::full_disk::DiskWatch;
use crate::run::call::{self, Completion};
use crate::run::futures::{self, FutureTask};
use crate::run::inherited;
use crate::run::lanes::ActiveLoad;
use crate::run::tasks::CurrentTask;
use crate::run::threads::Executor;
use crate::stopwatch::{Stopwatch, coarse_now_ms};
use crate::workspace::{self, Workspace, variables};
use crate::{initializer, last_error, logging, program, watch};

use super::ending::{Ending, Sequel};
use super::{Load, LoadExit};

/// Arguments larger than this are not formatted for the job's history unless their task fails,
/// because formatting decodes them a second time.
const FORMATTED_ARGUMENT_BYTES_MAX: usize = 16 << 10;

/// A load with at least this many tasks is assumed to consist of short ones.
const LARGE_LOAD_TASKS_MIN: u32 = 256;

/// Where a task's outcome is encoded. A lane uses the same memory for all its tasks.
pub(super) struct OutcomeBuffers<'a> {
    pub(super) payload: &'a mut Vec<u8>,
    /// References to the arrays in the outcome.
    pub(super) array_refs: &'a mut Vec<u8>,
}

impl Load {
    /// Sends the arguments of a starting task to the history. Returns `false` if the rate limit is
    /// reached.
    #[cold]
    fn report_task_start(
        &self,
        task: StartedTaskRef,
        segment: &Segment,
        row: u32,
        executor: &Arc<Executor>,
    ) -> bool {
        let may = executor.rate_limit.take(Instant::now());
        let format =
            || self.batch.functions.format_call(segment, row, FORMATTED_ARGUMENT_BYTES_MAX);
        match may.then(format).flatten() {
            Some(text) => executor.outcomes.send_message(FromExecutor::TaskStarted { task, text }),
            None => executor.slow_calls.watch(executor),
        }
        may
    }

    /// Sends the description of a failure by itself, if its outcome has no room for it.
    #[inline]
    fn report_description(&self, task: StartedTaskRef, outcome: Outcome<'_>, executor: &Executor) {
        let description = outcome.description;
        if !description.is_empty() && self.batch.records_history && !outcome.has_description() {
            let line = TaskMessage::Line(CallFact::Failure { description }.to_line());
            executor.outcomes.send_message(FromExecutor::Notes(vec![(task, line)]));
        }
    }

    /// Registers the load with the collector, before its first task.
    pub(in crate::run) fn begin(&self, outcomes: &OutcomeCollector, several_lanes: bool) {
        outcomes.begin_load(self.sequence, self.range, several_lanes);
    }

    /// Takes and runs tasks in `lane`. Returns why the thread stopped, and the lane that it holds
    /// by then.
    pub(in crate::run) fn run_tasks(
        &self,
        active: &Arc<ActiveLoad>,
        lane: u32,
        out: &mut Vec<u8>,
        executor: &Arc<Executor>,
    ) -> (LoadExit, u32) {
        context::set(&self.batch.context, self.batch.id);
        last_error::set_should_format(self.should_format_errors());
        // Check now, so that a subprocess that was killed earlier is not blamed on this load's
        // first task.
        self.exit_if_subprocess_killed(executor);
        executor.outcomes.restart_clock(self.sequence);
        let current = CurrentTask::enter(active, lane, executor);
        executor.slow_calls.wake();
        crate::stacks::register_thread(&executor.cell, lane, rustix::thread::gettid);
        let mut worked = LoadExit::Exhausted;
        let tasks = &mut || worked = self.take_and_run(&current, lane, out, executor);
        // `run_many` holds the interpreter's lock, so it is not used if other lanes need that lock.
        match self.range.len() >= LARGE_LOAD_TASKS_MIN && !executor.has_several_lanes() {
            true => program::run_many(tasks),
            false => tasks(),
        }
        current.leave(executor);
        executor.cell.set_idle(current.lane());
        context::clear();
        (worked, current.lane())
    }

    /// The loop that every task of a `Parallel` passes through. It allocates nothing for a task.
    fn take_and_run(
        &self,
        current: &CurrentTask,
        lane: u32,
        out: &mut Vec<u8>,
        executor: &Arc<Executor>,
    ) -> LoadExit {
        let is_timed_alone = executor.has_several_lanes();
        let workspace = workspace::current();
        let has_inherited =
            !self.file_sources.is_empty() || self.inputs.with_doubts().next().is_some();
        let inheriting = workspace.filter(|_| has_inherited);

        let is_recorded = self.options().inputs.are_recorded;

        let mut at = 0;
        let mut array_refs = Vec::new();
        let mut reports_starts = self.batch.records_history;
        let mut is_prepared = executor.is_initialized.load(Ordering::Acquire)
            && !workspace.is_some_and(Workspace::has_versions)
            && variables::early_refusal().is_none();
        let mut stopwatch = Stopwatch::start();

        while let Some(index) = executor.cell.take_next_task(self.sequence, lane, self.is_timed) {
            // Tasks are taken in ascending order, so this only ever goes forward.
            while self.segments.get(at).is_some_and(|(tasks, _)| tasks.end <= index) {
                at += 1;
            }
            let Some((tasks, segment)) = self.segments.get(at) else { break };
            let (row, codec) = (index - tasks.start, segment.codec());

            current.begin(index);
            let disk = DiskWatch::start();
            let started = is_timed_alone.then(Instant::now);
            if let Some(workspace) = workspace {
                workspace.begin_task(current.id(), is_timed_alone);
            }

            if is_recorded {
                self.begin_recording(current);
            }

            // Preparing counts as a part of the task, so that its failure has an outcome to be told
            // in. The next task then tries again.
            let mut obstacle = None;
            if !is_prepared {
                obstacle = self.prepare(current, executor);
                is_prepared = obstacle.is_none();
                stopwatch = Stopwatch::start();
            }
            let obstacle = obstacle.or_else(|| self.inherit_files(inheriting?, current, executor));

            let buffers = &mut OutcomeBuffers { payload: out, array_refs: &mut array_refs };
            let mut ended = match obstacle {
                Some(cause) => self.fail_unstarted(*cause, buffers),
                None if is_recorded
                    && let Some(ended) =
                        self.check_stored_result(current, (segment, row), buffers, executor) =>
                {
                    ended
                }
                None => {
                    reports_starts = reports_starts
                        && self.report_task_start(current.id(), segment, row, executor);
                    match self.call(current, segment, row, buffers, executor) {
                        Some(ended) => ended,
                        None => return LoadExit::Blocked,
                    }
                }
            };

            let now_ms = coarse_now_ms();
            let took_us = stopwatch.elapsed_us(now_ms);
            let record = if is_recorded { self.end_recording(current, ended.tag) } else { None };

            // Ending a task in the workspace costs system calls, so short tasks that have touched
            // nothing share one such end.
            let is_check_due = executor.subprocesses.is_check_due(now_ms);
            let mut sequel = Sequel::GoOn;
            if let Some(workspace) = workspace {
                let (taken, limit) = executor.cell.taken_and_limit(self.sequence);
                let is_last = taken >= limit;
                let may_lack_space = disk.was_full() || !is_value(ended.tag);
                if is_check_due || may_lack_space || is_last || workspace.needs_end_task() {
                    let ending = Ending { workspace, disk, is_last };
                    sequel = self.end_task_in_workspace(
                        ending,
                        current.id(),
                        &mut ended,
                        buffers,
                        executor,
                    );
                } else {
                    workspace.end_task_quickly();
                }
            }
            if let Some(record) = record {
                call::add_reads(self.identity, record.as_reads(), buffers.array_refs);
            }
            if is_check_due {
                self.exit_if_subprocess_killed(executor);
            }
            if let Some(marks) = &executor.print_marks {
                marks.end_task(&executor.cell, now_ms);
            }

            // A task that has blocked is no longer part of the load, which another thread has
            // continued.
            let run_us = started.map_or(0, |started| started.elapsed().as_micros() as u64);
            if current.end(executor) {
                self.report_late_outcome(current, codec, ended, buffers, executor);
                sequel.follow(executor);
                return LoadExit::Blocked;
            }
            if let Some(took_us @ SLOW_CALL_US_MIN..) = took_us {
                executor.slow_calls.report_task(executor, self, current.id(), took_us);
            }
            self.report_outcome(current, codec, ended, buffers, run_us, executor);
            sequel.follow(executor);

            if took_us.is_some() {
                stopwatch = Stopwatch::start();
            }
            if executor.lanes.must_yield() {
                return LoadExit::Yielded;
            }
        }
        LoadExit::Exhausted
    }

    /// Calls the task's function. Returns `None` if that is a future which has been suspended.
    #[inline(always)]
    fn call(
        &self,
        current: &CurrentTask,
        segment: &Segment,
        row: u32,
        OutcomeBuffers { payload, array_refs }: &mut OutcomeBuffers<'_>,
        executor: &Arc<Executor>,
    ) -> Option<Completion> {
        let (functions, inputs) = (&self.batch.functions, &self.inputs);
        match call::as_future(functions, segment, row) {
            Some(future) => futures::begin(current, future, executor, payload, array_refs),
            None => {
                Some(call::run(functions, segment, row, self.identity, inputs, payload, array_refs))
            }
        }
    }

    /// Fails a task whose function was never called, and which so may run again in any case.
    #[cold]
    pub(super) fn fail_unstarted(
        &self,
        cause: Cause,
        buffers: &mut OutcomeBuffers<'_>,
    ) -> Completion {
        let failed = call::fail(self.identity, cause, buffers.payload, buffers.array_refs);
        call::mark_unstarted(buffers.payload);
        failed
    }

    /// Hands the outcome of a task that has not blocked to the collector.
    #[inline(always)]
    fn report_outcome(
        &self,
        current: &CurrentTask,
        codec: u8,
        ended: Completion,
        OutcomeBuffers { payload, array_refs }: &mut OutcomeBuffers<'_>,
        run_us: u64,
        executor: &Executor,
    ) {
        let task = current.id();
        self.spool_result(current, codec, &ended, payload, array_refs, executor);
        executor.waiters.forget(task);
        executor.notes.end_task(executor, task);

        let (index, Completion { tag, executions }) = (task.position, ended);
        let description = self.failure_description(task, tag);
        let outcome = Outcome { tag, payload, array_refs, description: &description };
        self.report_description(task, outcome, executor);

        // Without this value, the rest of a chain would lack its input.
        if self.chained && index + 1 < self.range.len() {
            let is_passed =
                executions.is_empty() && self.inputs.pass_to_next(self.task(index), codec, outcome);
            if !is_passed {
                executor.cell.lower_limit(self.sequence, |next, _| next);
            }
        }

        let urgency = self.batch.urgency(tag);
        executor.outcomes.push(self.sequence, index, codec, outcome, executions, run_us, urgency);
        call::free_if_oversized(payload);
    }

    /// Gives a task the files of the tasks before it. Returns the cause if that fails.
    #[cold]
    fn inherit_files(
        &self,
        workspace: &Workspace,
        current: &CurrentTask,
        executor: &Arc<Executor>,
    ) -> Option<Box<Cause>> {
        let task = self.workspace_task(current.id().position);
        workspace.inherit_doubts(task, self.inputs.with_doubts());

        let sources = self.file_sources.get(&task.id.position)?;
        let unpack = || inherited::unpack(workspace, task, sources, &self.inputs);
        current.run_without_timeout(executor, unpack).err().map(Box::new)
    }

    /// Readies the workspace and the process for this load, as a part of its first task. Returns
    /// the cause if that fails.
    fn prepare(&self, current: &CurrentTask, executor: &Arc<Executor>) -> Option<Box<Cause>> {
        if let Some((workspace, message)) = workspace::current().zip(variables::early_refusal()) {
            workspace.refuse(self.workspace_task(current.id().position), message);
            return Some(Box::new(Cause::Program { message: message.into() }));
        }

        if let Some(workspace) = workspace::current().filter(|it| it.has_versions()) {
            let last = TaskId { batch: self.batch.id, index: self.range.end - 1 };
            let show = || workspace.show_folder(self.options(), last);
            match current.run_without_timeout(executor, show) {
                Ok(guard) => _ = self.folder_version.set(guard),
                Err(cause) => return Some(Box::new(cause)),
            }
        }
        if executor.is_initialized.load(Ordering::Acquire) {
            None
        } else {
            self.run_initializer(current, executor)
        }
    }

    /// Runs the process's initializer, if any, as a part of the first task. Returns the cause if it
    /// fails.
    #[cold]
    fn run_initializer(
        &self,
        current: &CurrentTask,
        executor: &Arc<Executor>,
    ) -> Option<Box<Cause>> {
        let failed = self.options().surroundings.initializer.as_ref().and_then(|initializer| {
            let run =
                || initializer::run(initializer, self.batch.id, workspace::note_initialized).err();
            current.run_without_timeout(executor, run)
        });
        last_error::set_should_format(self.should_format_errors());
        if failed.is_none() {
            logging::install_subscriber();
        }
        executor.is_initialized.fetch_or(failed.is_none(), Ordering::Release);
        failed.map(Box::new)
    }

    /// Ends the executor if a [subprocess](crate::subprocesses) may have been killed, so that its
    /// tasks run again.
    #[inline]
    pub(in crate::run) fn exit_if_subprocess_killed(&self, executor: &Executor) {
        if self.batch.idempotent && executor.subprocesses.may_have_lost_child() {
            watch::kill_process_group();
        }
    }

    /// Appends a result to the batch's spool (its crash recovery file), if it has one. Results that
    /// refer to arrays or executions are skipped, because they could not be recovered.
    #[inline]
    fn spool_result(
        &self,
        current: &CurrentTask,
        codec: u8,
        ended: &Completion,
        value: &[u8],
        array_refs: &[u8],
        executor: &Executor,
    ) {
        let Some(spool) = &self.batch.spool else { return };
        let task = current.id();
        let is_plain =
            ended.tag == DONE && ended.executions.is_empty() && has_at_most_reads(array_refs);
        // Do not spool after the worker has died or the task was cancelled, because the result may
        // then be partial.
        if watch::is_worker_alive()
            && is_plain
            && !executor.waiters.is_cancelled(task)
            && let Some(key) = self.cache_key(task.position)
        {
            // If spooling fails, the result is still reported to the worker.
            _ = spool.lock().append(&key, codec, value, array_refs);
        }
    }

    /// The cache key of the task at `place`, whose batch is cached.
    fn cache_key(&self, place: u32) -> Option<CacheKey> {
        let (tasks, segment) = self.segments.iter().find(|(tasks, _)| tasks.contains(place))?;
        let mut strings = [&[][..]; ARITY_MAX];
        let (_, arity) = segment.row(place - tasks.start, &mut strings)?;
        key_of(&strings[..arity])
    }

    /// Reports the outcome of a task that had blocked.
    fn report_late_outcome(
        &self,
        current: &CurrentTask,
        codec: u8,
        ended: Completion,
        OutcomeBuffers { payload: out, array_refs }: &mut OutcomeBuffers<'_>,
        executor: &Executor,
    ) {
        self.spool_result(current, codec, &ended, out, array_refs, executor);
        let task = current.id();
        let Completion { tag, executions } = ended;
        executor.waiters.forget(task);
        executor.notes.end_task(executor, task);
        let description = self.failure_description(task, tag);
        let outcome = Outcome { tag, payload: out, array_refs, description: &description };
        self.report_description(task, outcome, executor);
        executor.outcomes.send_late_outcome(
            task,
            self.task(task.position).index,
            codec,
            outcome,
            executions,
        );
        call::free_if_oversized(out);
    }

    /// Resumes a suspended task of this load in `lane`. Returns the lane that the thread holds
    /// afterwards.
    pub(in crate::run) fn resume(
        &self,
        future: Box<FutureTask>,
        lane: u32,
        executor: &Arc<Executor>,
    ) -> u32 {
        context::set(&self.batch.context, self.batch.id);
        last_error::set_should_format(self.should_format_errors());
        let codec = future.codec();
        let mut out = Vec::new();
        let mut array_refs = Vec::new();
        let current = future.enter(lane);
        workspace::attribute_to(current.id());
        let mut sequel = Sequel::GoOn;
        if let Some(mut ended) = future.resume(&current, &mut out, &mut array_refs) {
            let buffers = &mut OutcomeBuffers { payload: &mut out, array_refs: &mut array_refs };
            let is_recorded = self.options().inputs.are_recorded;
            let record = if is_recorded { self.end_recording(&current, ended.tag) } else { None };
            if let Some(workspace) = workspace::current() {
                let ending = Ending { workspace, disk: self.disk, is_last: true };
                sequel =
                    self.end_task_in_workspace(ending, current.id(), &mut ended, buffers, executor);
            }
            if let Some(record) = record {
                call::add_reads(self.identity, record.as_reads(), buffers.array_refs);
            }

            self.exit_if_subprocess_killed(executor);
            executor.mark_printed();
            current.end(executor);
            self.report_late_outcome(&current, codec, ended, buffers, executor);
        }
        sequel.follow(executor);
        current.leave(executor);
        executor.cell.set_idle(current.lane());
        context::clear();
        current.lane()
    }
}

/// Whether the second string of an outcome refers to no array, and has no output file.
fn has_at_most_reads(array_refs: &[u8]) -> bool {
    let has_only_reads = |(refs, trailer): (ResultRefs, &[u8])| {
        refs.referenced_data.is_empty() && Reads::split_off(trailer).1.is_empty()
    };
    array_refs.is_empty() || ResultRefs::decode_with_outputs(array_refs).is_ok_and(has_only_reads)
}
