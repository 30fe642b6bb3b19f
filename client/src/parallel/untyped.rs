//! A `Parallel` in bytes: open it, append calls while its window has room, read outcomes, drop it
//! to cancel the rest.
//!
//! The iterators and streams of `Parallel` are built on this, and so is the Python extension.
//! Nothing here is generic over the user's types.

use std::ops::Range;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use allhands_calls::arrays::handles;
use allhands_calls::inbox::{ArrivedSegment, WaitCondition};
use allhands_common::caching::CacheKey;
use allhands_session::blobs::SessionBlobs;
use serde::Serialize;

use super::gather::IN_FLIGHT_BYTES_MAX;
use super::run::{AppendStatus, MapContext, PartDefaults, RunConfig, Run};
use super::stream::OutcomeStream;
use super::window::ReadAheadWindow;
use super::{Options, run_error};
use crate::error::{RunFailure, RunError, TaskError};
use crate::function::call::Call;
use crate::function::entry::Entry;
use crate::payload::{Codec, encode};
use crate::shared::SharedMut;

pub use super::window::ReadAhead;

/// Calls on a cluster, and their outcomes.
pub struct UntypedRun {
    pub(super) outcomes: OutcomeStream,
    window: ReadAheadWindow,
    /// The defaults of all parts, from the run's options.
    base_defaults: Arc<PartDefaults>,
    is_sealed: bool,
    /// Calls that were appended after the run had stopped, and whose errors are not read yet. They
    /// are numbered from the first such call.
    refused_calls: Range<usize>,
}

/// A function with what all its calls share. The calls of one part form one batch.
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
}

/// Maps the value that is being read copy-on-write, if it is in a file.
pub type MapValue<'a> = &'a dyn Fn() -> Option<SharedMut<[u8]>>;

impl UntypedRun {
    /// Outcomes are read as they arrive. No failure ends the other calls: the reader decides.
    pub(crate) fn open(options: &Options, ahead: ReadAhead) -> Result<Self, RunError> {
        options.validate(None).map_err(run_error)?;
        let map_context = MapContext::default();
        Self::from_config(
            RunConfig { options, failure_limit: None, err_is_failure: false, map_context },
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
        let run = Run::open(RunConfig { failure_limit: None, ..plan }, false)?;
        let base_defaults = Arc::clone(run.defaults());
        Ok(Self {
            outcomes: OutcomeStream::new(run, ordered),
            window,
            base_defaults,
            is_sealed: false,
            refused_calls: 0..0,
        })
    }

    /// A part whose tasks run `entry`, are shown as `label`, and have `context` and the further
    /// variables `env`.
    pub(crate) fn new_part(
        &self,
        entry: &'static Entry,
        label: String,
        env: Vec<(String, String)>,
        context: &impl Serialize,
    ) -> Result<Part, RunError> {
        let mut bytes = vec![Codec::Bincode.byte()];
        let written = handles::recording(|| encode(Codec::Bincode, context, &mut bytes));
        let context = bytes.into();
        let arrays = handles::take();
        let shared = MapContext { context, arrays, label: Some(label), canonical_context: Vec::new() };
        written.map_err(|source| run_error(RunFailure::Context { source }))?;
        let mut defaults = PartDefaults::clone(&self.base_defaults);
        let plane = self.outcomes.run.backend.blobs().and_then(SessionBlobs::data_plane);
        defaults.batch_options.extend(env);
        let persisted = plane.map(|plane| plane.prepare_batch_trees(&mut defaults.batch_options.trees));
        persisted.transpose().map_err(|error| run_error(RunFailure::Cluster(error.into())))?;
        defaults.map_context = shared;
        Ok(Part { entry, defaults: Arc::new(defaults) })
    }

    /// Cancels the remaining calls because the run has failed. If it is named, this process may
    /// resume it later.
    pub fn fail(self) {
        self.outcomes.run.mark_failed();
    }

    /// Reports the total number of calls, for the job's progress display.
    pub fn set_total(&mut self, total: Option<u64>) {
        self.outcomes.run.set_total(total);
    }

    /// Brings the window up to date. Call it before a series of appends.
    pub fn update_window(&mut self) {
        if self.outcomes.run.inbox.lock_state().is_over() {
            self.seal();
        }
        self.window.update(&self.outcomes);
    }

    /// Whether the window has room for another call.
    #[inline]
    pub fn has_room(&self) -> bool {
        !self.is_sealed && self.window.has_room(&self.outcomes)
    }

    /// How many more calls fit into the window, ignoring their size.
    pub const fn room(&self) -> usize {
        self.window.max_tasks.saturating_sub(self.unread())
    }

    /// Whether the window has grown, because the calls are quick.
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
            || self.append_without_lookup(&mut call.call).map_err(run_error)?
                == AppendStatus::Stopped
        {
            self.refused_calls.end += 1;
        }
        Ok(())
    }

    /// Sends a call of `part` whose function gets `string`. Faster than [`Part::call`] and
    /// [`Self::append`].
    ///
    /// # Errors
    /// As [`Self::append`].
    pub fn append_string(&mut self, part: &Part, string: &[u8]) -> Result<(), RunError> {
        let run = &mut self.outcomes.run;
        run.set_defaults(&part.defaults);
        if !self.is_sealed && run.try_append_encoded(part.entry, string) == Some(AppendStatus::Accepted)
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
    fn append_without_lookup(&mut self, call: &mut Call) -> Result<AppendStatus, RunFailure> {
        self.outcomes.run.append_without_lookup(call).inspect(|added| self.after_append(*added))
    }

    /// As [`Run::append_after_lookup`], until the window is full or an outcome has arrived.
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

    /// Lets the window take all further calls, whatever their number.
    pub(super) const fn remove_task_limit(&mut self) {
        self.window.remove_task_limit();
    }

    /// Updates the window after a call was appended.
    #[inline]
    fn after_append(&mut self, added: AppendStatus) {
        let run = &mut self.outcomes.run;
        if run.take_sent_flag() {
            self.window.is_at_byte_limit |= run.inbox.lock_state().pending_bytes() >= IN_FLIGHT_BYTES_MAX;
        }
        if added == AppendStatus::Stopped {
            self.seal();
        }
    }

    /// Sends the appended calls now, instead of with the next ones.
    pub fn flush(&self) {
        self.outcomes.run.flush();
    }

    /// Marks the end of the calls.
    pub fn seal(&mut self) {
        self.is_sealed = true;
        self.outcomes.run.seal();
    }

    /// Gives the next value that has arrived to `take`. Returns its task's index, and its error if
    /// it has no value.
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
        let index = run.appended_count + self.outcomes.is_done().then(|| self.refused_calls.next())??;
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

    /// Registers `waker` for when there is something to read. Returns `false` if there is already.
    pub fn wake_at_outcome(&mut self, waker: &Waker) -> bool {
        self.prepare_wait();
        self.outcomes.run.wake_when(WaitCondition::Outcome, waker)
    }

    fn prepare_wait(&mut self) {
        self.window.has_caller_waited = true;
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
    /// A call whose function gets these strings.
    #[inline]
    pub fn call(&self, strings: &[&[u8]]) -> UntypedCall {
        UntypedCall { call: Call::from_encoded(self.entry, strings), part: self.clone() }
    }
}

impl UntypedCall {
    /// Sets the digest of the function and the arguments, which every call of a named run needs. It
    /// is appended to the call's byte strings.
    #[must_use]
    pub fn with_digest(mut self, digest: Option<[u8; 32]>) -> Self {
        if let Some(digest) = digest {
            self.call.set_key_digest(CacheKey(digest));
        }
        self
    }

    /// Appends a string with the encoded `handles` on arrays and executions, which the cluster then
    /// keeps for the task. `stored_bytes` of the arrays were stored for this call.
    #[must_use]
    pub fn with_handles(mut self, handles: &impl Serialize, stored_bytes: usize) -> Self {
        self.call.put_handles(&|writer| writer.put(handles), stored_bytes);
        self
    }
}
