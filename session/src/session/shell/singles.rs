//! Single calls: `Parallel`s of one task. Those that have their specification in common travel in one batch: each then
//! costs what a task costs, and not what a batch does.
//!
//! The batch stays open for those who come, and is sealed when nobody has come for a while. A caller
//! notices nothing of it: its exchange gets its one outcome and its end. Who wants no more of its call
//! cancels a task of the batch.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use allhands_common::id::BatchId;
use allhands_common::policy::{BatchSpec, Policy, Prefer};
use allhands_common::range::TaskRange;
use allhands_common::segment::{ARITY_MAX, Segment, SegmentError};
use allhands_common::time::Instant;
use allhands_scheduler::client::{End, Event};
use bytes::Bytes;

use super::{Opened, Shell};
use crate::session::needs::ChunkNeeds;
use crate::session::outbox::{Outbox, Place, Taken};
use crate::session::outcomes::Outcomes;
use crate::session::writer::{Cut, Writer};

/// Such a batch takes at most so many appends: each leaves a record in the state until its tasks have ended,
/// and all of them are looked at when one has.
const APPENDS_MAX: u32 = 512;

/// Batches that calls may join, at most: each is a specification that calls share just now.
const OPEN_MAX: usize = 16;

/// A batch without a call is sealed after so long: a pause between two calls of a loop is
/// shorter, and nobody wants to see a batch that runs for ever.
const IDLE: Duration = Duration::from_secs(1);

/// One batch of single calls.
#[derive(Debug)]
pub(super) struct Singles {
    spec: Arc<BatchSpec>,
    /// Calls without an outcome, by their task, from `first` on.
    calls: VecDeque<Option<Arc<Outbox>>>,
    first: u32,
    writer: Writer,
    appends: u32,
    /// Outcome segments handed on.
    pub(super) held: u32,
    /// Since when it has no call.
    empty_since: Instant,
}

/// What the calls of such a batch share, if one that begins so may join it: it has one task, so that how many of
/// them run at once, how they are cut and how many may fail means nothing.
pub(super) fn shared_spec(outbox: &Outbox, taken: &Taken) -> Option<BatchSpec> {
    let (spec, context) = taken.open.as_ref()?;
    let lone = |cut: &Cut| cut.tasks == 1 && cut.mentions.is_empty();
    let one_task = taken.sealed && matches!(&taken.segments[..], [only] if lone(only));
    let alone = one_task && outbox.inbox.is_of_one_part();
    let Policy { deadline_ms, prefer, batch_size, .. } = &spec.policy;
    let whole = deadline_ms.is_some() || *prefer == Prefer::Threads;
    if !alone || whole || !context.is_empty() || taken.cancel.is_some() {
        return None;
    }
    let policy = Policy {
        n_jobs: -1,
        fail_after: None,
        errors_count: false,
        batch_size: batch_size.map(|_| 1),
        ..spec.policy.clone()
    };
    Some(BatchSpec { policy, ..spec.clone() })
}

impl Singles {
    fn new(spec: Arc<BatchSpec>, now: Instant) -> Self {
        Self {
            spec,
            calls: VecDeque::new(),
            first: 0,
            writer: Writer::default(),
            appends: 0,
            held: 0,
            empty_since: now,
        }
    }

    /// Whether another has to follow it.
    const fn is_long(&self) -> bool {
        self.appends >= APPENDS_MAX
    }

    /// The tasks that came, as one segment.
    fn cut(&mut self) -> Option<Cut> {
        let cut = self.writer.cut()?;
        self.appends += 1;
        Some(cut)
    }

    /// A call leaves, with its outcome or without; `None` when it has left before.
    fn leave(&mut self, task: u32, now: Instant) -> Option<Arc<Outbox>> {
        let at = task.checked_sub(self.first)? as usize;
        let call = self.calls.get_mut(at)?.take();
        while let Some(None) = self.calls.front() {
            self.calls.pop_front();
            self.first += 1;
        }
        if self.calls.is_empty() {
            self.empty_since = now;
        }
        call
    }

    /// Whose task it is, if it has not left.
    pub(super) fn call(&self, task: u32) -> Option<&Arc<Outbox>> {
        let at = task.checked_sub(self.first)? as usize;
        self.calls.get(at)?.as_ref()
    }

    /// Gives each call its outcome.
    ///
    /// # Errors
    /// A row of the outcomes cannot be had.
    pub(super) fn deliver(
        &mut self,
        range: TaskRange,
        outcomes: &Outcomes,
        now: Instant,
    ) -> Result<(), SegmentError> {
        self.held += 1;
        for (row, task) in (range.start..range.end).enumerate() {
            let row = u32::try_from(row).unwrap_or(u32::MAX);
            let one = match range.len() {
                1 => outcomes.clone(),
                _ => outcomes.one(row)?,
            };
            if let Some(call) = self.leave(task, now) {
                call.inbox.finish(call.part, one);
            }
        }
        Ok(())
    }

    /// When nobody will have come for long enough, if nobody comes.
    pub(super) fn idle_at(&self) -> Option<Instant> {
        self.calls.is_empty().then(|| self.empty_since + IDLE)
    }

    /// The batch has ended: so have the calls in it.
    pub(super) fn end(self, end: &End) {
        for call in self.calls.into_iter().flatten() {
            call.inbox.end(call.part, end.clone());
        }
    }
}

impl Shell {
    pub(super) fn singles(&self, batch: &BatchId) -> Option<&Singles> {
        match self.batches.get(batch)? {
            Opened::Singles(singles) => Some(singles),
            Opened::Call(..) => None,
        }
    }

    fn singles_mut(&mut self, batch: &BatchId) -> Option<&mut Singles> {
        match self.batches.get_mut(batch)? {
            Opened::Singles(singles) => Some(singles),
            Opened::Call(..) => None,
        }
    }

    /// A call of one task, which is in `cut`, joins those of its specification.
    pub(super) fn join_singles(&mut self, call: Arc<Outbox>, spec: BatchSpec, cut: Cut) {
        let Ok(arguments) = Segment::parse(cut.segment) else {
            let end = End::Unreadable("its argument segment is damaged".into());
            return call.inbox.end(call.part, end);
        };
        let is_theirs =
            |batch: &BatchId| self.singles(batch).is_some_and(|known| *known.spec == spec);
        let batch = match self.open_singles.iter().position(is_theirs) {
            Some(at) if self.singles(&self.open_singles[at]).is_some_and(Singles::is_long) => {
                self.seal_singles(at);
                self.open_singles(spec)
            }
            Some(at) => Some(self.open_singles[at]),
            None => self.open_singles(spec),
        };
        // Names were given before links are listened to.
        let Some(batch) = batch else { return };
        let fits =
            |singles: &Singles| singles.writer.fits(arguments.codec(), arguments.bytes().len(), 0);
        if !self.singles(&batch).is_some_and(fits) {
            self.send_singles(batch);
        }
        let Some(singles) = self.singles_mut(&batch) else { return };
        call.set_place(Place::Task(batch, singles.writer.tasks()));
        let mut strings = [&[][..]; ARITY_MAX];
        // What its own caller has written can be read.
        let (tag, arity) = arguments.row(0, &mut strings).unwrap_or_default();
        if let Some(parts) = cut.needs.and_then(|needs| ChunkNeeds::of_first(&needs)) {
            singles.writer.maps(parts);
        }
        let strings = strings[..arity].iter().copied();
        singles.writer.push((arguments.codec(), tag), strings, &[], 0);
        singles.calls.push_back(Some(call));
        if singles.writer.is_due() {
            self.send_singles(batch);
        }
    }

    fn open_singles(&mut self, spec: BatchSpec) -> Option<BatchId> {
        if self.open_singles.len() >= OPEN_MAX {
            self.seal_singles(0);
        }
        let (batch, sequence) = self.session.submits.name_batch()?;
        let (spec, now) = (Arc::new(spec), self.now());
        self.batches.insert(batch, Opened::Singles(Box::new(Singles::new(Arc::clone(&spec), now))));
        self.open_singles.push(batch);
        let (call, context) = (sequence, Bytes::new());
        let kept = false;
        self.events.push(Event::Open { batch, sequence, call, spec, context, kept });
        Some(batch)
    }

    /// Sends the calls that have joined a batch.
    pub(super) fn send_singles(&mut self, batch: BatchId) {
        if let Some(cut) = self.singles_mut(&batch).and_then(Singles::cut) {
            self.append(batch, cut);
        }
    }

    /// Nobody joins the batch in this place of the list any more.
    fn seal_singles(&mut self, at: usize) {
        let batch = self.open_singles.remove(at);
        self.send_singles(batch);
        self.events.push(Event::Seal { batch });
    }

    /// Seals those that have had no call for long enough.
    pub(super) fn seal_idle_singles(&mut self, now: Instant) {
        for at in (0..self.open_singles.len()).rev() {
            let idle = self.singles(&self.open_singles[at]).and_then(Singles::idle_at);
            if idle.is_some_and(|idle| idle <= now) {
                self.seal_singles(at);
            }
        }
    }

    /// The caller of a task wants no more of it.
    pub(super) fn leave_singles(&mut self, batch: BatchId, task: u32) {
        let now = self.now();
        if self.singles_mut(&batch).and_then(|singles| singles.leave(task, now)).is_some() {
            let range = TaskRange::new(task, task + 1);
            self.events.push(Event::CancelTasks { batch, range });
        }
    }
}
