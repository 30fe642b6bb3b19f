//! Executors that are slow to start lend their slots to others.
//!
//! An executor's start may spend minutes installing dependencies. The executor keeps its assigned
//! tasks, memory and GPUs meanwhile. Once it has started, it is first in line for slots, and runs
//! its tasks only when it has slots again.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{AttemptId, ExecutorId};
use allhands_common::resources::{Resources, is_saving_after};
use allhands_common::sorted::SortedSet;
use allhands_common::time::Instant;

use super::executors::{Executor, ExecutorKind};
use super::holdings::Piece;
use super::schedule::SPARE_EXECUTORS;
use super::{Agent, AgentAction};

/// How long a starting executor holds its slots. An ordinary start finishes within this time, and
/// needs the slots' cores.
const SLOT_LENDING_DELAY: Duration = Duration::from_millis(500);

/// How long a starting executor holds its slots if another user also has executors here. The delay
/// is longer, because that user's tasks could keep a lent slot for hours.
const MULTI_USER_LENDING_DELAY: Duration = Duration::from_secs(3);

/// How many executors per slot may be starting with work assigned. A few more are allowed, if no
/// other executor of their kind is starting.
const STARTS_PER_SLOT: usize = 2;

/// How far an executor's start has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The executor is starting, and holds its slots until this time.
    Starting(Instant),
    /// The executor is still starting, and has lent its slots.
    StartingSlowly,
    /// The executor has started, and has been waiting for slots since this time.
    AwaitingSlots(Instant),
    /// The executor runs the tasks that it is given.
    Ready,
}

impl Phase {
    /// Whether the executor holds no slots, even if it has pieces.
    pub(crate) const fn lends_slots(self) -> bool {
        matches!(self, Self::StartingSlowly | Self::AwaitingSlots(_))
    }

    pub(crate) const fn has_started(self) -> bool {
        matches!(self, Self::AwaitingSlots(_) | Self::Ready)
    }
}

impl Agent {
    /// The phase in which a new executor begins.
    pub(crate) fn first_phase(&self, now: Instant, kind: &ExecutorKind) -> Phase {
        let is_shared = self.executors.values().any(|other| other.kind.owner != kind.owner);
        Phase::Starting(now + if is_shared { MULTI_USER_LENDING_DELAY } else { SLOT_LENDING_DELAY })
    }

    /// Handles the end of an executor's handshake.
    pub(crate) fn handle_executor_started(
        &mut self,
        now: Instant,
        id: ExecutorId,
        out: &mut Vec<AgentAction>,
    ) {
        let Some(executor) = self.executors.get_mut(&id) else { return };
        self.programs.reset_failed_starts(executor.kind.program);
        match executor.phase {
            Phase::Starting(_) => self.make_ready(now, id, out),
            Phase::StartingSlowly => {
                executor.phase = Phase::AwaitingSlots(now);
            }
            Phase::AwaitingSlots(_) | Phase::Ready => {}
        }
    }

    fn make_ready(&mut self, now: Instant, id: ExecutorId, out: &mut Vec<AgentAction>) {
        let Some(executor) = self.executors.get_mut(&id) else { return };
        executor.phase = Phase::Ready;
        let pieces: Vec<Piece> = executor.pieces().iter().map(|loaded| loaded.piece).collect();
        for piece in pieces {
            self.send_load(now, id, piece, out);
        }
    }

    /// Frees the slots of starts that take long, and gives free slots to executors that have
    /// started.
    pub(crate) fn advance_starts(&mut self, now: Instant, out: &mut Vec<AgentAction>) {
        for executor in self.executors.values_mut() {
            match executor.phase {
                Phase::Starting(until) if until <= now => {
                    executor.phase = Phase::StartingSlowly;
                    self.free.cpus += core::mem::take(&mut executor.allocated.cpus);
                }
                Phase::Starting(_)
                | Phase::StartingSlowly
                | Phase::AwaitingSlots(_)
                | Phase::Ready => {}
            }
        }
        loop {
            let mut parked = self
                .executors
                .iter_mut()
                .filter(|(_, executor_state)| executor_state.is_awaiting_slots());
            let fits =
                parked.find(|(_, executor_state)| executor_state.lent_slots() <= self.free.cpus);
            let Some((&id, executor)) = fits else { return };
            executor.allocated.cpus = executor.lent_slots();
            self.free.cpus -= executor.allocated.cpus;
            drop(parked);
            self.make_ready(now, id, out);
        }
    }

    pub(crate) fn next_phase_deadline(&self) -> Option<Instant> {
        let ends = self.executors.values().filter_map(|executor| match executor.phase {
            Phase::Starting(until) => Some(until),
            Phase::StartingSlowly | Phase::AwaitingSlots(_) | Phase::Ready => None,
        });
        ends.min()
    }

    /// Whether free slots are kept for an executor that has started.
    pub(crate) fn is_saving_for_executor(&self, now: Instant) -> bool {
        self.executors
            .values()
            .any(|executor| matches!(executor.phase, Phase::AwaitingSlots(since) if is_saving_after(now.since(since))))
    }

    /// Whether another executor of `kind` may start. It may not use slots that starting executors
    /// of the same kind have lent.
    pub(crate) fn may_start(&self, kind: &ExecutorKind, need: &Resources) -> bool {
        let unready = || self.executors.values().filter(|one| !one.is_ready() && one.is_busy());
        let alike = || unready().filter(|one| one.kind == *kind);
        let spare = if alike().next().is_none() { SPARE_EXECUTORS } else { 0 };
        alike().map(Executor::lent_slots).sum::<u32>() + need.cpus <= self.free.cpus
            && unready().count() < STARTS_PER_SLOT * self.config.resources.cpus as usize + spare
    }

    /// The attempts that wait only for their program to be fetched, or for a slow executor to
    /// start.
    pub(crate) fn starting_attempts(&self) -> Vec<AttemptId> {
        let slow =
            || self.executors.values().filter(|executor| executor.phase == Phase::StartingSlowly);
        let is_slow = |kind: &ExecutorKind| slow().any(|executor| executor.kind == *kind);
        let waiting = self.waiting_pieces.iter().copied().filter(|piece| {
            self.requirements_of(*piece)
                .is_some_and(|(kind, _)| self.programs.is_fetching(kind.program) || is_slow(&kind))
        });
        let loaded = slow().flat_map(Executor::pieces).map(|loaded| loaded.piece);
        let all: SortedSet<AttemptId> = waiting.chain(loaded).map(|piece| piece.attempt).collect();
        let others =
            || self.executors.values().filter(|executor| executor.phase != Phase::StartingSlowly);
        all.into_iter().filter(|id| !others().any(|executor| executor.has_tasks_of(*id))).collect()
    }
}

impl Executor {
    pub(crate) fn is_ready(&self) -> bool {
        self.phase == Phase::Ready
    }

    pub(crate) const fn is_awaiting_slots(&self) -> bool {
        matches!(self.phase, Phase::AwaitingSlots(_))
    }

    /// The slots that its pieces need, and that it does not hold.
    fn lent_slots(&self) -> u32 {
        if self.phase.lends_slots() && self.is_busy() { self.required.cpus } else { 0 }
    }
}
