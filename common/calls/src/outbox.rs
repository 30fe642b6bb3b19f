//! The outbox passes one batch from the calling thread to the session's thread.
//!
//! The caller writes tasks into the open segment. The segment is cut when the caller asks, when it is full, or when it has
//! been open for one beat. The last rule keeps a blocking iterator from holding back earlier tasks, and requires a lock on
//! the open segment. That lock is nearly always free and costs a task some ten nanoseconds. Nothing else is shared per task.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use allhands_common::blob::BlobRef;
use allhands_common::codec;
use allhands_common::id::BatchId;
use allhands_common::limit::{DELIVER_BYTES_MAX, ENTRY_BYTES_MAX, SEGMENT_BYTES_MAX};
use allhands_common::policy::{BatchSpec, Function};
use allhands_common::range::TaskRange;
use bytes::Bytes;

use super::inbox::{Inbox, PendingSegment};
use super::needs::ChunkNeeds;
use super::writer::{Cut, Writer};
use crate::arrays::handles;
use crate::arrays::mapping::Mapping;
use crate::keep_alive::{KeepAlive, KeepAlives};
use crate::promise::referenced::NamedExecution;

/// A batch, shared by its caller and the session.
#[derive(Debug)]
pub struct Outbox {
    feed: Mutex<Feed>,
    /// Receives the outcomes.
    pub inbox: Arc<Inbox>,
    /// The index of this batch among the parts of the call.
    pub part: u32,
    /// How many workers keep the arrays that its tasks leave for this process.
    replicas: u8,
    /// Set when the session takes the batch.
    destination: OnceLock<Destination>,
    /// Whether the session checks this outbox at the next beat. Only the session uses it.
    beating: AtomicBool,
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
struct Feed {
    /// The batch's specification and context, until the session takes them.
    spec: Option<(BatchSpec, Bytes)>,
    writer: Writer,
    /// The chunks that the next task maps.
    next_maps: Option<ChunkNeeds>,
    /// Values kept alive for each task without an outcome.
    keep_alives: KeepAlives,
    /// Values kept alive for all tasks.
    all_keep_alives: Vec<KeepAlive>,
    ready: Vec<Cut>,
    /// Counts cuts, so that a beat can tell an old open segment from a new one.
    cuts: u64,
    /// How many cuts there were at the last beat.
    beat: u64,
    /// The session checks the outbox at every beat.
    watched: bool,
    /// The outbox is already queued for the session.
    noted: bool,
    sealed: bool,
    seal_taken: bool,
    consumed: u32,
    /// The bytes consumed since the session last took the changes.
    consumed_bytes: usize,
    cancel: Option<String>,
    /// No further task will run.
    stopped: bool,
}

/// The arguments of a task, while they are still here.
#[derive(Debug)]
pub struct Called {
    /// The segment that contains them.
    pub arguments: PendingSegment,
    /// The task's row in that segment.
    pub row: u32,
    /// Values that the arguments refer to.
    pub keep_alives: Vec<KeepAlive>,
}

/// The changes that the session takes in one step.
#[derive(Debug, Default)]
pub struct Taken {
    pub open: Option<(BatchSpec, Bytes)>,
    pub segments: Vec<Cut>,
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
    Quiet,
    /// Yes: queue the outbox for the session.
    Tell,
    /// The call is over; the task was not taken.
    Stopped,
}

impl Outbox {
    pub fn new(spec: BatchSpec, context: Bytes, inbox: Arc<Inbox>, part: u32) -> Self {
        // Arrays that cannot be recomputed are kept twice.
        let least = if spec.policy.idempotent { 1 } else { 2 };
        let replicas = inbox.rules().replicas.unwrap_or(least);
        let feed = Feed {
            spec: Some((spec, context)),
            writer: Writer::default(),
            next_maps: None,
            keep_alives: KeepAlives::default(),
            all_keep_alives: Vec::new(),
            ready: Vec::new(),
            cuts: 0,
            beat: 0,
            watched: false,
            noted: false,
            sealed: false,
            seal_taken: false,
            consumed: 0,
            consumed_bytes: 0,
            cancel: None,
            stopped: false,
        };
        let (destination, beating) = (OnceLock::new(), AtomicBool::new(false));
        Self { feed: Mutex::new(feed), inbox, part, replicas, destination, beating }
    }

    #[inline]
    fn feed(&self) -> MutexGuard<'_, Feed> {
        self.feed.lock().unwrap_or_else(PoisonError::into_inner)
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
    pub fn is_beating(&self) -> bool {
        self.beating.load(Ordering::Relaxed)
    }

    pub fn set_beating(&self, beating: bool) {
        self.beating.store(beating, Ordering::Relaxed);
    }

    /// Adds a function and returns its index. Returns `None` if the batch is already open, which fixes its functions, or if
    /// the specification is full.
    pub fn add_function(&self, function: Function) -> Option<u8> {
        let mut feed = self.feed();
        let (spec, _) = feed.spec.as_mut()?;
        let tag = u8::try_from(spec.functions.len()).ok()?;
        spec.functions.push(function);
        if spec_bytes(spec) > SPEC_BYTES_MAX {
            spec.functions.pop();
            return None;
        }
        Some(tag)
    }

    /// Sets the chunks that every task maps, and the values to keep alive for them.
    pub fn all_map(&self, parts: ChunkNeeds, keep_alives: Vec<KeepAlive>) {
        let mut feed = self.feed();
        feed.writer.all_map(parts);
        feed.all_keep_alives = keep_alives;
    }

    /// Sets the chunks that the next task maps, and the values to keep alive for it.
    pub fn maps(&self, parts: ChunkNeeds, keep_alives: Vec<KeepAlive>) {
        let mut feed = self.feed();
        feed.next_maps = Some(parts);
        if !keep_alives.is_empty() {
            let place = feed.writer.tasks() as usize;
            feed.keep_alives.keep(place, keep_alives);
        }
    }

    /// The arguments of a task without an outcome, if they are still here.
    pub fn called(&self, task: u32) -> Option<Called> {
        let arguments = self.inbox.mail().pending_of(self.part).of(task)?;
        let row = task - arguments.range.start;
        let feed = self.feed();
        let keep_alives = feed
            .keep_alives
            .of(task as usize)
            .iter()
            .chain(&feed.all_keep_alives)
            .cloned()
            .collect();
        Some(Called { arguments, row, keep_alives })
    }

    /// The arrays that the arguments of `tasks` and the batch's context refer to.
    pub fn arrays_of(&self, tasks: TaskRange) -> Vec<BlobRef> {
        let feed = self.feed();
        let places = tasks.start as usize..tasks.end as usize;
        let places = if feed.keep_alives.is_empty() { 0..0 } else { places };
        let values =
            places.flat_map(|place| feed.keep_alives.of(place)).chain(&feed.all_keep_alives);
        let mappings = values.filter_map(|value| Arc::clone(value).downcast::<Mapping>().ok());
        handles::arrays(&mappings.collect::<Vec<_>>())
    }

    /// Releases the values kept for `tasks`, once their outcomes are delivered or, inside a task, the calls are handed over.
    pub fn release(&self, tasks: TaskRange) {
        let mut feed = self.feed();
        if feed.keep_alives.is_empty() {
            return;
        }
        let places = tasks.start as usize..tasks.end as usize;
        let gone: Vec<KeepAlive> =
            places.flat_map(|place| feed.keep_alives.release(place)).collect();
        drop(feed);
        drop(gone);
    }

    /// Adds a task. `stored` is the extra weight of its stored arguments. `last` means that no other task follows.
    #[inline]
    pub fn push<'a>(
        &self,
        codec: u8,
        tag: u16,
        (bytes, stored): (usize, usize),
        (strings, needs): (impl ExactSizeIterator<Item = &'a [u8]>, &[NamedExecution]),
        last: bool,
    ) -> Notify {
        let mut feed = self.feed();
        if feed.stopped {
            return Notify::Stopped;
        }
        if !feed.writer.fits(codec, bytes, needs.len()) {
            self.cut(&mut feed);
        }
        if let Some(parts) = feed.next_maps.take() {
            feed.writer.maps(parts);
        }
        feed.writer.push(codec, tag, strings, needs, stored);
        if feed.writer.is_due() {
            self.cut(&mut feed);
        } else if feed.watched || last {
            return Notify::Quiet;
        }
        feed.watched = true;
        feed.notify()
    }

    /// Cuts the open segment: the caller is going to wait.
    pub fn flush(&self) -> Notify {
        let mut feed = self.feed();
        self.cut(&mut feed);
        if feed.ready.is_empty() { Notify::Quiet } else { feed.notify() }
    }

    /// Declares that no more tasks follow.
    pub fn seal(&self) -> Notify {
        let mut feed = self.feed();
        self.cut(&mut feed);
        feed.sealed = true;
        feed.notify()
    }

    /// Records that the caller has consumed `segments` more outcome segments of `bytes` bytes. The session is notified only
    /// once that matters to the cluster. Until then it sees the count with the next change.
    pub fn consume(&self, segments: u32, bytes: usize) -> Notify {
        let mut feed = self.feed();
        feed.consumed += segments;
        feed.consumed_bytes += bytes;
        if feed.consumed_bytes >= CONSUMED_BYTES { feed.notify() } else { Notify::Quiet }
    }

    /// Rejects further tasks, because none would run.
    pub fn stop(&self) {
        self.feed().stopped = true;
    }

    /// Cancels the batch.
    pub fn cancel(&self, reason: &str) -> Notify {
        let mut feed = self.feed();
        feed.cancel = Some(reason.to_owned());
        feed.notify()
    }

    /// Takes the changes after a notification. The first time, also cuts the open segment.
    pub fn take(&self) -> Taken {
        let mut feed = self.feed();
        feed.noted = false;
        if feed.spec.is_some() {
            self.cut(&mut feed);
        }
        feed.taken()
    }

    /// Like [`take`](Self::take), but never cuts the open segment.
    pub fn take_cut(&self) -> Taken {
        let mut feed = self.feed();
        feed.noted = false;
        feed.taken()
    }

    /// Takes the changes at a beat. Cuts the open segment if nothing was cut since the previous beat.
    pub fn take_beat(&self) -> Taken {
        let mut feed = self.feed();
        if feed.writer.open_tasks() == 0 {
            feed.watched = false;
        } else if feed.beat == feed.cuts {
            self.cut(&mut feed);
        }
        feed.beat = feed.cuts;
        feed.taken()
    }

    /// Cuts the open segment. The inbox keeps its arguments until its tasks have ended, to measure how much is in flight.
    fn cut(&self, feed: &mut Feed) {
        if let Some(cut) = feed.writer.cut() {
            self.inbox.keep(self.part, cut.tasks, cut.segment.clone(), cut.stored);
            feed.ready.push(cut);
            feed.cuts += 1;
        }
    }
}

/// The session is notified after this many consumed bytes: an eighth of the delivery window.
const CONSUMED_BYTES: usize = DELIVER_BYTES_MAX / 8;

/// Longest encoded specification of a batch. It forms one command with the context and the first segment. The limit is the
/// room in an entry beside the longest segment, less 16 KiB for the entry's own fields.
pub const SPEC_BYTES_MAX: usize = ENTRY_BYTES_MAX - SEGMENT_BYTES_MAX - (16 << 10);

/// The encoded length of `spec`.
pub fn spec_bytes(spec: &BatchSpec) -> usize {
    // Encoding strings and numbers cannot fail.
    codec::encoded_bytes(spec).unwrap_or_default()
}

impl Feed {
    #[inline]
    const fn notify(&mut self) -> Notify {
        if self.noted {
            return Notify::Quiet;
        }
        self.noted = true;
        Notify::Tell
    }

    fn taken(&mut self) -> Taken {
        let sealed = self.sealed && !self.seal_taken;
        self.seal_taken = self.sealed;
        self.consumed_bytes = 0;
        Taken {
            open: self.spec.take(),
            segments: std::mem::take(&mut self.ready),
            sealed,
            consumed: self.consumed,
            cancel: self.cancel.take(),
            watched: self.watched && !self.sealed,
        }
    }
}

#[cfg(test)]
mod tests;
