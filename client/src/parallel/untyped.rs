//! A `Parallel` run that works on encoded calls and results. The caller opens the run, appends
//! calls while there is room, and reads outcomes. Dropping the run cancels its unfinished calls.
//!
//! The iterators and streams of `Parallel` are built on this, and so is the Python extension.
//! Nothing here is generic over the user's types.

use std::ops::Range;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use allhands_calls::arrays::handles;
use allhands_calls::inbox::{ArrivedSegment, WaitCondition};
use allhands_calls::outbox::CONTEXT_BYTES_MAX;
use allhands_common::caching::CacheKey;
use allhands_common::options::BatchOptions;
use serde::Serialize;

use super::batch_context::store_context;
use super::gather::IN_FLIGHT_BYTES_MAX;
use super::run::{AppendStatus, BatchContext, PartDefaults, Run, RunConfig};
use super::stream::OutcomeStream;
use super::window::ReadAheadWindow;
use super::{Options, run_error};
use crate::error::{RunError, RunFailure, TaskError};
use crate::function::call::Call;
use crate::function::entry::Entry;
use crate::payload::{Codec, encode};
use crate::shared::SharedMut;

pub use super::window::ReadAhead;

/// A run of encoded calls on a cluster, with a bounded number of calls in flight.
pub struct UntypedRun {
    pub(super) outcomes: OutcomeStream,
    window: ReadAheadWindow,
    /// The defaults of all parts, from the run's options.
    base_defaults: Arc<PartDefaults>,
    is_sealed: bool,
    has_had_spare_slots: bool,
    /// Counts the calls that were appended after the run had stopped. `end` is their number, and
    /// `start` is how many of their errors were read.
    refused_calls: Range<usize>,
}

/// A function, together with the context and settings that all its calls share. The calls of one
/// part form one batch.
#[derive(Debug, Clone)]
pub struct Part {
    entry: &'static Entry,
    defaults: Arc<PartDefaults>,
}

/// The encoded arguments of a call of a [`Part`].
#[derive(Debug)]
pub struct UntypedCall {
    call: Call,
    part: Part,
    other_digests: Vec<OtherDigest>,
}

/// The digest that a call of a named run has had with other code, or in an earlier release.
#[derive(Debug)]
pub struct OtherDigest {
    pub digest: [u8; 32],
    /// `None` lets the call use a result with this digest. Otherwise this is the notice that says
    /// why it does not, which may be empty.
    pub passed_over: Option<String>,
}

/// A callback that returns a copy-on-write memory map of the current value, or `None` if the value
/// is not in a file.
pub type MapValue<'a> = &'a dyn Fn() -> Option<SharedMut<[u8]>>;

impl UntypedRun {
    /// Opens a run whose outcomes are read in order of arrival. A failure does not cancel the other
    /// calls: the reader decides when to stop.
    pub(crate) fn open(options: &Options, ahead: ReadAhead) -> Result<Self, RunError> {
        options.validate(None).map_err(run_error)?;
        let batch_context = BatchContext::default();
        Self::from_config(
            RunConfig { options, failure_limit: None, err_is_failure: false, batch_context },
            ahead,
            false,
        )
    }

    pub(super) fn from_config(
        plan: RunConfig<'_>,
        ahead: ReadAhead,
        ordered: bool,
    ) -> Result<Self, RunError> {
        let window = ReadAheadWindow::new(ahead, &plan.options.call_options.policy());
        let mut run = Run::open(RunConfig { failure_limit: None, ..plan }, false)?;
        let base_defaults = Arc::clone(run.defaults());
        // In a task, nothing but the spare slots depends on the cluster's growth.
        run.growth.take_if(|_| run.backend.is_inside_task() && !ahead.fills_spare_slots);
        Ok(Self {
            outcomes: OutcomeStream::new(run, ordered),
            window,
            base_defaults,
            is_sealed: false,
            has_had_spare_slots: false,
            refused_calls: 0..0,
        })
    }

    /// Creates a part whose tasks run `entry`. The tasks are displayed as `label`, and get
    /// `context` and the additional `options`.
    pub(crate) fn new_part(
        &self,
        entry: &'static Entry,
        label: String,
        mut options: BatchOptions,
        context: &impl Serialize,
    ) -> Result<Part, RunError> {
        let mut bytes = vec![Codec::Bincode.byte()];
        let written = handles::recording(|| encode(Codec::Bincode, context, &mut bytes));
        let context = match written {
            Err(source) => Err(run_error(RunFailure::Context { source })),
            Ok(()) if bytes.len() <= CONTEXT_BYTES_MAX => Ok(bytes.into()),
            Ok(()) => {
                store_context(&bytes, self.outcomes.run.backend.cluster()).map_err(Into::into)
            }
        };
        let arrays = handles::take();
        let context = context?;
        let shared =
            BatchContext { context, arrays, label: Some(label), canonical_context: Vec::new() };
        let mut defaults = PartDefaults::clone(&self.base_defaults);
        options.inherit(&defaults.batch_options);
        defaults.batch_options = options;
        let link = self.outcomes.run.backend.link();
        let persisted =
            link.map(|link| link.prepare_trees(&mut defaults.batch_options.surroundings.trees));
        persisted.transpose().map_err(|error| run_error(RunFailure::Cluster(error.into())))?;
        defaults.batch_context = shared;
        Ok(Part { entry, defaults: Arc::new(defaults) })
    }

    /// Cancels the remaining calls because the run has failed. If the run is resumable, this
    /// process may resume it later.
    pub fn fail(self) {
        self.outcomes.run.mark_failed();
    }

    /// Reports the total number of calls, for the job's progress display.
    pub fn set_total(&mut self, total: Option<u64>) {
        self.outcomes.run.set_total(total);
    }

    /// Says how many calls the source is sure to yield. Call this before the first append.
    pub(super) fn expect_at_least(&mut self, calls: usize) {
        // Only a cluster that may grow has a latency to hide.
        if self.outcomes.run.growth.is_none() {
            self.window.start_with_at_most(calls);
        }
    }

    /// Says that the calls come from a list, so that no file is written for them. Call this before
    /// the first append.
    pub const fn set_listed(&mut self) {
        self.outcomes.run.is_listed = true;
    }

    /// Recomputes how many calls may be in flight. Call this before a series of appends.
    pub fn update_window(&mut self) {
        if self.outcomes.run.inbox.lock_state().is_over() {
            self.seal();
        }
        self.outcomes.run.cancel_if_abandoned();
        let spare_slots = self.outcomes.run.follow_growth();
        self.has_had_spare_slots |= spare_slots > 0;
        self.window.update(&self.outcomes, spare_slots);
    }

    /// Reports how many results the reader holds back until an earlier one arrives.
    pub const fn set_held_results(&mut self, count: usize) {
        self.window.held_results = count;
    }

    /// Shortens the `timeout` of a wait to when there may be room for more calls, even if no
    /// outcome arrives.
    pub fn until_growth_check(&self, timeout: Option<Duration>) -> Option<Duration> {
        self.outcomes.run.until_growth_check(timeout)
    }

    /// Whether another call may be sent without exceeding the limits on calls and bytes in flight.
    #[inline]
    pub fn has_room(&self) -> bool {
        !self.is_sealed && self.window.has_room(&self.outcomes)
    }

    /// How many more calls may be in flight, ignoring their size.
    pub fn room(&self) -> usize {
        self.window.limit().saturating_sub(self.window.in_flight(&self.outcomes))
    }

    /// How many more calls the present slots need. Further calls are for workers that may yet join.
    /// `None` if no such calls are sent.
    pub fn room_before_spare(&self) -> Option<usize> {
        let spare = self.window.spare_tasks;
        (spare > 0).then(|| self.room().saturating_sub(spare))
    }

    /// Cancels the calls that were sent only for workers that may yet join. Returns the index of
    /// the first, if there are any.
    pub fn cancel_spare_calls(&mut self) -> Option<usize> {
        self.update_window();
        let run = &self.outcomes.run;
        let finished = run.inbox.lock_state().finished_tasks as usize;
        let first = finished.saturating_add(self.window.max_tasks.max(run.min_in_flight()));
        (self.has_had_spare_slots && first < run.appended_count).then(|| {
            run.cancel_from(first);
            first
        })
    }

    /// Whether the limit on calls in flight was raised because the calls finish quickly.
    pub const fn has_grown(&self) -> bool {
        self.window.has_grown
    }

    /// How many calls were appended.
    pub const fn appended(&self) -> usize {
        self.outcomes.run.appended_count + self.refused_calls.end
    }

    /// How many appended calls have an outcome that was not read yet.
    pub const fn unread(&self) -> usize {
        self.appended() - self.outcomes.taken_count - self.refused_calls.start
    }

    /// Sends a call. If the run has stopped, the call's outcome says why.
    ///
    /// # Errors
    /// The call cannot be sent.
    #[inline]
    pub fn append(&mut self, mut call: UntypedCall) -> Result<(), RunError> {
        self.outcomes.run.set_defaults(&call.part.defaults);
        if self.is_sealed
            || self.append_without_lookup(&mut call).map_err(run_error)? == AppendStatus::Stopped
        {
            self.refused_calls.end += 1;
        }
        Ok(())
    }

    /// Sends a call of `part` whose only argument is the encoded `string`. This is faster than
    /// [`Part::call`] followed by [`Self::append`].
    ///
    /// # Errors
    /// As [`Self::append`].
    pub fn append_string(&mut self, part: &Part, string: &[u8]) -> Result<(), RunError> {
        let run = &mut self.outcomes.run;
        run.set_defaults(&part.defaults);
        if !self.is_sealed
            && run.try_append_encoded(part.entry, string) == Some(AppendStatus::Accepted)
        {
            self.after_append(AppendStatus::Accepted);
            return Ok(());
        }
        self.append(part.call(&[string]))
    }

    /// The error of a call that comes after the run has ended.
    pub fn refusal(&self) -> TaskError {
        self.outcomes.run.unsent_error(self.appended())
    }

    #[inline]
    pub(super) fn append_call(
        &mut self,
        call: &mut Call,
        last: bool,
    ) -> Result<AppendStatus, RunFailure> {
        self.outcomes.run.append(call, last).inspect(|added| self.after_append(*added))
    }

    #[inline]
    fn append_without_lookup(
        &mut self,
        call: &mut UntypedCall,
    ) -> Result<AppendStatus, RunFailure> {
        let added = self.outcomes.run.append_without_lookup(&mut call.call, &call.other_digests);
        added.inspect(|added| self.after_append(*added))
    }

    /// Like [`Run::append_after_lookup`]. Stops when the limit on calls in flight is reached, or an
    /// outcome arrives.
    pub(super) fn append_after_lookup(
        &mut self,
        first: Call,
        more: &mut dyn FnMut() -> Option<Call>,
    ) -> Result<usize, RunFailure> {
        let room = self.room();
        let unsent =
            self.outcomes.run.append_after_lookup(first, room, WaitCondition::Outcome, more)?;
        self.after_append(if unsent > 0 { AppendStatus::Stopped } else { AppendStatus::Accepted });
        Ok(unsent)
    }

    /// Checks the byte limit after a call was appended, and seals the run if it has stopped.
    #[inline]
    fn after_append(&mut self, added: AppendStatus) {
        let run = &mut self.outcomes.run;
        if run.take_sent_flag() {
            self.window.is_at_byte_limit |=
                run.inbox.lock_state().pending_bytes() >= IN_FLIGHT_BYTES_MAX;
        }
        if added == AppendStatus::Stopped {
            self.seal();
        }
    }

    /// Sends the appended calls now, instead of with the next ones.
    pub fn flush(&self) {
        self.outcomes.run.flush();
    }

    /// Declares that no more calls will be appended.
    pub fn seal(&mut self) {
        self.is_sealed = true;
        self.outcomes.run.seal();
    }

    /// Passes the next available value to `take`. Returns the task's index, with an error if the
    /// task failed. Returns `None` if no outcome is ready.
    #[inline]
    pub fn read(
        &mut self,
        mut take: impl FnMut(&[u8], MapValue<'_>),
    ) -> Option<(usize, Result<(), TaskError>)> {
        let sent =
            self.outcomes.next_with(&mut |run: &Run, arrived: &ArrivedSegment, row, index| {
                run.read_value(arrived, row, index, &mut |_, bytes| {
                    let shape = || vec![bytes.len()];
                    take(bytes, &|| {
                        Some(SharedMut::from_map(run.map_blob_value(arrived, row)?, shape()))
                    });
                    Ok(())
                })
            });
        sent.or_else(|| self.next_refused_error())
    }

    #[cold]
    fn next_refused_error(&mut self) -> Option<(usize, Result<(), TaskError>)> {
        let run = &self.outcomes.run;
        let index =
            run.appended_count + self.outcomes.is_done().then(|| self.refused_calls.next())??;
        Some((index, Err(run.unsent_error(index))))
    }

    /// Whether the run has ended, and all outcomes were read.
    pub fn is_done(&self) -> bool {
        self.outcomes.is_done() && self.refused_calls.is_empty()
    }

    /// Waits until an outcome can be read, or `timeout` has passed. May return early. Returns
    /// whether an outcome can be read.
    pub fn wait(&mut self, timeout: Option<Duration>) -> bool {
        self.prepare_wait();
        let run = &self.outcomes.run;
        run.wait(WaitCondition::Outcome, timeout)
            .can_stop_waiting(WaitCondition::Outcome, run.inbox.rules())
    }

    /// Registers `waker` to be woken when an outcome can be read. Returns `false` if an outcome is
    /// already available.
    pub fn wake_at_outcome(&mut self, waker: &Waker) -> bool {
        self.prepare_wait();
        self.outcomes.run.wake_when(WaitCondition::Outcome, waker)
    }

    fn prepare_wait(&mut self) {
        self.window.has_caller_waited = true;
        self.outcomes.run.note_wait();
        self.outcomes.acknowledge_buffered();
        self.outcomes.run.seal_stalled_parts();
    }
}

impl std::fmt::Debug for UntypedRun {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "UntypedRun({} calls, {} unread)", self.appended(), self.unread())
    }
}

impl Part {
    /// Builds a call whose encoded arguments are `strings`.
    #[inline]
    pub fn call(&self, strings: &[&[u8]]) -> UntypedCall {
        let call = Call::from_encoded(self.entry, strings);
        UntypedCall { call, part: self.clone(), other_digests: Vec::new() }
    }
}

impl UntypedCall {
    /// Sets a digest of the function and the arguments. A named run needs the digest for the call's
    /// cache key. The digest is sent after the arguments.
    #[must_use]
    pub fn with_digest(mut self, digest: Option<[u8; 32]>) -> Self {
        if let Some(digest) = digest {
            self.call.set_key_digest(CacheKey(digest));
        }
        self
    }

    /// Lets a named run look under these digests, in order, if the call has no result.
    #[must_use]
    pub fn with_other_digests(mut self, digests: Vec<OtherDigest>) -> Self {
        self.other_digests = digests;
        self
    }

    /// Appends `handles` as a further argument, so that the cluster keeps their arrays and
    /// executions alive for the task. `stored_bytes` is the size of the arrays that were stored
    /// just for this call.
    #[must_use]
    pub fn with_handles(mut self, handles: &impl Serialize, stored_bytes: usize) -> Self {
        self.call.put_handles(&|writer| writer.put(handles), stored_bytes);
        self
    }
}
