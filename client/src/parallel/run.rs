//! Sends the calls of one `Parallel` to a cluster, in *parts*: one batch for each distinct policy.
//! Dropping the [`Run`] cancels its unfinished tasks.
//!
//! The caller's thread pulls the iterator and writes arguments straight into the open segment of
//! the part; nothing else is done per task, and no clock is read.

use std::ptr;
use std::sync::Arc;
use std::time::Instant;

use allhands_calls::arrays::handles;
use allhands_calls::caller_span::CallerSpan;
use allhands_calls::error::Error as ClusterError;
use allhands_calls::inbox::{ArrivedSegment, Inbox, OutcomeRules};
use allhands_calls::keep_alive::{KeepAlive, KeepAlives};
use allhands_calls::limits::check_spec;
use allhands_calls::needs::ChunkNeeds;
use allhands_calls::outbox::{Notify, Outbox};
use allhands_calls::promise::referenced::ReferencedExecution;
use allhands_calls::writer::{CALL_BYTES_MAX, STORED_WEIGHT_DIVISOR};
use allhands_common::function::FunctionName;
use allhands_common::id::WorkerId;
use allhands_common::options::BatchOptions;
use allhands_common::policy::{BatchSpec, Policy};
use allhands_common::segment::argument_tag;
use bytes::Bytes;

use super::Options;
use super::backend::Backend;
use super::cached::CachedCalls;
use super::groups::CallGroups;
use super::growth::Growth;
use super::resume::NamedRunKeys;
use crate::backend::files::Stream;
use crate::backend::link::Plan;
use crate::error::{PartialOutcomes, RunError, RunFailure, batch_end_error};
use crate::function::call::{Call, CallOptions, CallOverrides};
use crate::function::entry::Entry;
use crate::function::refusals;
use crate::function::registry::code::program_surroundings;
use crate::function::registry::function_spec;
use crate::indices::CallIndices;
use crate::payload::Codec;
use crate::prepare::{Offloader, PreparedCall};
use crate::progress::ProgressDisplay;

/// The maximum number of tasks in one part: half the range of a batch's `u32` counters. The limit
/// is small in tests, so that a test can exceed it.
pub(super) const PART_TASKS_MAX: u32 = if cfg!(test) { 20_000 } else { 1 << 31 };

/// A running `Parallel` call.
pub(crate) struct Run {
    pub(super) backend: Backend,
    pub(super) inbox: Arc<Inbox>,
    pub(super) parts: Vec<OpenBatch>,
    /// Where the most recent task without its own options went. This avoids a search for the next
    /// task.
    last_default_target: Option<AppendTarget>,
    /// Where the most recent task with its own options went, together with those options.
    last_override_target: Option<(CallOverrides, AppendTarget)>,
    /// The default settings for the tasks that are appended next.
    defaults: Arc<PartDefaults>,
    started_at: Instant,
    /// The number of tasks that were taken from the iterator.
    pub(super) appended_count: usize,
    /// The number of tasks that had finished at the last call of `poll_finished`.
    pub(super) finished_at_last_check: u64,
    /// Keeps alive the arrays and executions that unfinished tasks refer to.
    pub(super) keep_alives: KeepAlives,
    offloader: Offloader,
    /// The number of outcome segments in the inbox whose tasks have already been removed from
    /// `keep_alives`.
    released_segments: usize,
    /// Whether segments were sent since the last call of [`take_sent_flag`](Self::take_sent_flag).
    has_sent_segments: bool,
    groups: CallGroups,
    /// The number of threads that `n_jobs` requests. This many calls must be in flight regardless
    /// of their size, because they may wait for each other.
    requested_threads: usize,
    /// Tells the job's progress display how many tasks this run will have. `None` inside a task,
    /// and after all tasks are appended.
    expected_total: Option<Plan>,
    /// The number of tasks, once the source of calls has ended.
    final_total: Option<u64>,
    /// `None` if the cluster is known to be embedded, or if all tasks are appended.
    pub(super) growth: Option<Box<Growth>>,
    /// The cache keys of a named run. `None` for other runs.
    pub(super) resume_keys: Option<Box<NamedRunKeys>>,
    pub(super) cached_calls: CachedCalls,
    /// Follows the files that the source of the calls writes.
    stream: Option<Arc<Stream>>,
    /// Whether the calls have existed before the run, so that no file is written for them.
    pub(super) is_listed: bool,
    _caller_span: Option<Arc<CallerSpan>>,
}

/// The settings with which a `Parallel` run is opened.
pub(super) struct RunConfig<'a> {
    pub(super) options: &'a Options,
    /// The number of failed tasks that ends the run, or `None` for no limit.
    pub(super) failure_limit: Option<u32>,
    /// Whether a function's own `Err` counts as a failure.
    pub(super) err_is_failure: bool,
    pub(super) batch_context: BatchContext,
}

/// The default settings of a part (one batch of the run). Individual calls may override them. Calls
/// with different defaults never share a part.
#[derive(Debug, Clone)]
pub(super) struct PartDefaults {
    pub(super) call_options: CallOptions,
    /// The environment variables and files that the batch's tasks get.
    pub(super) batch_options: BatchOptions,
    name: Option<String>,
    pub(super) batch_context: BatchContext,
}

/// What all tasks of a run share: a loop's closures, or the function of a Python call.
#[derive(Debug, Clone, Default)]
pub(super) struct BatchContext {
    /// The encoded context.
    pub(super) context: Bytes,
    /// Arrays that the context refers to.
    pub(super) arrays: Vec<handles::ReferencedArray>,
    /// The display name of a loop or of a Python function. The `Entry` cannot supply it, because
    /// Python functions share one entry.
    pub(super) label: Option<String>,
    /// The context in canonical form, for cache keys. Empty unless the run is resumable.
    pub(super) canonical_context: Vec<u8>,
}

impl BatchContext {
    /// The function's display name.
    pub(super) fn label(&self, entry: &'static Entry) -> String {
        self.label.clone().unwrap_or_else(|| entry.label())
    }
}

/// One part of the call: a batch of tasks with one policy.
pub(super) struct OpenBatch {
    pub(super) outbox: Arc<Outbox>,
    options: PartOptions,
    pub(super) defaults: Arc<PartDefaults>,
    /// The part's functions, indexed by their number.
    pub(super) functions: Vec<&'static Entry>,
    pub(super) call_indices: CallIndices,
    /// Whether the batch is closed to new tasks.
    sealed: bool,
}

/// The encoded options of a part's calls, without the environment variables and files of its
/// [`PartDefaults`].
#[derive(PartialEq)]
struct PartOptions {
    policy: Policy,
    batch_options: BatchOptions,
}

/// The part that a function's tasks go to.
#[derive(Clone, Copy)]
struct AppendTarget {
    entry: &'static Entry,
    part_index: usize,
    /// The function's number in the part.
    function_number: u8,
}

/// Whether a task was added to the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AppendStatus {
    /// The task will be sent.
    Accepted,
    /// The run is over, so the task was not added.
    Stopped,
}

impl Run {
    /// Opens a run that has no tasks yet. With `holds_all_outcomes`, outcomes are buffered until
    /// the end instead of being read one by one.
    pub(super) fn open(plan: RunConfig<'_>, holds_all_outcomes: bool) -> Result<Self, RunError> {
        let RunConfig { options, failure_limit, err_is_failure, mut batch_context } = plan;
        let mut call_options = options.call_options.clone();
        let unreadable =
            |error| RunError::new(RunFailure::Cluster(error), PartialOutcomes::default());
        let resume_keys = NamedRunKeys::new(options, &batch_context.canonical_context)
            .map_err(unreadable)?
            .map(Box::new);
        // For a named run, only the program enforces the failure limit. The cluster must keep
        // running the tasks after the program has exited.
        call_options.fail_after = failure_limit.filter(|_| resume_keys.is_none());
        call_options.errors_count = Some(err_is_failure);
        let failure_limit = failure_limit.map(u64::from);

        let rules = OutcomeRules { holds_all_outcomes, failure_limit, err_is_failure };
        let inbox = Arc::new(Inbox::new(rules, options.call_number.clone().unwrap_or_default()));
        let caller_span = CallerSpan::capture();
        if let Some(span) = &caller_span {
            _ = inbox.caller_span.set(Arc::downgrade(span));
        }
        let backend = Backend::open(options, &inbox)?;
        let (groups, max_nbytes) = match backend.is_inside_task() {
            false => (CallGroups::DISABLED, options.max_nbytes),
            true => (CallGroups::new(options, holds_all_outcomes), None),
        };
        let is_remote = backend.link().is_some_and(|link| !link.is_embedded());
        if is_remote {
            inbox.lock_state().slots_to_fill = backend.slots();
        }
        let growth = (is_remote || backend.is_inside_task())
            .then(|| Box::new(Growth::new(call_options.policy())));
        let mut cached_calls = CachedCalls::new(options);
        let mut batch_options = options
            .batch_options(backend.cluster(), &mut batch_context.arrays)
            .map_err(unreadable)?;
        batch_options.surroundings.inputs_digest =
            cached_calls.digest_for_tasks().map_err(unreadable)?;
        if let Some(keys) = &resume_keys {
            keys.files.add_to(&mut batch_options.inputs);
        }
        batch_options.inherit(&program_surroundings(is_remote).into());
        let name = options.name.clone();
        let defaults = Arc::new(PartDefaults { call_options, batch_options, name, batch_context });
        let mut expected_total = backend.cluster().map(|cluster| cluster.link().plan());
        if let Some(planned) = &mut expected_total {
            planned.set(None);
        }
        Ok(Self {
            backend,
            inbox,
            parts: Vec::new(),
            last_default_target: None,
            last_override_target: None,
            defaults,
            started_at: Instant::now(),
            appended_count: 0,
            finished_at_last_check: 0,
            keep_alives: KeepAlives::default(),
            offloader: Offloader::new(max_nbytes),
            released_segments: 0,
            has_sent_segments: false,
            groups,
            requested_threads: options.requested_threads(),
            expected_total,
            final_total: None,
            growth,
            resume_keys,
            cached_calls,
            stream: None,
            is_listed: false,
            _caller_span: caller_span,
        })
    }

    /// Records that the run has failed. If it is a named run, this process may resume it later.
    pub(super) fn mark_failed(&self) {
        if let Some(keys) = &self.resume_keys {
            keys.release();
        }
    }

    /// Reports the run's total number of tasks, for the job's progress display.
    pub(super) fn set_total(&mut self, total: Option<u64>) {
        if let Some(planned) = &mut self.expected_total {
            planned.set(total);
        }
    }

    /// Sets the total to the number of tasks so far, since no more will follow.
    fn finalize_total(&mut self) {
        self.set_total(Some(self.appended_count as u64));
        self.expected_total = None;
        if let Some(keys) = &mut self.resume_keys {
            keys.report_reuse(self.backend.cluster());
        }
    }

    /// The deadline that the user gave, in milliseconds.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.defaults.call_options.deadline_ms
    }

    /// The default settings for the tasks that are appended next.
    pub(super) const fn defaults(&self) -> &Arc<PartDefaults> {
        &self.defaults
    }

    /// Sets the default settings for all tasks that are appended from now on.
    #[inline]
    pub(super) fn set_defaults(&mut self, defaults: &Arc<PartDefaults>) {
        if !Arc::ptr_eq(&self.defaults, defaults) {
            self.defaults = Arc::clone(defaults);
            self.last_default_target = None;
            self.last_override_target = None;
        }
    }

    /// The number of slots in the cluster.
    pub(super) fn slots(&self) -> u32 {
        self.backend.slots()
    }

    /// The display name of a worker.
    pub(super) fn worker_name(&self, worker: Option<WorkerId>) -> Option<String> {
        self.backend.worker_name(worker)
    }

    /// Adds a task to the run. `last` says that no other task follows.
    #[inline]
    pub(super) fn append(
        &mut self,
        call: &mut Call,
        last: bool,
    ) -> Result<AppendStatus, RunFailure> {
        self.finalize_cache_key(call, self.appended_count)?;
        self.append_keyed(call, last)
    }

    /// Computes the final cache key of the call with this `index`, if the call needs one. Call this
    /// only once for each call.
    #[inline]
    pub(super) fn finalize_cache_key(
        &mut self,
        call: &mut Call,
        index: usize,
    ) -> Result<(), RunFailure> {
        if call.arguments.has_cache_key() {
            self.cached_calls.prepare_call(call, index, &self.inbox)?;
            if let Some(cluster) = self.backend.cluster() {
                call.tell_of_other_code(cluster)?;
            }
        }
        if let Some(keys) = &mut self.resume_keys {
            keys.assign_key(call, &self.defaults.batch_context.label, index)?;
            if index == 0
                && let Some(cluster) = self.backend.cluster()
            {
                cluster.link().warn_if_cache_unusable();
            }
        }
        Ok(())
    }

    /// Like [`append`](Self::append), for a call that has already passed through
    /// [`finalize_cache_key`](Self::finalize_cache_key).
    #[inline]
    pub(super) fn append_keyed(
        &mut self,
        call: &mut Call,
        last: bool,
    ) -> Result<AppendStatus, RunFailure> {
        let target = match self.last_default_target {
            Some(target) if ptr::eq(target.entry, call.entry) && call.overrides().is_none() => {
                target
            }
            _ => self.find_target(call)?,
        };
        if let Some(source) = call.take_error() {
            return Err(RunFailure::Argument { index: self.appended_count, source });
        }
        let bytes = call.arguments.total_bytes();
        if bytes > self.offloader.threshold().min(CALL_BYTES_MAX)
            || !call.arrays().is_empty()
            || !call.dependencies().is_empty()
        {
            return self.append_with_references(call, target, last);
        }
        let tag = argument_tag(target.function_number, 0);
        Ok(self.push_to_outbox(
            call.codec(),
            target,
            tag,
            (bytes, 0),
            (call.arguments.iter(), &[]),
            last,
        ))
    }

    /// A fast path that adds a task whose only argument is the encoded `string`, without building a
    /// [`Call`]. Returns `None` if a `Call` is needed: the argument is large, the run is resumable,
    /// or the function differs from the previous task's.
    #[inline]
    pub(super) fn try_append_encoded(
        &mut self,
        entry: &Entry,
        string: &[u8],
    ) -> Option<AppendStatus> {
        let target = self.last_default_target.filter(|target| ptr::eq(target.entry, entry))?;
        let is_small = string.len() <= self.offloader.threshold().min(CALL_BYTES_MAX);
        let tag = argument_tag(target.function_number, 0);
        let strings = ([string].into_iter(), &[][..]);
        (is_small && self.resume_keys.is_none()).then(|| {
            self.push_to_outbox(Codec::Bincode, target, tag, (string.len(), 0), strings, false)
        })
    }

    /// Adds a task that has large arguments, or refers to arrays or executions.
    #[cold]
    fn append_with_references(
        &mut self,
        call: &Call,
        target: AppendTarget,
        last: bool,
    ) -> Result<AppendStatus, RunFailure> {
        let cluster = self.backend.cluster();
        let index = Some(self.appended_count);
        // Consecutive calls often use slices of the same array. `keep_alives` shows which arrays
        // are already available to workers, so each is offered only once.
        let mut prepared =
            PreparedCall::new(call, cluster, &mut self.offloader, &self.keep_alives, index)?;
        let mut held = std::mem::take(&mut prepared.keep_alives);
        held.extend(
            call.dependencies().iter().map(|named| Arc::clone(&named.promise) as KeepAlive),
        );
        if let Some(maps) = prepared.chunk_needs.take() {
            self.parts[target.part_index].outbox.set_next_needs(maps, held.clone());
        }
        if !held.is_empty() {
            self.keep_alives.keep(self.appended_count, held);
        }
        let tag = argument_tag(target.function_number, prepared.stand_in_mask());
        let bytes = (
            prepared.encoded_bytes,
            prepared.weighted_stored_bytes() + call.stored_array_bytes() / STORED_WEIGHT_DIVISOR,
        );
        Ok(self.push_to_outbox(
            call.codec(),
            target,
            tag,
            bytes,
            (prepared.row_strings(), call.dependencies()),
            last,
        ))
    }

    #[inline]
    fn push_to_outbox<'a>(
        &mut self,
        codec: Codec,
        target: AppendTarget,
        tag: u16,
        bytes: (usize, usize),
        strings: (impl ExactSizeIterator<Item = &'a [u8]>, &[ReferencedExecution]),
        last: bool,
    ) -> AppendStatus {
        let part = &mut self.parts[target.part_index];
        match part.outbox.push(codec.byte(), tag, bytes, strings, last) {
            Notify::Stopped => return AppendStatus::Stopped,
            Notify::NotNeeded => {}
            Notify::Needed => {
                self.backend.notify(Notify::Needed, &part.outbox);
                self.has_sent_segments = true;
            }
        }
        part.call_indices.push(self.appended_count);
        if part.call_indices.task_count() == PART_TASKS_MAX {
            self.last_default_target = None;
            self.last_override_target = None;
        }
        if let (Some(stream), [only]) = (&self.stream, &self.parts[..]) {
            stream.set_task_count(only.call_indices.task_count());
        }

        self.appended_count += 1;
        if self.appended_count == self.groups.current_end {
            self.end_group();
        }
        AppendStatus::Accepted
    }

    /// Ends the current group, and sends the open segments of all parts.
    #[cold]
    fn end_group(&mut self) {
        self.groups.start_next();
        self.send_open_segments();
        self.has_sent_segments = true;
    }

    /// Sends the partly filled segments of all parts. Unlike `flush`, this also does so inside a
    /// task.
    pub(super) fn send_open_segments(&self) {
        for part in &self.parts {
            self.backend.notify(part.outbox.flush(), &part.outbox);
        }
    }

    /// Finds or creates the part and the function number for a task whose function or options
    /// differ from the previous task's.
    #[cold]
    fn find_target(&mut self, call: &Call) -> Result<AppendTarget, RunFailure> {
        if let Some((last_overrides, target)) = &self.last_override_target
            && ptr::eq(target.entry, call.entry)
            && call.overrides() == Some(last_overrides)
        {
            return Ok(*target);
        }

        let index = self.appended_count;
        let name = call.function_name().map_err(|source| RunFailure::Function { index, source })?;
        check_in_parallel(call)?;
        let initializer = self.defaults.batch_options.surroundings.initializer.as_ref();
        refusals::check_before_call(call.entry, initializer.map(|it| it.function))
            .map_err(RunFailure::Refused)?;

        let mut call_options = call.effective_options(&self.defaults.call_options);
        call_options.validate().map_err(RunFailure::InvalidOption)?;
        // Ignore `memo` and `defer` from `#[task]`. They apply only to calls that are submitted one
        // by one.
        call_options.equal_calls = None;

        // In encoded form an explicit default equals an unset option, so such calls share a part.
        let (policy, batch_options) =
            call.encode_options(call_options.clone(), BatchOptions::default());
        let options = PartOptions { policy, batch_options };

        let target = match self.join_part(call.entry, name, &options) {
            Some(target) => target,
            None => {
                let spec = self.part_spec(call, name, call_options)?;
                self.open_part(call.entry, spec, options)?
            }
        };
        self.cache_target(call, target);
        Ok(target)
    }

    /// Finds an open part with these options, and adds the function to it if it is new there.
    fn join_part(
        &mut self,
        entry: &'static Entry,
        name: FunctionName,
        options: &PartOptions,
    ) -> Option<AppendTarget> {
        for (part_index, part) in self.parts.iter_mut().enumerate() {
            let is_alike = Arc::ptr_eq(&part.defaults, &self.defaults) && part.options == *options;
            if !is_alike || part.sealed || part.call_indices.task_count() == PART_TASKS_MAX {
                continue;
            }

            let number = match part.functions.iter().position(|other| ptr::eq(*other, entry)) {
                Some(number) => u8::try_from(number).ok(),
                None => {
                    let label = self.defaults.batch_context.label(entry);
                    let function = function_spec(entry, name, label);
                    part.outbox.add_function(function).inspect(|_| part.functions.push(entry))
                }
            };

            // A part that has no room for another function is passed over.
            if let Some(function_number) = number {
                return Some(AppendTarget { entry, part_index, function_number });
            }
        }
        None
    }

    /// Describes the batch of a new part, whose first task is `call`.
    fn part_spec(
        &mut self,
        call: &Call,
        name: FunctionName,
        mut call_options: CallOptions,
    ) -> Result<BatchSpec, RunFailure> {
        // The deadline applies to the whole run. With the full time, a later part would outlive it.
        if !self.parts.is_empty()
            && let Some(deadline_ms) = &mut call_options.deadline_ms
        {
            let passed_ms = self.started_at.elapsed().as_millis();
            *deadline_ms = deadline_ms.saturating_sub(u64::try_from(passed_ms).unwrap_or(u64::MAX));
        }

        let (policy, options) =
            call.encode_options(call_options, self.defaults.batch_options.clone());
        if options.inputs.are_uncheckable && self.resume_keys.is_some() && !policy.idempotent {
            return Err(RunFailure::InvalidOption(
                "a named run that is not idempotent could repeat its calls while a coordinator has \
                 allhands 0.1.5: upgrade all coordinators first",
            ));
        }
        if let Some(growth) = &mut self.growth {
            growth.note_policy(&policy);
        }

        let label = self.defaults.batch_context.label(call.entry);
        let spec = BatchSpec {
            name: self.defaults.name.clone().unwrap_or_else(|| label.clone()),
            functions: vec![function_spec(call.entry, name, label)],
            policy,
            options,
        };

        // The cluster would refuse such a batch too, but only after its tasks have been sent.
        match check_spec(&spec).err().and_then(|end| batch_end_error(&end)) {
            Some(refusal) => Err(RunFailure::Cluster(refusal)),
            None => Ok(spec),
        }
    }

    /// Adds a part whose only function so far is `entry`.
    fn open_part(
        &mut self,
        entry: &'static Entry,
        mut spec: BatchSpec,
        options: PartOptions,
    ) -> Result<AppendTarget, RunFailure> {
        let part_index = self.parts.len();
        if part_index == 0 && !self.is_listed {
            self.stream = Stream::open(&spec.options);
        }
        self.stream.iter().for_each(|stream| stream.set_task_count(0));
        spec.options.stream = self.stream.as_ref().map(|stream| stream.number);

        let number = u32::try_from(part_index).unwrap_or(u32::MAX);
        self.inbox.lock_state().part_count = number + 1;

        let context = self.defaults.batch_context.context.clone();
        let outbox = Outbox::new(spec, context, Arc::clone(&self.inbox), number);
        self.share_context_arrays(&outbox)?;

        self.parts.push(OpenBatch {
            outbox: Arc::new(outbox),
            options,
            defaults: Arc::clone(&self.defaults),
            functions: vec![entry],
            call_indices: CallIndices::default(),
            sealed: false,
        });
        Ok(AppendTarget { entry, part_index, function_number: 0 })
    }

    /// Lets the tasks of `outbox` find the arrays of the context. No task's arguments name them, so
    /// nothing else would bring them to the workers.
    fn share_context_arrays(&self, outbox: &Outbox) -> Result<(), RunFailure> {
        let arrays = &self.defaults.batch_context.arrays;

        // Inside a task there is no session: the worker has the arrays.
        if let Some(link) = self.backend.link() {
            for array in arrays {
                link.share_array(&array.mapping).map_err(cluster_reason)?;
            }

            // The tasks of an embedded cluster map this process's own files, and fetch nothing.
            if link.is_embedded() {
                return Ok(());
            }
            link.persist_blobs(arrays, (&[], &[])).map_err(cluster_reason)?;
        }

        let keep_alives =
            arrays.iter().map(|array| Arc::clone(&array.mapping) as KeepAlive).collect();
        outbox.set_common_needs(ChunkNeeds::from_arguments(arrays, []), keep_alives);
        Ok(())
    }

    fn cache_target(&mut self, call: &Call, target: AppendTarget) {
        // Remember the two cases separately, so that a task without its own options never reuses
        // the target of a task with them.
        match call.overrides() {
            None => self.last_default_target = Some(target),
            Some(patch) => self.last_override_target = Some((patch.clone(), target)),
        }
    }

    /// Sends the open segments before the caller waits. Does nothing in a task, where only whole
    /// groups are sent.
    pub(super) fn flush(&self) {
        if self.groups.current_size == 0 {
            self.send_open_segments();
        }
    }

    /// Declares that no more tasks will be appended.
    pub(super) fn seal(&mut self) {
        if !self.is_over() {
            self.final_total = Some(self.appended_count as u64);
        }
        if let Some(stream) = &self.stream {
            stream.end();
        }
        self.growth = None;
        self.finalize_total();
        self.inbox.lock_state().sealed = true;
        self.seal_parts(|_| true);
    }

    fn seal_parts(&mut self, which: impl Fn(&OpenBatch) -> bool) {
        for part in self.parts.iter_mut().filter(|part| !part.sealed && which(part)) {
            part.sealed = true;
            self.backend.notify(part.outbox.seal(), &part.outbox);
        }
    }

    /// Cancels the unfinished tasks from `index` on. The others go on.
    pub(super) fn cancel_from(&self, index: usize) {
        for part in &self.parts {
            let first = part.call_indices.tasks_before(index);
            self.backend.notify(part.outbox.cancel_from(first), &part.outbox);
        }
    }

    /// Tells the cluster that outcome segments of a part were consumed, so that it can send more.
    pub(super) fn acknowledge(&self, part: usize, segments: u32, bytes: usize) {
        let outbox = &self.parts[part].outbox;
        self.backend.notify(outbox.record_consumed(segments, bytes), outbox);
    }

    /// Whether the call has ended, or was stopped by failures.
    pub(crate) fn is_over(&self) -> bool {
        let inbox_state = self.inbox.lock_state();
        inbox_state.is_over() || inbox_state.has_reached_failure_limit(self.inbox.rules())
    }

    /// The minimum number of tasks that must be in flight before the caller may block. With a fixed
    /// `batch_size`, each part needs one full range, because the cluster does not start a partial
    /// range, and blocking would deadlock. Inside a task, at least one group of calls is needed.
    pub(super) fn min_in_flight(&self) -> usize {
        let size = self.defaults.call_options.batch_size.map_or(0, |size| size as usize);
        size.saturating_mul(self.parts.len().max(1))
            .max(self.groups.current_size + self.requested_threads)
    }

    /// Prevents a deadlock before the caller blocks. With several parts and a fixed `batch_size`, a
    /// part may end in a partial range, which the cluster does not start. If only such ranges
    /// remain, seals their parts so that they run. Otherwise returns the number of finished tasks
    /// at which to call this method again. Inside a task this is unnecessary, because whole groups
    /// are sent.
    pub(super) fn seal_stalled_parts(&mut self) -> Option<u64> {
        let size = self.defaults.call_options.batch_size?;
        if self.parts.len() < 2 || self.groups.current_size > 0 {
            return None;
        }
        let tail =
            |part: &OpenBatch| if part.sealed { 0 } else { part.call_indices.task_count() % size };
        let tails: u64 = self.parts.iter().map(|part| u64::from(tail(part))).sum();
        let others_end = (self.appended_count as u64).saturating_sub(tails);
        if tails == 0 || self.inbox.lock_state().finished_tasks < others_end {
            return (tails > 0).then_some(others_end);
        }
        self.seal_parts(|part| tail(part) > 0);
        self.last_default_target = None;
        self.last_override_target = None;
        None
    }

    /// Updates the count of ended tasks, and releases their data. Returns whether the call is over.
    pub(super) fn poll_finished(&mut self) -> bool {
        self.finished_at_last_check = self.inbox.lock_state().finished_tasks;
        self.release_finished_tasks();
        self.is_over()
    }

    /// Releases the arguments' arrays and executions for finished tasks whose outcomes are still
    /// buffered in the inbox.
    fn release_finished_tasks(&mut self) {
        if self.keep_alives.is_empty() && !self.cached_calls.has_stale_checks() {
            return;
        }
        let inbox_state = self.inbox.lock_state();
        let arrived = inbox_state.unread_segments.iter().skip(self.released_segments);
        let arrived: Vec<_> = arrived.map(|it| (it.part, it.range, it.outcomes.clone())).collect();
        drop(inbox_state);
        self.released_segments += arrived.len();
        for (part, range, outcomes) in arrived {
            self.recompute_stale(part, range, &outcomes);
            let indices = &self.parts[part as usize].call_indices;
            for (_, index) in
                indices.spans_in(range.start..range.end).iter().flat_map(|run| run.indexed_rows())
            {
                self.keep_alives.release(index);
            }
        }
    }

    /// Updates the progress display, if there is one.
    pub(crate) fn show_progress(&self, display: &mut Option<ProgressDisplay>) {
        if let Some(display) = display {
            let (finished, failures) = self.progress_counts();
            display.learn_total(self.final_total);
            display.show(finished, failures);
        }
    }

    /// Shows the final progress.
    pub(crate) fn finish_progress(&self, display: Option<ProgressDisplay>) {
        if let Some(mut display) = display {
            let (finished, failures) = self.progress_counts();
            display.learn_total(self.final_total);
            display.finish(finished, failures);
        }
    }

    fn progress_counts(&self) -> (u64, u64) {
        let inbox_state = self.inbox.lock_state();
        (inbox_state.finished_tasks, inbox_state.failures)
    }

    /// Returns whether segments were sent since this method was last called. If so, the caller
    /// should check how much is in flight.
    #[inline]
    pub(super) const fn take_sent_flag(&mut self) -> bool {
        std::mem::replace(&mut self.has_sent_segments, false)
    }

    /// Collects the outcomes that have arrived, so that a `RunError` can offer them as partial
    /// results.
    pub(super) fn partial_results(
        &self,
        arrived: impl IntoIterator<Item = ArrivedSegment>,
    ) -> PartialOutcomes {
        let segment = |arrived: ArrivedSegment| {
            let indices = &self.parts[arrived.part as usize].call_indices;
            (indices.spans_in(arrived.range.start..arrived.range.end), arrived.outcomes)
        };
        PartialOutcomes {
            task_count: self.appended_count,
            segments: arrived.into_iter().map(segment).collect(),
            ..Default::default()
        }
    }
}

impl Drop for Run {
    /// Cancels the unfinished parts. Outcomes that were not taken count as consumed.
    fn drop(&mut self) {
        self.finalize_total();
        let inbox_state = self.inbox.lock_state();
        let hold = self.inbox.rules().holds_all_outcomes;
        let over = |outbox: &Outbox| {
            let ended =
                || inbox_state.ended_parts.iter().any(|(ended, _)| *ended == outbox.part_index);
            (hold || outbox.shares_batch()) && ended()
        };
        let left: Vec<&OpenBatch> = self.parts.iter().filter(|part| !over(&part.outbox)).collect();
        drop(inbox_state);
        for part in left {
            let notify = part.outbox.cancel("the caller no longer needs the result");
            self.backend.notify(notify, &part.outbox);
        }
    }
}

/// Rejects options of a call that are invalid, or not allowed in a `Parallel`.
pub(super) fn check_in_parallel(call: &Call) -> Result<(), RunFailure> {
    call.check_options().map_err(RunFailure::InvalidOption)?;
    if call.overrides().is_some_and(|patch| patch.options.equal_calls.is_some()) {
        return Err(RunFailure::InvalidOption(
            "`memo` and `defer` cannot be used in a `Parallel`, which never skips duplicate \
             calls: remove the option, or submit the calls one by one, as in \
             `f::delayed(x).memo().submit()`",
        ));
    }
    Ok(())
}

fn cluster_reason(error: ClusterError) -> RunFailure {
    RunFailure::Cluster(error.into())
}
