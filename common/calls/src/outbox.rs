//! The outbox passes one batch from the calling thread to the session's thread.
//!
//! The caller writes tasks into the open segment. The segment is *cut* (closed and queued for
//! sending) when the caller asks, when it is full, or when it has been open for one tick of the
//! session's timer. The timer keeps a blocking iterator from holding back earlier tasks, but
//! requires a lock on the open segment. That lock is nearly always free, and costs about ten
//! nanoseconds a task.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use allhands_common::blob::BlobRef;
use allhands_common::codec;
use allhands_common::id::BatchId;
use allhands_common::limit::{SEGMENT_BYTES_MAX, SETTINGS_BYTES_MAX, UNACKED_OUTCOME_BYTES_MAX};
use allhands_common::policy::{BatchSpec, Function};
use allhands_common::range::TaskRange;
use allhands_portable::sync::{Mutex, MutexGuard};
use bytes::Bytes;

use super::inbox::{Inbox, PendingSegment};
use super::needs::ChunkNeeds;
use super::writer::{CallSegment, Writer};
use crate::arrays::handles;
use crate::arrays::mapping::Mapping;
use crate::keep_alive::{KeepAlive, KeepAlives};
use crate::promise::referenced::ReferencedExecution;

/// The unsent tasks of one batch, shared by the calling thread and the session's thread.
#[derive(Debug)]
pub struct Outbox {
    state: Mutex<OutboxState>,
    /// Receives the outcomes.
    pub inbox: Arc<Inbox>,
    /// The index of this batch among the batches that share `inbox`.
    pub part_index: u32,

    /// Set when the session first picks up this outbox.
    destination: OnceLock<Destination>,
    /// Whether the session will poll this outbox at its next timer tick. Only the session's thread
    /// uses this flag.
    is_poll_scheduled: AtomicBool,
}

/// The batch on the cluster that receives an outbox's tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// The outbox has a batch to itself.
    OwnBatch(BatchId),
    /// The outbox's only task has this index in a batch that is shared with other calls.
    SharedBatch(BatchId, u32),
}

/// The state that the caller writes and the session takes.
#[derive(Debug)]
struct OutboxState {
    /// The batch's specification and context, until the session takes them.
    spec: Option<(BatchSpec, Bytes)>,
    writer: Writer,
    /// The blob chunks that the next task needs.
    next_chunk_needs: Option<ChunkNeeds>,
    /// Values kept alive for each task without an outcome.
    keep_alives: KeepAlives,
    /// Values kept alive for all tasks.
    batch_keep_alives: Vec<KeepAlive>,
    ready_segments: Vec<CallSegment>,
    /// How many segments have been cut. If this is unchanged between two timer ticks, the open
    /// segment is due.
    segments_cut: u64,
    /// The value of `segments_cut` at the last timer tick.
    segments_cut_at_last_tick: u64,
    /// Whether the session must poll the outbox at every timer tick.
    needs_polling: bool,
    /// The outbox is already queued for the session.
    is_notified: bool,
    sealed: bool,
    is_seal_reported: bool,
    consumed_segments: u32,
    /// The bytes of outcomes that the caller has read since the session last took the changes.
    consumed_bytes: usize,
    has_output_files: bool,
    cancel_reason: Option<String>,
    cancel_from: Option<u32>,
    /// No further task will run.
    stopped: bool,
}

/// The arguments of a task, for as long as this process keeps them.
#[derive(Debug)]
pub struct TaskArguments {
    /// The segment that contains the task's arguments.
    pub arguments: PendingSegment,
    /// The task's row in that segment.
    pub row: u32,
    /// Values that the arguments refer to.
    pub keep_alives: Vec<KeepAlive>,
}

/// The changes that the session takes in one step.
#[derive(Debug, Default)]
pub struct OutboxChanges {
    pub batch_to_open: Option<(BatchSpec, Bytes)>,
    pub segments: Vec<CallSegment>,
    pub sealed: bool,
    pub consumed_segments: u32,
    pub cancel_reason: Option<String>,
    /// The tasks from this index on are to be cancelled.
    pub cancel_from: Option<u32>,
    /// Whether the session must poll the outbox at its next timer tick.
    pub needs_polling: bool,
}

/// Whether the caller must notify the session after a change.
#[must_use]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notify {
    /// No: the session need not know, or was already notified.
    NotNeeded,
    /// Yes: queue the outbox for the session.
    Needed,
    /// The call is over, so the outbox rejected the task.
    Stopped,
}

impl Outbox {
    pub fn new(spec: BatchSpec, context: Bytes, inbox: Arc<Inbox>, part_index: u32) -> Self {
        let state = OutboxState {
            spec: Some((spec, context)),
            writer: Writer::default(),
            next_chunk_needs: None,
            keep_alives: KeepAlives::default(),
            batch_keep_alives: Vec::new(),
            ready_segments: Vec::new(),
            segments_cut: 0,
            segments_cut_at_last_tick: 0,
            needs_polling: false,
            is_notified: false,
            sealed: false,
            is_seal_reported: false,
            consumed_segments: 0,
            consumed_bytes: 0,
            has_output_files: false,
            cancel_reason: None,
            cancel_from: None,
            stopped: false,
        };
        let destination = OnceLock::new();
        let is_poll_scheduled = AtomicBool::new(false);
        Self { state: Mutex::new(state), inbox, part_index, destination, is_poll_scheduled }
    }

    #[inline]
    fn lock_state(&self) -> MutexGuard<'_, OutboxState> {
        self.state.lock()
    }

    /// The destination, once the session has taken the batch.
    pub fn destination(&self) -> Option<Destination> {
        self.destination.get().copied()
    }

    pub fn set_destination(&self, destination: Destination) {
        self.destination.get_or_init(|| destination);
    }

    /// Whether the call shares a batch with others. Its outcome then counts as consumed on arrival.
    #[inline]
    pub fn shares_batch(&self) -> bool {
        matches!(self.destination(), Some(Destination::SharedBatch(..)))
    }

    /// Whether the session will poll this outbox at its next timer tick.
    pub fn is_poll_scheduled(&self) -> bool {
        self.is_poll_scheduled.load(Ordering::Relaxed)
    }

    pub fn set_poll_scheduled(&self, polled: bool) {
        self.is_poll_scheduled.store(polled, Ordering::Relaxed);
    }

    /// Adds a function to the batch's specification, and returns the function's index. Returns
    /// `None` if the session has already taken the specification, or if there is no room in it.
    pub fn add_function(&self, function: Function) -> Option<u8> {
        let mut state = self.lock_state();
        let (spec, _) = state.spec.as_mut()?;
        let tag = u8::try_from(spec.functions.len()).ok()?;
        spec.functions.push(function);
        if functions_bytes(spec) > FUNCTIONS_BYTES_MAX {
            spec.functions.pop();
            return None;
        }
        Some(tag)
    }

    /// Sets the blob chunks that every task needs, and the values to keep alive for the whole
    /// batch.
    pub fn set_common_needs(&self, parts: ChunkNeeds, keep_alives: Vec<KeepAlive>) {
        let mut state = self.lock_state();
        state.writer.set_common_needs(parts);
        state.batch_keep_alives = keep_alives;
    }

    /// Sets the blob chunks that the next task needs, and the values to keep alive for that task.
    pub fn set_next_needs(&self, parts: ChunkNeeds, keep_alives: Vec<KeepAlive>) {
        let mut state = self.lock_state();
        state.next_chunk_needs = Some(parts);
        if !keep_alives.is_empty() {
            let place = state.writer.tasks_written() as usize;
            state.keep_alives.keep(place, keep_alives);
        }
    }

    /// The arguments of an unfinished task, if this process still keeps them.
    pub fn arguments_of(&self, task: u32) -> Option<TaskArguments> {
        let arguments =
            self.inbox.lock_state().pending_arguments_mut(self.part_index).segment_of(task)?;
        let row = task - arguments.range.start;
        let state = self.lock_state();
        let keep_alives = state
            .keep_alives
            .values_of(task as usize)
            .iter()
            .chain(&state.batch_keep_alives)
            .cloned()
            .collect();
        Some(TaskArguments { arguments, row, keep_alives })
    }

    /// The arrays that the arguments of `tasks` and the batch's context refer to.
    pub fn arrays_of(&self, tasks: TaskRange) -> Vec<BlobRef> {
        let state = self.lock_state();
        let places = tasks.start as usize..tasks.end as usize;
        let places = if state.keep_alives.is_empty() { 0..0 } else { places };
        let values = places
            .flat_map(|place| state.keep_alives.values_of(place))
            .chain(&state.batch_keep_alives);
        let mappings = values.filter_map(|value| Arc::clone(value).downcast::<Mapping>().ok());
        handles::blob_refs(&mappings.collect::<Vec<_>>())
    }

    /// Drops the values that were kept alive for `tasks`. A program does this when the outcomes are
    /// delivered. A task does it once its worker has the calls.
    pub fn release_keep_alives(&self, tasks: TaskRange) {
        let mut state = self.lock_state();
        if state.keep_alives.is_empty() {
            return;
        }
        let places = tasks.start as usize..tasks.end as usize;
        let gone: Vec<KeepAlive> =
            places.flat_map(|place| state.keep_alives.release(place)).collect();
        drop(state);
        drop(gone);
    }

    /// Adds a task. `stored` is the number of bytes charged for its arguments in the blob store.
    /// `last` means that no other task follows.
    #[inline]
    pub fn push<'a>(
        &self,
        codec: u8,
        tag: u16,
        (bytes, stored): (usize, usize),
        (strings, needs): (impl ExactSizeIterator<Item = &'a [u8]>, &[ReferencedExecution]),
        last: bool,
    ) -> Notify {
        let mut state = self.lock_state();
        if state.stopped {
            return Notify::Stopped;
        }
        if !state.writer.fits(codec, bytes, needs.len()) {
            self.cut_segment(&mut state);
        }
        if let Some(parts) = state.next_chunk_needs.take() {
            state.writer.set_next_needs(parts);
        }
        state.writer.push(codec, tag, strings, needs, stored);
        if state.writer.is_full() {
            self.cut_segment(&mut state);
        } else if state.needs_polling || last {
            return Notify::NotNeeded;
        }
        state.needs_polling = true;
        state.mark_notified()
    }

    /// Closes the open segment for sending, because the caller is about to wait.
    pub fn flush(&self) -> Notify {
        let mut state = self.lock_state();
        self.cut_segment(&mut state);
        if state.ready_segments.is_empty() { Notify::NotNeeded } else { state.mark_notified() }
    }

    /// Declares that no more tasks follow.
    pub fn seal(&self) -> Notify {
        let mut state = self.lock_state();
        self.cut_segment(&mut state);
        state.sealed = true;
        state.mark_notified()
    }

    /// Records that the caller has read more outcome segments. The session is notified only after
    /// `NOTIFY_CONSUMED_BYTES`. Smaller amounts are reported with the next change.
    pub fn record_consumed(&self, segments: u32, bytes: usize) -> Notify {
        let mut state = self.lock_state();
        state.consumed_segments += segments;
        state.consumed_bytes += bytes;
        if state.consumed_bytes >= NOTIFY_CONSUMED_BYTES || state.has_output_files {
            state.mark_notified()
        } else {
            Notify::NotNeeded
        }
    }

    /// Makes each read segment notify the session. The caller gets outcomes without their files, so
    /// their size says nothing about how much the leader has sent.
    pub fn note_output_files(&self) {
        self.lock_state().has_output_files = true;
    }

    /// Rejects further tasks, because none would run.
    pub fn stop(&self) {
        self.lock_state().stopped = true;
    }

    /// Cancels the batch.
    pub fn cancel(&self, reason: &str) -> Notify {
        let mut state = self.lock_state();
        state.cancel_reason = Some(reason.to_owned());
        state.mark_notified()
    }

    /// Cancels the tasks from the index `first` on. Only a program can do this, not a task.
    pub fn cancel_from(&self, first: u32) -> Notify {
        let mut state = self.lock_state();
        self.cut_segment(&mut state);
        state.cancel_from = Some(state.cancel_from.map_or(first, |earlier| earlier.min(first)));
        state.mark_notified()
    }

    /// Takes the changes after a notification. The first time, also cuts the open segment.
    pub fn take_changes(&self) -> OutboxChanges {
        let mut state = self.lock_state();
        state.is_notified = false;
        if state.spec.is_some() {
            self.cut_segment(&mut state);
        }
        state.take_changes()
    }

    /// Like [`take_changes`](Self::take_changes), but leaves the current segment open.
    pub fn take_without_cutting(&self) -> OutboxChanges {
        let mut state = self.lock_state();
        state.is_notified = false;
        state.take_changes()
    }

    /// Takes the changes at a timer tick. Cuts the open segment if none was cut since the previous
    /// tick.
    pub fn take_changes_on_tick(&self) -> OutboxChanges {
        let mut state = self.lock_state();
        if state.writer.open_segment_tasks() == 0 {
            state.needs_polling = false;
        } else if state.segments_cut_at_last_tick == state.segments_cut {
            self.cut_segment(&mut state);
        }
        state.segments_cut_at_last_tick = state.segments_cut;
        state.take_changes()
    }

    /// Closes the open segment and queues it for sending. The inbox also keeps the segment until
    /// the tasks have ended, to measure how much is in flight.
    fn cut_segment(&self, state: &mut OutboxState) {
        if let Some(cut) = state.writer.cut() {
            self.inbox.add_pending(
                self.part_index,
                cut.task_count,
                cut.segment.clone(),
                cut.offloaded_bytes,
            );
            state.ready_segments.push(cut);
            state.segments_cut += 1;
        }
    }
}

/// The session is notified once the caller has read this many bytes of outcomes: an eighth of what
/// the leader may deliver without acknowledgement.
const NOTIFY_CONSUMED_BYTES: usize = UNACKED_OUTCOME_BYTES_MAX / 8;

/// The maximum encoded size of the functions of a batch that has several.
const FUNCTIONS_BYTES_MAX: usize = 48 << 10;

/// The largest context that fits into one log entry with any valid settings and functions.
pub const CONTEXT_BYTES_MAX: usize = SEGMENT_BYTES_MAX - SETTINGS_BYTES_MAX;

fn functions_bytes(spec: &BatchSpec) -> usize {
    // Encoding strings and numbers cannot fail.
    codec::encoded_bytes(&spec.functions).unwrap_or_default()
}

impl OutboxState {
    #[inline]
    const fn mark_notified(&mut self) -> Notify {
        if self.is_notified {
            return Notify::NotNeeded;
        }
        self.is_notified = true;
        Notify::Needed
    }

    fn take_changes(&mut self) -> OutboxChanges {
        let sealed = self.sealed && !self.is_seal_reported;
        self.is_seal_reported = self.sealed;
        self.consumed_bytes = 0;
        OutboxChanges {
            batch_to_open: self.spec.take(),
            segments: std::mem::take(&mut self.ready_segments),
            sealed,
            consumed_segments: self.consumed_segments,
            cancel_reason: self.cancel_reason.take(),
            cancel_from: self.cancel_from.take(),
            needs_polling: self.needs_polling && !self.sealed,
        }
    }
}

#[cfg(test)]
mod tests;
