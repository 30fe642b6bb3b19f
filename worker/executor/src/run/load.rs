//! A load is a range of tasks given to an executor. This module has the loop in which a lane runs
//! one.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use allhands_calls::context;
use allhands_calls::outputs::sources::{FileSources, take_sources};
use allhands_common::caching::{CacheKey, key_of};
use allhands_common::execution::EarlierTries;
use allhands_common::failure::Cause;
use allhands_common::hash_map::HashMap;
use allhands_common::id::{AttemptId, BatchId, JobId, TaskId, WorkerId};
use allhands_common::lineage::first_run_of;
use allhands_common::options::{BatchOptions, process};
use allhands_common::range::TaskRange;
use allhands_common::segment::{
    ARITY_MAX, DONE, ERROR, ERROR_NO_RETRY, FAILED, FAILED_NO_RETRY, FORWARDED, RUN_AGAIN, Segment,
    is_value,
};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::executor::{self, FromExecutor, StartedTaskRef};
use allhands_common::wire::note::{NOTES_MAX, TaskMessage};
use allhands_os::sync::Mutex;
use allhands_store::spool;
use bytes::Bytes;

use super::call::{self, AttemptIdentity, Completion, Functions};
use super::futures::{self, FutureTask};
use super::inherited;
use super::lanes::ActiveLoad;
use super::stand_ins::InputOutcomes;
use super::tasks::CurrentTask;
use super::threads::Executor;
use crate::collect::{Outcome, OutcomeCollector, Urgency};
use crate::full_disk::DiskWatch;
use crate::workspace::{self, TaskEnd, VersionGuard, Workspace};
use crate::{initializer, last_error, logging, program, watch};

/// The most errors of a load that are formatted as text, if only the job's history would show them.
const ERROR_TEXTS_MAX: u32 = 256;

/// Arguments larger than this are not formatted for the job's history unless their task fails,
/// because formatting decodes them a second time.
const FORMATTED_ARGUMENT_BYTES_MAX: usize = 16 << 10;

/// A load with at least this many tasks is assumed to consist of short ones.
const LARGE_LOAD_TASKS_MIN: u32 = 256;

/// The shared data of each batch for which the worker may send loads.
pub(super) type Batches = SortedMap<BatchId, Arc<Batch>>;

/// The data that all loads of a batch share.
pub(super) struct Batch {
    id: BatchId,
    functions: Functions,
    context: Bytes,
    job: JobId,
    timeout_ms: Option<u64>,
    idempotent: bool,
    keeps_outcomes: bool,
    records_history: bool,
    options: BatchOptions,
    spool: Option<Mutex<spool::Writer>>,
}

impl Batch {
    pub(super) fn new(common: executor::BatchData) -> Self {
        let cache = process::placement().cache.as_deref().filter(|_| !common.keeps_outcomes);
        let spool = cache.and_then(|cache| spool::Writer::for_batch(cache, common.batch));
        Self {
            spool: spool.map(Mutex::new),
            id: common.batch,
            functions: Functions::find(&common),
            context: common.context.bytes,
            job: common.job,
            timeout_ms: common.timeout_ms,
            idempotent: common.idempotent,
            keeps_outcomes: common.keeps_outcomes,
            records_history: common.is_recorded,
            options: common.options,
        }
    }

    /// How soon the worker needs an outcome with `tag`.
    const fn urgency(&self, tag: u16) -> Urgency {
        match tag {
            _ if !self.idempotent => Urgency::AtOnce,
            DONE if !self.keeps_outcomes => Urgency::AtRangeEnd,
            _ => Urgency::Soon,
        }
    }
}

/// A range of tasks that the worker has given to this executor, with their arguments.
pub(super) struct Load {
    pub(super) sequence: u32,
    range: TaskRange,
    is_timed: bool,
    /// Whether each task after the first takes the previous task's result as an argument.
    chained: bool,
    identity: AttemptIdentity,
    batch: Arc<Batch>,
    /// The argument segments, each with its range of tasks, counted from the load's first task.
    segments: Vec<(TaskRange, Segment)>,
    inputs: InputOutcomes,
    /// Whose files its tasks inherit, by their places in the load.
    file_sources: HashMap<u32, FileSources>,
    /// Information about earlier tries of its tasks.
    earlier_tries: Vec<EarlierTries>,
    /// Deadlines, in task order. Each applies from the given task index on.
    deadlines: Vec<(u32, Option<Instant>)>,
    /// How many of its tasks have ended without a value.
    error_count: AtomicU32,
    /// The watch for tasks that are suspended as futures.
    disk: DiskWatch,
    /// Set once the workspace shows the folder as this load must see it.
    folder_version: OnceLock<VersionGuard>,
}

/// Why a thread stopped working on a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoadExit {
    /// No task was left to start.
    Exhausted,
    /// Another task needs the lane to resume.
    Yielded,
    /// The thread's task blocked, which detached the thread from the load.
    Blocked,
}

/// The instant `ms` milliseconds from now.
fn instant_after(ms: u64) -> Option<Instant> {
    Instant::now().checked_add(Duration::from_millis(ms))
}

impl Load {
    /// # Errors
    /// When the batch is not known, or the segments do not hold the range: the worker is broken.
    pub(super) fn new(
        load: executor::Load,
        worker: WorkerId,
        batches: &Batches,
    ) -> io::Result<Self> {
        let batch = batches.get(&load.batch).ok_or_else(|| {
            io::Error::other(format!(
                "invalid message from the worker: attempt {} belongs to an unknown batch; this is \
                 a bug in allhands",
                load.attempt
            ))
        })?;
        let mut segments = Vec::with_capacity(load.segments.len());
        let mut end = 0;
        let mut file_sources = HashMap::default();
        let has_outputs = batch.options.surroundings.has_outputs();
        for segment in load.segments {
            let mut segment = Segment::parse(segment.bytes).map_err(io::Error::other)?;
            let start = end;
            if has_outputs {
                let sources = take_sources(&mut segment).ok_or(io::ErrorKind::InvalidData)?;
                file_sources.extend(sources.into_iter().map(|(row, it)| (start + row, it)));
            }
            end += segment.task_count();
            segments.push((TaskRange::new(start, end), segment));
        }
        if end != load.range.len() {
            return Err(io::Error::other(format!(
                "invalid message from the worker: attempt {} has arguments for {end} tasks, which \
                 does not match its task range {}; this is a bug in allhands",
                load.attempt, load.range
            )));
        }
        Ok(Self {
            sequence: load.sequence,
            range: load.range,
            is_timed: load.records_start_times,
            chained: load.chained,
            identity: AttemptIdentity { worker, attempt: load.attempt },
            batch: Arc::clone(batch),
            segments,
            inputs: InputOutcomes::new(load.input_outcomes),
            file_sources,
            earlier_tries: load.previous_tries,
            deadlines: load
                .deadlines
                .into_iter()
                .map(|(from, ms)| (from, instant_after(ms)))
                .collect(),
            error_count: AtomicU32::new(0),
            disk: DiskWatch::start(),
            folder_version: OnceLock::new(),
        })
    }

    /// The id of the task at index `place` within the load.
    pub(super) fn task(&self, place: u32) -> TaskId {
        TaskId { batch: self.batch.id, index: self.range.start + place }
    }

    /// The id that the task at `place` had when it first ran. It differs only in a rerun.
    pub(super) fn first_run(&self, place: u32) -> TaskId {
        first_run_of(self.task(place), self.options().first_run)
    }

    /// Information about earlier tries of the task at `place`; usually `None`.
    pub(super) fn earlier_tries(&self, place: u32) -> Option<&EarlierTries> {
        let index = self.range.start + place;
        self.earlier_tries.iter().find(|earlier| earlier.index == index)
    }

    /// The deadline of the task at `place`, if it has one.
    pub(super) fn deadline(&self, place: u32) -> Option<Instant> {
        let index = self.range.start + place;
        self.deadlines.iter().rfind(|(from, _)| *from <= index)?.1
    }

    pub(super) fn functions(&self) -> &Functions {
        &self.batch.functions
    }

    /// The outcomes that were sent with the load.
    pub(super) const fn inputs(&self) -> &InputOutcomes {
        &self.inputs
    }

    pub(super) const fn identity(&self) -> AttemptIdentity {
        self.identity
    }

    pub(super) const fn attempt(&self) -> AttemptId {
        self.identity.attempt
    }

    pub(super) fn job(&self) -> JobId {
        self.batch.job
    }

    /// How long each of its tasks may run, in milliseconds.
    pub(super) fn timeout_ms(&self) -> Option<u64> {
        self.batch.timeout_ms
    }

    /// The options of its batch, which the calls of its tasks inherit.
    pub(super) fn options(&self) -> &BatchOptions {
        &self.batch.options
    }

    /// The readable description of a task that ended with `tag`: see
    /// [`Segment::failure_description`].
    fn failure_description(&self, place: u32, tag: u16) -> String {
        let error = match tag {
            FAILED | FAILED_NO_RETRY => Some(last_error::take()),
            ERROR | ERROR_NO_RETRY => None,
            _ => return String::new(),
        };
        let segment = self.segments.iter().find(|(tasks, _)| tasks.contains(place));
        let noted = last_error::take_failed_call();
        let call = segment.filter(|_| self.should_format_errors()).and_then(|(tasks, segment)| {
            noted.or_else(|| {
                self.batch.functions.format_call(segment, place - tasks.start, usize::MAX)
            })
        });
        self.error_count.fetch_add(1, Ordering::Relaxed);
        last_error::set_should_format(self.should_format_errors());
        match (call, error) {
            (Some(call), Some(error)) => format!("{call}\n{error}"),
            (Some(call), None) => call,
            (None, _) => String::new(),
        }
    }

    fn should_format_errors(&self) -> bool {
        let is_few = || self.error_count.load(Ordering::Relaxed) < ERROR_TEXTS_MAX;
        self.batch.keeps_outcomes || self.batch.records_history && is_few()
    }

    /// Sends the arguments of a starting task to the history. Returns `false` if the rate limit is
    /// reached.
    #[cold]
    fn report_task_start(
        &self,
        task: StartedTaskRef,
        segment: &Segment,
        row: u32,
        executor: &Executor,
    ) -> bool {
        let may = executor.rate_limit.take(Instant::now());
        if may
            && let Some(text) =
                self.batch.functions.format_call(segment, row, FORMATTED_ARGUMENT_BYTES_MAX)
        {
            executor.outcomes.send_message(FromExecutor::TaskStarted { task, text });
        }
        may
    }

    /// Registers the load with the collector, before its first task.
    pub(super) fn begin(&self, outcomes: &OutcomeCollector, several_lanes: bool) {
        outcomes.begin_load(self.sequence, self.range, several_lanes);
    }

    /// Takes and runs tasks in `lane`. Returns why the thread stopped, and the lane that it holds
    /// by then.
    pub(super) fn run_tasks(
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
        if let Some(workspace) = workspace::current() {
            workspace.enter_batch(self.batch.id);
        }
        executor.outcomes.restart_clock(self.sequence);
        let current = CurrentTask::enter(active, lane, executor);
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

    fn take_and_run(
        &self,
        current: &CurrentTask,
        lane: u32,
        out: &mut Vec<u8>,
        executor: &Arc<Executor>,
    ) -> LoadExit {
        let several = executor.has_several_lanes();
        let mut at = 0;
        let mut array_refs = Vec::new();
        let mut describes = self.batch.records_history;
        let workspace = workspace::current();
        let mut is_prepared = executor.is_initialized.load(Ordering::Acquire)
            && !workspace.is_some_and(Workspace::has_versions);
        loop {
            let Some(index) = executor.cell.take_next_task(self.sequence, lane, self.is_timed)
            else {
                return LoadExit::Exhausted;
            };
            // Tasks are taken in ascending order, so this only ever goes forward.
            while self.segments.get(at).is_some_and(|(tasks, _)| tasks.end <= index) {
                at += 1;
            }
            let Some((tasks, segment)) = self.segments.get(at) else {
                return LoadExit::Exhausted;
            };
            current.begin(index);
            let disk = DiskWatch::start();
            let started = several.then(Instant::now);
            let with_outputs = workspace.filter(|it| it.has_outputs());
            if let Some(workspace) = with_outputs {
                let sources = self.file_sources.get(&index).cloned().unwrap_or_default();
                workspace.begin_task(self.first_run(index), sources, &self.options().surroundings);
            }
            let unprepared = if is_prepared { None } else { self.prepare(current, executor) };
            is_prepared = unprepared.is_none();
            let unprepared =
                unprepared.or_else(|| self.inherit_files(with_outputs?, current, executor));
            let row = index - tasks.start;
            let codec = segment.codec();
            let functions = &self.batch.functions;
            let identity = self.identity;
            let mut ended = match unprepared {
                None => {
                    describes =
                        describes && self.report_task_start(current.id(), segment, row, executor);
                    match call::as_future(functions, segment, row) {
                        None => call::run(
                            functions,
                            segment,
                            row,
                            identity,
                            &self.inputs,
                            out,
                            &mut array_refs,
                        ),
                        Some(call) => {
                            match futures::begin(current, call, executor, out, &mut array_refs) {
                                Some(ended) => ended,
                                None => return LoadExit::Blocked,
                            }
                        }
                    }
                }
                Some(cause) => {
                    let failed = call::fail(identity, *cause, out, &mut array_refs);
                    call::mark_unstarted(out);
                    failed
                }
            };
            let is_due = executor.subprocesses.is_check_due();
            if let Some(workspace) = workspace {
                let (taken, limit) = executor.cell.taken_and_limit(self.sequence);
                let may_lack_space = disk.was_full() || !is_value(ended.tag);
                if is_due || may_lack_space || taken >= limit || workspace.needs_end_task() {
                    let outcome = (&mut ended, &mut *out, &mut array_refs);
                    self.end_task_in_workspace(
                        workspace,
                        current,
                        outcome,
                        disk,
                        taken >= limit,
                        executor,
                    );
                }
            }
            if is_due {
                self.exit_if_subprocess_killed(executor);
            }
            let run_us = started.map_or(0, |started| started.elapsed().as_micros() as u64);
            if current.end(executor) {
                self.report_late_outcome(current, codec, ended, out, &array_refs, executor);
                return LoadExit::Blocked;
            }
            self.spool_result(current, codec, &ended, out, &array_refs, executor);
            executor.waiters.forget(current.id());
            executor.notes.end_task(executor, current.id());
            let Completion { tag, executions } = ended;
            let description = self.failure_description(index, tag);
            let outcome =
                Outcome { tag, payload: out, array_refs: &array_refs, description: &description };
            let is_last = index + 1 == self.range.len();
            if self.chained
                && !is_last
                && !(executions.is_empty()
                    && self.inputs.pass_to_next(self.task(index), codec, outcome))
            {
                // The rest of the chain would lack its input.
                executor.cell.lower_limit(self.sequence, |next, _| next);
            }
            let urgency = self.batch.urgency(tag);
            executor.outcomes.push(
                self.sequence,
                index,
                codec,
                outcome,
                executions,
                run_us,
                urgency,
            );
            call::free_if_oversized(out);
            if executor.lanes.must_yield() {
                return LoadExit::Yielded;
            }
        }
    }

    /// Gives a task the files of the tasks before it. Returns the cause if that fails.
    #[cold]
    fn inherit_files(
        &self,
        workspace: &Workspace,
        current: &CurrentTask,
        executor: &Arc<Executor>,
    ) -> Option<Box<Cause>> {
        let sources = self.file_sources.get(&current.id().position)?;
        let unpack = || inherited::unpack(workspace, sources, &self.inputs);
        current.run_without_timeout(executor, unpack).err().map(Box::new)
    }

    /// Adds the output files of a task to its outcome, and warns the program of files that would be
    /// lost. `is_last` means that no task of this load follows.
    #[inline(never)]
    fn end_task_in_workspace(
        &self,
        workspace: &Workspace,
        current: &CurrentTask,
        (ended, out, array_refs): (&mut Completion, &mut Vec<u8>, &mut Vec<u8>),
        disk: DiskWatch,
        is_last: bool,
        executor: &Executor,
    ) {
        // A task that cannot run again keeps its own outcome.
        if self.batch.idempotent
            && let Some(cause) = call::blame_full_disk(current.id(), disk, ended.tag, out)
        {
            *ended = call::fail(self.identity, cause, out, array_refs);
        }
        let task = current.id();
        let tag = ended.tag;
        let is_native = executor.is_native;
        let has_value = is_value(tag);
        let recurs = tag == RUN_AGAIN;
        let forwards = tag == FORWARDED;
        let end = TaskEnd {
            task,
            disk,
            has_value,
            recurs,
            forwards,
            is_execution: self.batch.keeps_outcomes,
            executions: &ended.executions,
            is_last,
        };
        if workspace.needs_end_task() {
            super::tasks::stop_timeout();
        }
        let mut lookups = Vec::new();
        let mut lines = Vec::new();
        match workspace.end_task(end, &mut lookups, &mut lines) {
            Ok(Some(outputs)) => call::add_outputs(self.identity, &outputs, array_refs),
            Ok(None) => {}
            Err(cause) => *ended = call::fail(self.identity, cause, out, array_refs),
        }
        if workspace.is_spoiled() {
            super::tasks::retire();
        }
        executor.outcomes.push_lookups(task, &lookups);
        // Each warning is sent only once, so it bypasses the limit on log lines.
        for some in lines.chunks(NOTES_MAX) {
            let notes = some.iter().map(|line| (task, TaskMessage::Line(line.clone())));
            executor.outcomes.send_message(FromExecutor::Notes(notes.collect()));
        }
        if is_last {
            allhands_os::c_output::flush();
            // An interpreter flushes its own streams.
            is_native.then(crate::stdout::flush);
        }
    }

    /// Readies the workspace and the process for this load, as a part of its first task. Returns
    /// the cause if that fails.
    fn prepare(&self, current: &CurrentTask, executor: &Arc<Executor>) -> Option<Box<Cause>> {
        if let Some(workspace) = workspace::current().filter(|it| it.has_versions()) {
            match current.run_without_timeout(executor, || {
                workspace.show_folder(&self.options().surroundings)
            }) {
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
            let run = || initializer::run(initializer, self.batch.id).err();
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
    pub(super) fn exit_if_subprocess_killed(&self, executor: &Executor) {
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
        let is_plain = ended.tag == DONE && ended.executions.is_empty() && array_refs.is_empty();
        // Do not spool after the worker has died or the task was cancelled, because the result may
        // then be partial.
        if watch::is_worker_alive()
            && is_plain
            && !executor.waiters.is_cancelled(task)
            && let Some(key) = self.cache_key(task.position)
        {
            // If spooling fails, the result is still reported to the worker.
            _ = spool.lock().append(&key, codec, value);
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
        out: &mut Vec<u8>,
        array_refs: &[u8],
        executor: &Executor,
    ) {
        self.spool_result(current, codec, &ended, out, array_refs, executor);
        let task = current.id();
        let Completion { tag, executions } = ended;
        executor.waiters.forget(task);
        executor.notes.end_task(executor, task);
        let description = self.failure_description(task.position, tag);
        let outcome = Outcome { tag, payload: out, array_refs, description: &description };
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
    pub(super) fn resume(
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
        if let Some(mut ended) = future.resume(&current, &mut out, &mut array_refs) {
            if let Some(workspace) = workspace::current() {
                self.end_task_in_workspace(
                    workspace,
                    &current,
                    (&mut ended, &mut out, &mut array_refs),
                    self.disk,
                    true,
                    executor,
                );
            }
            self.exit_if_subprocess_killed(executor);
            current.end(executor);
            self.report_late_outcome(&current, codec, ended, &mut out, &array_refs, executor);
        }
        current.leave(executor);
        executor.cell.set_idle(current.lane());
        context::clear();
        current.lane()
    }
}
