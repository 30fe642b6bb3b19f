//! The order in which batches with ready tasks get a slot.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

use allhands_common::id::BatchId;

use super::OpenBatch;
use crate::batch::CallerId;

/// Where a batch stands. The lowest comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Tasks that need no slot wait behind none that do.
    needs_slots: bool,
    priority: Reverse<i16>,
    /// The calls of tasks come first, so that few tasks wait at once. Each of those has a thread.
    depth: Reverse<u32>,
    /// Batches that are otherwise equal take turns.
    turn: u64,
}

impl Rank {
    const LAST: Self =
        Self { needs_slots: true, priority: Reverse(i16::MIN), depth: Reverse(0), turn: u64::MAX };
}

/// The keys under which a batch is queued.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    rank: Rank,
    awaited_by: Option<CallerId>,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    all: BTreeMap<Rank, BatchId>,
    /// Those that a task may be waiting for.
    awaited: BTreeMap<(CallerId, Rank), BatchId>,
    turns: u64,
}

impl Queue {
    /// Puts `open` into the queue if it has ready tasks, and takes it out otherwise.
    pub(super) fn update(&mut self, open: &mut OpenBatch) {
        if open.place.is_some() == open.ready.is_empty() {
            self.send_to_back(open);
        }
    }

    /// Like [`update`](Self::update), but the batch loses its turn.
    pub(super) fn send_to_back(&mut self, open: &mut OpenBatch) {
        if let Some(Place { rank, awaited_by }) = open.place.take() {
            self.all.remove(&rank);
            awaited_by.map(|caller| self.awaited.remove(&(caller, rank)));
        }
        if open.ready.is_empty() {
            return;
        }

        self.turns += 1;
        let (batch, awaited_by) = (&open.batch, open.awaited_by);
        let rank = Rank {
            needs_slots: batch.needs_slots(),
            priority: Reverse(batch.priority()),
            depth: Reverse(batch.origin.depth),
            turn: self.turns,
        };
        self.all.insert(rank, batch.id);
        self.awaited.extend(awaited_by.map(|caller| ((caller, rank), batch.id)));
        open.place = Some(Place { rank, awaited_by });
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = BatchId> {
        self.all.values().copied()
    }

    /// The first batch of each caller.
    pub(super) fn first_of_each_caller(&self) -> impl Iterator<Item = (CallerId, BatchId)> {
        let first = self.awaited.first_key_value();
        let each = std::iter::successors(first, |((caller, _), _)| {
            self.awaited.range((Bound::Excluded((*caller, Rank::LAST)), Bound::Unbounded)).next()
        });
        each.map(|((caller, _), batch)| (*caller, *batch))
    }
}
