//! Single calls: `Parallel`s of one task. Single calls with equal specifications share a batch, so that each costs as much as
//! a task, not as a batch.
//!
//! The batch stays open for further calls, and is sealed after an idle period. Callers see no difference: each inbox gets one
//! outcome and its end. Cancelling a call cancels its task in the batch.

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
use crate::session::outbox::{Destination, Outbox, Taken};
use crate::session::outcomes::Outcomes;
use crate::session::writer::{Cut, Writer};

/// Most appends to one batch. Each leaves a record in the state until its tasks have ended, and all records are scanned when
/// a task ends.
const APPENDS_MAX: u32 = 512;

/// Most open batches, one per specification in current use.
const OPEN_MAX: usize = 16;

/// A batch without calls is sealed after this time. Pauses between calls in a loop are shorter, and a batch should not appear
/// to run for ever.
const IDLE: Duration = Duration::from_secs(1);

/// One batch of single calls.
#[derive(Debug)]
pub(super) struct Singles {
    spec: Arc<BatchSpec>,
    /// Calls without an outcome, by task index, from `first` on.
    calls: VecDeque<Option<Arc<Outbox>>>,
    first: u32,
    writer: Writer,
    appends: u32,
    /// The number of delivered outcome segments.
    pub(super) held: u32,
    /// When the last call left.
    empty_since: Instant,
}

/// The specification of the shared batch that this call can join, or `None` if it needs its own. Concurrency, range size and
/// failure limit mean nothing for one task, so they are normalized.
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

    /// Whether the batch is full, and a new one must follow.
    const fn is_long(&self) -> bool {
        self.appends >= APPENDS_MAX
    }

    /// Cuts the tasks added since the last cut into a segment.
    fn cut(&mut self) -> Option<Cut> {
        let cut = self.writer.cut()?;
        self.appends += 1;
        Some(cut)
    }

    /// Removes a call, with or without its outcome. Returns `None` if it was already removed.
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

    /// The call of `task`, unless it was removed.
    pub(super) fn call(&self, task: u32) -> Option<&Arc<Outbox>> {
        let at = task.checked_sub(self.first)? as usize;
        self.calls.get(at)?.as_ref()
    }

    /// Gives each call its outcome.
    ///
    /// # Errors
    /// A row cannot be extracted from `outcomes`.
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

    /// When to seal the batch if no call joins it. Returns `None` while it has calls.
    pub(super) fn idle_at(&self) -> Option<Instant> {
        self.calls.is_empty().then(|| self.empty_since + IDLE)
    }

    /// Ends all remaining calls.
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

    /// Adds the single call in `cut` to the open batch for `spec`.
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
        // Cannot fail: `begin_submits` runs before the loop.
        let Some(batch) = batch else { return };
        let fits =
            |singles: &Singles| singles.writer.fits(arguments.codec(), arguments.bytes().len(), 0);
        if !self.singles(&batch).is_some_and(fits) {
            self.send_singles(batch);
        }
        let Some(singles) = self.singles_mut(&batch) else { return };
        call.set_destination(Destination::Task(batch, singles.writer.tasks()));
        let mut strings = [&[][..]; ARITY_MAX];
        // This process wrote the segment, so the row is valid.
        let (tag, arity) = arguments.row(0, &mut strings).unwrap_or_default();
        if let Some(parts) = cut.needs.and_then(|needs| ChunkNeeds::of_first(&needs)) {
            singles.writer.maps(parts);
        }
        let strings = strings[..arity].iter().copied();
        singles.writer.push(arguments.codec(), tag, strings, &[], 0);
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

    /// Seals the batch at index `at` of `open_singles`.
    fn seal_singles(&mut self, at: usize) {
        let batch = self.open_singles.remove(at);
        self.send_singles(batch);
        self.events.push(Event::Seal { batch });
    }

    /// Seals the batches that have been idle for `IDLE`.
    pub(super) fn seal_idle_singles(&mut self, now: Instant) {
        for at in (0..self.open_singles.len()).rev() {
            let idle = self.singles(&self.open_singles[at]).and_then(Singles::idle_at);
            if idle.is_some_and(|idle| idle <= now) {
                self.seal_singles(at);
            }
        }
    }

    /// Cancels one single call.
    pub(super) fn leave_singles(&mut self, batch: BatchId, task: u32) {
        let now = self.now();
        if self.singles_mut(&batch).and_then(|singles| singles.leave(task, now)).is_some() {
            let range = TaskRange::new(task, task + 1);
            self.events.push(Event::CancelTasks { batch, range });
        }
    }
}
