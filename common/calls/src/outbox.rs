//! The outbox passes one batch from the calling thread to the session's thread.
//!
//! The caller writes tasks into the open segment. The segment is cut when the caller asks, when it
//! is full, or when it has been open for one *beat*, a tick of the session's timer. The last rule
//! keeps a blocking iterator from holding back earlier tasks, and requires a lock on the open
//! segment. That lock is nearly always free and costs a task some ten nanoseconds. Nothing else is
//! shared per task.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use allhands_common::blob::BlobRef;
use allhands_common::codec;
use allhands_common::id::BatchId;
use allhands_common::limit::{UNACKED_OUTCOME_BYTES_MAX, ENTRY_BYTES_MAX, SEGMENT_BYTES_MAX};
use allhands_common::policy::{BatchSpec, Function};
use allhands_common::range::TaskRange;
use bytes::Bytes;

use super::inbox::{Inbox, PendingSegment};
use super::needs::ChunkNeeds;
use super::writer::{CallSegment, Writer};
use crate::arrays::handles;
use crate::arrays::mapping::Mapping;
use crate::keep_alive::{KeepAlive, KeepAlives};
use crate::promise::referenced::ReferencedExecution;

/// A batch, shared by its caller and the session.
#[derive(Debug)]
pub struct Outbox {
    state: Mutex<OutboxState>,
    /// Receives the outcomes.
    pub inbox: Arc<Inbox>,
    /// The index of this batch among the parts of the call.
    pub part: u32,
    /// How many workers keep the arrays that its tasks leave for this process.
    replicas: u8,
    /// Set when the session takes the batch.
    destination: OnceLock<Destination>,
    /// Whether the session checks this outbox at the next beat. Only the session uses it.
    polled: AtomicBool,
}

/// The batch of the cluster that an outbox feeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// A batch of its own.
    Whole(BatchId),
    /// One task of a batch that is shared with other calls.
    Task(BatchId, u32),
}

/// The state that the caller writes and the session takes.
#[derive(Debug)]
struct OutboxState {
    /// The batch's specification and context, until the session takes them.
    spec: Option<(BatchSpec, Bytes)>,
    writer: Writer,
    /// The chunks that the next task maps.
    next_chunk_needs: Option<ChunkNeeds>,
    /// Values kept alive for each task without an outcome.
    keep_alives: KeepAlives,
    /// Values kept alive for all tasks.
    batch_keep_alives: Vec<KeepAlive>,
    ready_segments: Vec<CallSegment>,
    /// Counts cuts, so that a beat can tell an old open segment from a new one.
    cuts: u64,
    /// How many cuts there were at the last beat.
    cuts_at_last_beat: u64,
    /// The session checks the outbox at every beat.
    watched: bool,
    /// The outbox is already queued for the session.
    is_notified: bool,
    sealed: bool,
    seal_taken: bool,
    consumed: u32,
    /// The bytes consumed since the session last took the changes.
    consumed_bytes: usize,
    cancel: Option<String>,
    /// No further task will run.
    stopped: bool,
}

/// The arguments of a task, for as long as this process keeps them.
#[derive(Debug)]
pub struct TaskArguments {
    /// The segment that contains them.
    pub arguments: PendingSegment,
    /// The task's row in that segment.
    pub row: u32,
    /// Values that the arguments refer to.
    pub keep_alives: Vec<KeepAlive>,
}

/// The changes that the session takes in one step.
#[derive(Debug, Default)]
pub struct OutboxChanges {
    pub open: Option<(BatchSpec, Bytes)>,
    pub segments: Vec<CallSegment>,
    pub sealed: bool,
    pub consumed: u32,
    pub cancel: Option<String>,
    /// The outbox must be checked after a beat.
    pub watched: bool,
}

/// Whether the caller must notify the session after a change.
#[must_use]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notify {
    /// No: the session need not know, or was already notified.
    NotNeeded,
    /// Yes: queue the outbox for the session.
    Needed,
    /// The call is over; the task was not taken.
    Stopped,
}

impl Outbox {
    pub fn new(spec: BatchSpec, context: Bytes, inbox: Arc<Inbox>, part: u32) -> Self {
        // Arrays that cannot be recomputed are kept twice.
        let least = if spec.policy.idempotent { 1 } else { 2 };
        let replicas = inbox.rules().replicas.unwrap_or(least);
        let state = OutboxState {
            spec: Some((spec, context)),
            writer: Writer::default(),
            next_chunk_needs: None,
            keep_alives: KeepAlives::default(),
            batch_keep_alives: Vec::new(),
            ready_segments: Vec::new(),
            cuts: 0,
            cuts_at_last_beat: 0,
            watched: false,
            is_notified: false,
            sealed: false,
            seal_taken: false,
            consumed: 0,
            consumed_bytes: 0,
            cancel: None,
            stopped: false,
        };
        let destination = OnceLock::new();
        let polled = AtomicBool::new(false);
        Self { state: Mutex::new(state), inbox, part, replicas, destination, polled }
    }

    #[inline]
    fn state(&self) -> MutexGuard<'_, OutboxState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many workers keep the arrays that its tasks leave for this process.
    pub const fn replicas(&self) -> u8 {
        self.replicas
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
    pub fn is_shared(&self) -> bool {
        matches!(self.destination(), Some(Destination::Task(..)))
    }

    /// Whether the session checks this outbox at the next beat.
    pub fn is_polled(&self) -> bool {
        self.polled.load(Ordering::Relaxed)
    }

    pub fn set_polled(&self, polled: bool) {
        self.polled.store(polled, Ordering::Relaxed);
    }

    /// Adds a function and returns its index. Returns `None` if the batch is already open, which
    /// fixes its functions, or if the specification is full.
    pub fn add_function(&self, function: Function) -> Option<u8> {
        let mut state = self.state();
        let (spec, _) = state.spec.as_mut()?;
        let tag = u8::try_from(spec.functions.len()).ok()?;
        spec.functions.push(function);
        if spec_bytes(spec) > SPEC_BYTES_MAX {
            spec.functions.pop();
            return None;
        }
        Some(tag)
    }

    /// Sets the chunks that every task maps, and the values to keep alive for them.
    pub fn set_common_needs(&self, parts: ChunkNeeds, keep_alives: Vec<KeepAlive>) {
        let mut state = self.state();
        state.writer.set_common_needs(parts);
        state.batch_keep_alives = keep_alives;
    }

    /// Sets the chunks that the next task maps, and the values to keep alive for it.
    pub fn set_next_needs(&self, parts: ChunkNeeds, keep_alives: Vec<KeepAlive>) {
        let mut state = self.state();
        state.next_chunk_needs = Some(parts);
        if !keep_alives.is_empty() {
            let place = state.writer.tasks() as usize;
            state.keep_alives.keep(place, keep_alives);
        }
    }

    /// The arguments of a task without an outcome, if they are still here.
    pub fn arguments_of(&self, task: u32) -> Option<TaskArguments> {
        let arguments = self.inbox.state().pending_of(self.part).segment_of(task)?;
        let row = task - arguments.range.start;
        let state = self.state();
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
        let state = self.state();
        let places = tasks.start as usize..tasks.end as usize;
        let places = if state.keep_alives.is_empty() { 0..0 } else { places };
        let values = places
            .flat_map(|place| state.keep_alives.values_of(place))
            .chain(&state.batch_keep_alives);
        let mappings = values.filter_map(|value| Arc::clone(value).downcast::<Mapping>().ok());
        handles::blob_refs(&mappings.collect::<Vec<_>>())
    }

    /// Releases the values kept for `tasks`, once their outcomes are delivered or, inside a task,
    /// the calls are handed over.
    pub fn release(&self, tasks: TaskRange) {
        let mut state = self.state();
        if state.keep_alives.is_empty() {
            return;
        }
        let places = tasks.start as usize..tasks.end as usize;
        let gone: Vec<KeepAlive> =
            places.flat_map(|place| state.keep_alives.release(place)).collect();
        drop(state);
        drop(gone);
    }

    /// Adds a task. `stored` is the extra weight of its stored arguments. `last` means that no
    /// other task follows.
    #[inline]
    pub fn push<'a>(
        &self,
        codec: u8,
        tag: u16,
        (bytes, stored): (usize, usize),
        (strings, needs): (impl ExactSizeIterator<Item = &'a [u8]>, &[ReferencedExecution]),
        last: bool,
    ) -> Notify {
        let mut state = self.state();
        if state.stopped {
            return Notify::Stopped;
        }
        if !state.writer.fits(codec, bytes, needs.len()) {
            self.cut(&mut state);
        }
        if let Some(parts) = state.next_chunk_needs.take() {
            state.writer.set_next_needs(parts);
        }
        state.writer.push(codec, tag, strings, needs, stored);
        if state.writer.is_full() {
            self.cut(&mut state);
        } else if state.watched || last {
            return Notify::NotNeeded;
        }
        state.watched = true;
        state.notify()
    }

    /// Cuts the open segment: the caller is going to wait.
    pub fn flush(&self) -> Notify {
        let mut state = self.state();
        self.cut(&mut state);
        if state.ready_segments.is_empty() { Notify::NotNeeded } else { state.notify() }
    }

    /// Declares that no more tasks follow.
    pub fn seal(&self) -> Notify {
        let mut state = self.state();
        self.cut(&mut state);
        state.sealed = true;
        state.notify()
    }

    /// Records that the caller has consumed `segments` more outcome segments of `bytes` bytes. The
    /// session is notified only once that matters to the cluster. Until then it sees the count with
    /// the next change.
    pub fn consume(&self, segments: u32, bytes: usize) -> Notify {
        let mut state = self.state();
        state.consumed += segments;
        state.consumed_bytes += bytes;
        if state.consumed_bytes >= NOTIFY_CONSUMED_BYTES {
            state.notify()
        } else {
            Notify::NotNeeded
        }
    }

    /// Rejects further tasks, because none would run.
    pub fn stop(&self) {
        self.state().stopped = true;
    }

    /// Cancels the batch.
    pub fn cancel(&self, reason: &str) -> Notify {
        let mut state = self.state();
        state.cancel = Some(reason.to_owned());
        state.notify()
    }

    /// Takes the changes after a notification. The first time, also cuts the open segment.
    pub fn take(&self) -> OutboxChanges {
        let mut state = self.state();
        state.is_notified = false;
        if state.spec.is_some() {
            self.cut(&mut state);
        }
        state.take_changes()
    }

    /// Like [`take`](Self::take), but never cuts the open segment.
    pub fn take_without_cutting(&self) -> OutboxChanges {
        let mut state = self.state();
        state.is_notified = false;
        state.take_changes()
    }

    /// Takes the changes at a beat. Cuts the open segment if nothing was cut since the previous
    /// beat.
    pub fn take_at_beat(&self) -> OutboxChanges {
        let mut state = self.state();
        if state.writer.open_tasks() == 0 {
            state.watched = false;
        } else if state.cuts_at_last_beat == state.cuts {
            self.cut(&mut state);
        }
        state.cuts_at_last_beat = state.cuts;
        state.take_changes()
    }

    /// Cuts the open segment. The inbox keeps its arguments until its tasks have ended, to measure
    /// how much is in flight.
    fn cut(&self, state: &mut OutboxState) {
        if let Some(cut) = state.writer.cut() {
            self.inbox.add_pending(self.part, cut.tasks, cut.segment.clone(), cut.stored);
            state.ready_segments.push(cut);
            state.cuts += 1;
        }
    }
}

/// The session is notified after this many consumed bytes: an eighth of the delivery window.
const NOTIFY_CONSUMED_BYTES: usize = UNACKED_OUTCOME_BYTES_MAX / 8;

/// The maximum encoded size of a batch's specification. It shares one log entry with the context
/// and the first segment, so the limit is the entry size minus the largest segment, minus 16 KiB
/// for the entry's own fields.
pub const SPEC_BYTES_MAX: usize = ENTRY_BYTES_MAX - SEGMENT_BYTES_MAX - (16 << 10);

/// The encoded length of `spec`.
pub fn spec_bytes(spec: &BatchSpec) -> usize {
    // Encoding strings and numbers cannot fail.
    codec::encoded_bytes(spec).unwrap_or_default()
}

impl OutboxState {
    #[inline]
    const fn notify(&mut self) -> Notify {
        if self.is_notified {
            return Notify::NotNeeded;
        }
        self.is_notified = true;
        Notify::Needed
    }

    fn take_changes(&mut self) -> OutboxChanges {
        let sealed = self.sealed && !self.seal_taken;
        self.seal_taken = self.sealed;
        self.consumed_bytes = 0;
        OutboxChanges {
            open: self.spec.take(),
            segments: std::mem::take(&mut self.ready_segments),
            sealed,
            consumed: self.consumed,
            cancel: self.cancel.take(),
            watched: self.watched && !self.sealed,
        }
    }
}

#[cfg(test)]
mod tests;
