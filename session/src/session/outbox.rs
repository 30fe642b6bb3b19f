//! One batch between the thread that calls and the thread of the session.
//!
//! The caller writes tasks into the open segment; the session cuts it when the caller says so, when it
//! is full, or when it has lain open for one beat, so that a caller whose iterator blocks does not hold
//! back the tasks before. Therefore the open segment stands behind a lock, which is nearly always
//! free: taking it costs a task some ten nanoseconds, and nothing else is shared per task.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use allhands_common::blob::BlobRef;
use allhands_common::codec;
use allhands_common::id::BatchId;
use allhands_common::limit::{DELIVER_BYTES_MAX, ENTRY_BYTES_MAX, SEGMENT_BYTES_MAX};
use allhands_common::policy::{BatchSpec, Function};
use allhands_common::range::TaskRange;
use bytes::Bytes;

use super::inbox::Inbox;
use super::needs::ChunkNeeds;
use super::recipe::Called;
use super::writer::{Cut, Writer};
use crate::arrays::mention;
use crate::arrays::whole::Whole;
use crate::keeping::{Keeping, Kept};
use crate::promise::named::Named;

/// A batch, shared by its caller and the session.
#[derive(Debug)]
pub struct Outbox {
    feed: Mutex<Feed>,
    /// Where what comes back is put.
    pub inbox: Arc<Inbox>,
    /// Which part of the call it is.
    pub part: u32,
    /// How many workers are to keep what its tasks leave for this process.
    replicas: u8,
    /// Where it goes, once the session has said so.
    place: OnceLock<Place>,
    /// Whether the session will look at it at the next beat. Its own note, nobody else's.
    beating: AtomicBool,
}

/// Where a batch of the caller's goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// It is one of the cluster.
    Whole(BatchId),
    /// It is one task of this batch, which it shares with others.
    Task(BatchId, u32),
}

/// What goes from the caller to the session.
#[derive(Debug)]
struct Feed {
    /// What is to be opened; gone once the session has taken it.
    spec: Option<(BatchSpec, Bytes)>,
    writer: Writer,
    /// What the task maps that is added next.
    next_maps: Option<ChunkNeeds>,
    /// What the tasks without an outcome name, ...
    keeping: Keeping,
    /// ... and what all do.
    all_keep: Vec<Kept>,
    ready: Vec<Cut>,
    /// Counts cuts, so that a beat can tell an old open segment from a new one.
    cuts: u64,
    /// How many cuts there were at the last beat.
    beat: u64,
    /// The session looks at it at every beat.
    watched: bool,
    /// It stands in the list of what the session has to look at.
    noted: bool,
    sealed: bool,
    seal_taken: bool,
    consumed: u32,
    /// Bytes consumed since the session last looked.
    consumed_bytes: usize,
    cancel: Option<String>,
    /// Nothing more of it will run.
    stopped: bool,
}

/// What the session takes at a time.
#[derive(Debug, Default)]
pub struct Taken {
    pub open: Option<(BatchSpec, Bytes)>,
    pub segments: Vec<Cut>,
    pub sealed: bool,
    pub consumed: u32,
    pub cancel: Option<String>,
    /// It has to be looked at after a beat.
    pub watched: bool,
}

/// What is left to do after a change.
#[must_use]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Note {
    /// Nothing: the session need not know, or has been told.
    Quiet,
    /// Put it into the session's list.
    Tell,
    /// The call is over; the task was not taken.
    Stopped,
}

impl Outbox {
    pub fn new(spec: BatchSpec, context: Bytes, inbox: Arc<Inbox>, part: u32) -> Self {
        // What cannot be computed again is kept twice.
        let least = if spec.policy.idempotent { 1 } else { 2 };
        let replicas = inbox.rules().replicas.unwrap_or(least);
        let feed = Feed {
            spec: Some((spec, context)),
            writer: Writer::default(),
            next_maps: None,
            keeping: Keeping::default(),
            all_keep: Vec::new(),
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
        let (place, beating) = (OnceLock::new(), AtomicBool::new(false));
        Self { feed: Mutex::new(feed), inbox, part, replicas, place, beating }
    }

    #[inline]
    fn feed(&self) -> MutexGuard<'_, Feed> {
        self.feed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many workers are to keep what its tasks leave for this process.
    pub(super) const fn replicas(&self) -> u8 {
        self.replicas
    }

    /// Where it goes, once the session has taken it.
    pub(super) fn place(&self) -> Option<Place> {
        self.place.get().copied()
    }

    /// Says where it goes.
    pub(super) fn set_place(&self, place: Place) {
        self.place.get_or_init(|| place);
    }

    /// Whether it shares a batch with others: then its outcome counts as consumed when it comes.
    #[inline]
    pub fn is_shared(&self) -> bool {
        matches!(self.place(), Some(Place::Task(..)))
    }

    /// Whether the session will look at it at the next beat.
    pub(super) fn is_beating(&self) -> bool {
        self.beating.load(Ordering::Relaxed)
    }

    pub(super) fn set_beating(&self, beating: bool) {
        self.beating.store(beating, Ordering::Relaxed);
    }

    /// Adds a function; its number. `None` once the batch is open, for then its functions are fixed, and
    /// when the specification cannot hold it.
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

    /// Each task maps these, and names what is to be kept for that.
    pub fn all_map(&self, parts: ChunkNeeds, keeps: Vec<Kept>) {
        let mut feed = self.feed();
        feed.writer.all_map(parts);
        feed.all_keep = keeps;
    }

    /// The task that is added next maps these, and names what is to be kept for that.
    pub fn maps(&self, parts: ChunkNeeds, keeps: Vec<Kept>) {
        let mut feed = self.feed();
        feed.next_maps = Some(parts);
        if !keeps.is_empty() {
            let place = feed.writer.tasks() as usize;
            feed.keeping.keep(place, keeps);
        }
    }

    /// A task without an outcome, as it was called, if its arguments are still here.
    pub(super) fn called(&self, task: u32) -> Option<Called> {
        let arguments = self.inbox.mail().kept_of(self.part).of(task)?;
        let row = task - arguments.range.start;
        let feed = self.feed();
        let keeps = feed.keeping.of(task as usize).iter().chain(&feed.all_keep).cloned().collect();
        Some(Called { arguments, row, keeps })
    }

    /// Arrays on which the arguments of these tasks hold handles, and what they share.
    pub fn arrays_of(&self, tasks: TaskRange) -> Vec<BlobRef> {
        let feed = self.feed();
        let places = tasks.start as usize..tasks.end as usize;
        let places = if feed.keeping.is_empty() { 0..0 } else { places };
        let kept = places.flat_map(|place| feed.keeping.of(place)).chain(&feed.all_keep);
        let wholes = kept.filter_map(|kept| Arc::clone(kept).downcast::<Whole>().ok());
        mention::arrays(&wholes.collect::<Vec<_>>())
    }

    /// These tasks have outcomes, which were delivered; or they are a task's, which has called them.
    pub fn release(&self, tasks: TaskRange) {
        let mut feed = self.feed();
        if feed.keeping.is_empty() {
            return;
        }
        let places = tasks.start as usize..tasks.end as usize;
        let gone: Vec<Kept> = places.flat_map(|place| feed.keeping.release(place)).collect();
        drop(feed);
        drop(gone);
    }

    /// Adds a task, and what counts for it beside its arguments. `last` is said when the caller knows that no other
    /// follows.
    #[inline]
    pub fn push<'a>(
        &self,
        codec: u8,
        tag: u16,
        (bytes, stored): (usize, usize),
        (strings, needs): (impl ExactSizeIterator<Item = &'a [u8]>, &[Named]),
        last: bool,
    ) -> Note {
        let mut feed = self.feed();
        if feed.stopped {
            return Note::Stopped;
        }
        if !feed.writer.fits(codec, bytes, needs.len()) {
            self.cut(&mut feed);
        }
        if let Some(parts) = feed.next_maps.take() {
            feed.writer.maps(parts);
        }
        feed.writer.push((codec, tag), strings, needs, stored);
        if feed.writer.is_due() {
            self.cut(&mut feed);
        } else if feed.watched || last {
            return Note::Quiet;
        }
        feed.watched = true;
        feed.note()
    }

    /// Cuts the open segment: the caller is going to wait.
    pub fn flush(&self) -> Note {
        let mut feed = self.feed();
        self.cut(&mut feed);
        if feed.ready.is_empty() { Note::Quiet } else { feed.note() }
    }

    /// There are no more tasks.
    pub fn seal(&self) -> Note {
        let mut feed = self.feed();
        self.cut(&mut feed);
        feed.sealed = true;
        feed.note()
    }

    /// The caller has taken more outcome segments, of so many bytes. The session is told when it
    /// matters to the cluster; else it sees it when it looks for another reason.
    pub fn consume(&self, segments: u32, bytes: usize) -> Note {
        let mut feed = self.feed();
        feed.consumed += segments;
        feed.consumed_bytes += bytes;
        if feed.consumed_bytes >= CONSUMED_BYTES { feed.note() } else { Note::Quiet }
    }

    /// Nothing more of it will run: tasks need not be given.
    pub(super) fn stop(&self) {
        self.feed().stopped = true;
    }

    /// The caller wants no more of it.
    pub fn cancel(&self, reason: &str) -> Note {
        let mut feed = self.feed();
        feed.cancel = Some(reason.to_owned());
        feed.note()
    }

    /// What the session has to know, after the caller told.
    pub fn take(&self) -> Taken {
        let mut feed = self.feed();
        feed.noted = false;
        if feed.spec.is_some() {
            self.cut(&mut feed);
        }
        feed.taken()
    }

    /// The same, but nothing is cut for it.
    pub fn take_cut(&self) -> Taken {
        let mut feed = self.feed();
        feed.noted = false;
        feed.taken()
    }

    /// The same, after a beat: an open segment that is as old as the beat is cut.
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

    /// Cuts the open segment. Its arguments are kept until its tasks have ended: that is the measure
    /// of how much is on its way.
    fn cut(&self, feed: &mut Feed) {
        if let Some(cut) = feed.writer.cut() {
            self.inbox.keep(self.part, cut.tasks, cut.segment.clone(), cut.stored);
            feed.ready.push(cut);
            feed.cuts += 1;
        }
    }
}

/// Consumed bytes that the session is told of at once: an eighth of what may be on its way.
const CONSUMED_BYTES: usize = DELIVER_BYTES_MAX / 8;

/// Longest encoded specification of a batch. With its context and first segment it makes up one
/// command, and this is what an entry has room for beside the longest of these, less 16 KiB for the
/// entry's own.
pub const SPEC_BYTES_MAX: usize = ENTRY_BYTES_MAX - SEGMENT_BYTES_MAX - (16 << 10);

/// How long a specification is when it is sent.
pub fn spec_bytes(spec: &BatchSpec) -> usize {
    let mut bytes = Vec::new();
    // Strings and numbers: nothing in it can refuse.
    _ = codec::encode(spec, &mut bytes);
    bytes.len()
}

impl Feed {
    #[inline]
    const fn note(&mut self) -> Note {
        if self.noted {
            return Note::Quiet;
        }
        self.noted = true;
        Note::Tell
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
