//! Who waits for which outcome: tasks that are made of it, tasks that have begun and ask for it, clients.
//!
//! Each waits at the task at the end of those that the one it names was forwarded to, and is looked at again
//! when that one has ended. Nothing of this is replicated: a new leader finds the first kind in the state, is
//! told of the second by the workers' inventories, and of the third by the clients.

pub(super) mod chains;
pub(super) mod check;
pub(super) mod cycles;
pub(super) mod deadlocks;
pub(super) mod defers;
pub(super) mod failures;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::bulk::Bulk;
use allhands_common::execution::{Awaited, Given, Need, STRETCHES};
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{BatchId, SessionId, TaskId, WorkerId};
use allhands_common::limit::AWAITED_MAX;
use allhands_common::range::TaskRange;
use allhands_common::time::Instant;
use allhands_common::wire::history::QueuedFor;
use allhands_common::wire::record::End;
use allhands_common::wire::worker::Order;

use self::deadlocks::DeadlockCheck;
use super::{Dispatcher, Timer};
use crate::state::{Batch, Fate, FaultKind, unknown_execution};
use crate::{Action, Command, State};

/// How long a task may be named that nobody has heard of: what opens its batch may be on its way.
const UNHEARD_GRACE: Duration = Duration::from_secs(5);

/// What an order that gives an outcome counts in a message besides the outcome.
const GIVE_BYTES: usize = 4 * 80;

/// Somebody who waits for an outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Watcher {
    /// A task that starts after it.
    Dependant {
        task: TaskId,
        need: Need,
        /// The one that it names.
        named: TaskId,
    },
    /// Blocked tasks of a worker.
    Worker(WorkerId, Awaited),
    /// A client.
    Session(SessionId, Awaited),
}

/// Everything that waits for outcomes.
#[derive(Debug, Default)]
pub(super) struct Graph {
    pub(super) watchers: BTreeMap<TaskId, BTreeSet<Watcher>>,
    /// Tasks that have begun and wait.
    pub(super) blocked: BTreeMap<TaskId, Waits>,
    /// Outcomes that clients get at the end of this step.
    pub(super) given: BTreeMap<SessionId, Vec<Awaited>>,
    /// How many each client awaits.
    pub(super) awaited: BTreeMap<SessionId, usize>,
    /// Tasks that end at the end of this step, because they wait for what will never come.
    pub(super) hopeless: Vec<(TaskId, Cause)>,
    /// Tasks that were named in this step and that nobody has heard of.
    pub(super) unheard: Vec<TaskId>,
    /// How far those that are named and were forwarded have been followed: each forward is gone once, however many come.
    ends: BTreeMap<TaskId, TaskId>,
    deadlock_check: DeadlockCheck,
}

impl Graph {
    /// The task at the end of those that `task` was forwarded to, itself as a rule, and what became of it.
    fn follow<'a>(&mut self, state: &'a State, task: TaskId) -> (TaskId, Fate<'a>) {
        let so_far = self.so_far(task);
        let (end, fate) = state.follow(so_far);
        if end != so_far {
            self.ends.insert(task, end);
        }
        (end, fate)
    }

    /// Somebody waits: follows what they wait for, as far as it goes now.
    fn advance(&mut self, state: &State, awaited: Awaited) {
        if awaited.follow {
            self.follow(state, awaited.task);
        }
    }

    /// Some need not be told any more.
    fn unwatch(&mut self, gone: impl Fn(&Watcher) -> bool) {
        self.watchers.retain(|_, watchers| {
            watchers.retain(|by| !gone(by));
            !watchers.is_empty()
        });
    }

    /// Where a task leads, as far as it was followed.
    fn so_far(&self, task: TaskId) -> TaskId {
        self.ends.get(&task).copied().unwrap_or(task)
    }

    /// Nobody can name the tasks of a batch any more.
    pub(super) fn forget(&mut self, batch: BatchId) {
        let at = |index| TaskId { batch, index };
        self.ends.extract_if(at(0)..=at(u32::MAX), |_, _| true).for_each(drop);
    }

    /// Where the outcome of a task is waited for.
    pub(super) fn end_of(&self, state: &State, awaited: Awaited) -> TaskId {
        match awaited.follow {
            true => state.follow(self.so_far(awaited.task)).0,
            false => state.same_as(awaited.task),
        }
    }

    /// Where whoever asks has to wait, and whether nobody has heard of that task; `None`: there is an answer.
    pub(super) fn wait_at(
        &self,
        state: &State,
        owner: Option<&str>,
        awaited: Awaited,
    ) -> Option<(TaskId, bool)> {
        if owner.is_some() && !may_read(state, owner, awaited.task) {
            return None;
        }
        let end = self.end_of(state, awaited);
        match state.fate(end) {
            Fate::Unfinished => Some((end, false)),
            Fate::Unknown if !state.batches.contains_key(&end.batch) => Some((end, true)),
            Fate::Unknown
            | Fate::Value
            | Fate::Fault(_)
            | Fate::Stopped(_)
            | Fate::Forwarded(_) => None,
        }
    }
}

/// What a task that has begun waits for.
#[derive(Debug)]
pub(super) struct Waits {
    pub(super) on: Vec<Awaited>,
    /// Whether it would wait for itself, and is told so.
    pub(super) stuck: bool,
}

/// What a dependant may hope for.
enum DependencyState {
    Met,
    Pending,
    Failed(Cause),
}

impl Dispatcher {
    /// Lets those of the tasks `range` wait that name others which have not ended.
    pub(super) fn depend(&mut self, state: &State, id: BatchId, range: TaskRange) {
        let Some(links) = state.batches.get(&id).and_then(Batch::links) else { return };
        for (index, named) in links.mentions.range(range.start..range.end) {
            let task = TaskId { batch: id, index: *index };
            let needs: BTreeSet<&(TaskId, Need)> =
                named.iter().filter(|(_, need)| need.waits()).collect();
            let (mut waits, mut hopeless) = (0, None);
            for (on, need) in needs {
                match self.check_dependency(state, task, *on, *need) {
                    DependencyState::Met => {}
                    DependencyState::Pending => waits += 1,
                    DependencyState::Failed(cause) => hopeless = Some(cause),
                }
            }
            if waits == 0 && hopeless.is_none() {
                // They were there when it was submitted, or this leader does not know since when they are.
                if self.awaited_workers.is_some() && named.iter().any(|(_, need)| need.waits()) {
                    self.note_ready(state, id, *index);
                }
                continue;
            }
            let Some(active) = self.activate(state, id) else { return };
            if !active.hold_back(*index, waits) {
                continue;
            }
            match hopeless {
                Some(cause) => self.fail_dependant(task, cause),
                None => self.look_for_cycle(state, task),
            }
        }
    }

    /// A task waits for what will never come: it ends at the end of this step.
    pub(super) fn fail_dependant(&mut self, task: TaskId, cause: Cause) {
        let active = self.active.get_mut(&task.batch).filter(|active| active.waits(task.index));
        if let Some(active) = active {
            active.give_up(task.index);
            self.graph.hopeless.push((task, cause));
        }
    }

    /// What `task` may hope for of a task that it names; it is told when there is more.
    fn check_dependency(
        &mut self,
        state: &State,
        task: TaskId,
        named: TaskId,
        need: Need,
    ) -> DependencyState {
        let (end, fate) = match crate::planted("forwarded_not_followed") {
            true => (named, state.fate(named)),
            false => self.graph.follow(state, named),
        };
        let owner = owner_of(state, task);
        if !may_read(state, owner, named) || end != named && !may_read(state, owner, end) {
            return DependencyState::Failed(unreadable(named));
        }
        match (fate, need) {
            (Fate::Value, _) => DependencyState::Met,
            (Fate::Forwarded(_), _) if crate::planted("forwarded_not_followed") => {
                DependencyState::Met
            }
            (Fate::Fault(FaultKind::Returned | FaultKind::ReturnedErr(_)), Need::Returned) => {
                DependencyState::Met
            }
            (Fate::Fault(_) | Fate::Stopped(_), Need::End) => DependencyState::Met,
            (Fate::Unknown, _) if state.batches.contains_key(&end.batch) => {
                DependencyState::Failed(expired(named))
            }
            (Fate::Unknown | Fate::Unfinished | Fate::Forwarded(_), _) => {
                self.watch(end, Watcher::Dependant { task, need, named }, fate == Fate::Unknown);
                DependencyState::Pending
            }
            (Fate::Fault(_) | Fate::Stopped(_), _) => DependencyState::Failed(failed(end, fate)),
        }
    }

    fn watch(&mut self, end: TaskId, watcher: Watcher, unheard: bool) {
        self.graph.watchers.entry(end).or_default().insert(watcher);
        if unheard {
            self.graph.unheard.push(end);
        }
    }

    /// Tasks have ended, in any way, or can be no more: who waits for them is looked at.
    pub(super) fn release(&mut self, state: &State, batch: BatchId, range: TaskRange) {
        let at = |index| TaskId { batch, index };
        let ended = self.graph.watchers.range(at(range.start)..at(range.end.min(STRETCHES)));
        let stretches = self.graph.watchers.range(at(STRETCHES)..=at(u32::MAX));
        let ended: Vec<TaskId> = ended.chain(stretches).map(|(task, _)| *task).collect();
        let mut changed = BTreeSet::new();
        for end in ended {
            for watcher in self.graph.watchers.remove(&end).unwrap_or_default() {
                match watcher {
                    Watcher::Dependant { task, need, named } => {
                        changed.insert(task.batch);
                        self.recheck_dependant(state, task, named, need);
                    }
                    Watcher::Worker(worker, awaited) => self.answer_again(state, worker, awaited),
                    Watcher::Session(session, awaited) => {
                        self.count_awaited(session, false);
                        self.answer_client(state, session, awaited);
                    }
                }
            }
        }
        changed.into_iter().for_each(|batch| self.requeue(state, batch));
    }

    /// One of the tasks that a dependant names has ended.
    fn recheck_dependant(&mut self, state: &State, task: TaskId, named: TaskId, need: Need) {
        let waits = self.active.get(&task.batch).is_some_and(|a| a.waits(task.index));
        let unfinished = state.fate(task) == Fate::Unfinished;
        if !waits || !unfinished {
            return;
        }
        match self.check_dependency(state, task, named, need) {
            DependencyState::Pending => self.look_for_cycle(state, task),
            DependencyState::Met => {
                let active = self.active.get_mut(&task.batch);
                if active.is_some_and(|active| active.dependency_met(task.index)) {
                    self.note_ready(state, task.batch, task.index);
                    let one = TaskRange::new(task.index, task.index + 1);
                    self.records.became_ready(task.batch, one, self.records.now);
                }
                self.apply_delay(state, task.batch, TaskRange::new(task.index, task.index + 1));
            }
            DependencyState::Failed(cause) => self.fail_dependant(task, cause),
        }
    }

    /// At the end of a step: ends the tasks that wait for what will not come, and sees to those of which
    /// nobody has heard.
    pub(super) fn settle_graph(&mut self, now: Instant, state: &State, out: &mut Vec<Action>) {
        for (TaskId { batch, index }, cause) in core::mem::take(&mut self.graph.hopeless) {
            let range = TaskRange::new(index, index + 1);
            if let Some(known) = state.batches.get(&batch) {
                self.records.not_run(batch, known, range, End::Hopeless, QueuedFor::Slot);
            }
            let failed = Failed { cause, worker: None, attempt: None, tries: 0 };
            out.push(Action::Propose(Command::Fail { batch, range, failed }));
        }
        for task in core::mem::take(&mut self.graph.unheard) {
            self.timers.set(now + UNHEARD_GRACE, Timer::Unheard(task));
        }
        for (session, of) in core::mem::take(&mut self.graph.given) {
            self.to_notify.messaged.insert(session);
            out.push(Action::Give { session, of });
        }
    }

    /// Nobody has told of a task that others name: it was forgotten, or never was.
    pub(super) fn check_unheard(&mut self, state: &State, task: TaskId) {
        if state.fate(task) != Fate::Unknown {
            return;
        }
        for watcher in self.graph.watchers.remove(&task).unwrap_or_default() {
            match watcher {
                Watcher::Dependant { task, named, .. } => self.fail_dependant(task, expired(named)),
                // The shell finds nothing, and says so.
                Watcher::Worker(worker, awaited) => self.give_worker(state, worker, awaited),
                Watcher::Session(session, awaited) => {
                    self.count_awaited(session, false);
                    self.graph.given.entry(session).or_default().push(awaited);
                }
            }
        }
    }

    /// A client asks for outcomes.
    pub(super) fn client_awaits(&mut self, state: &State, session: SessionId, of: Vec<Awaited>) {
        for awaited in of {
            if self.graph.awaited.get(&session).copied().unwrap_or(0) < AWAITED_MAX {
                self.answer_client(state, session, awaited);
            }
        }
    }

    /// A client waits for these no more.
    pub(super) fn client_unawaits(&mut self, state: &State, session: SessionId, of: &[Awaited]) {
        for awaited in of {
            let end = self.graph.end_of(state, *awaited);
            if let Some(watchers) = self.graph.watchers.get_mut(&end)
                && watchers.remove(&Watcher::Session(session, *awaited))
            {
                if watchers.is_empty() {
                    self.graph.watchers.remove(&end);
                }
                self.count_awaited(session, false);
            }
        }
    }

    /// A client waits for nothing any more: it is gone, or says anew what it waits for.
    pub(super) fn forget_awaited(&mut self, session: SessionId) {
        if self.graph.awaited.remove(&session).is_some() {
            self.graph.unwatch(|by| matches!(by, Watcher::Session(of, _) if *of == session));
        }
    }

    /// A worker has none of its tasks any more. Their next attempts make the same calls: an answer to the former ones
    /// could say that such a call does not exist, while it is on its way.
    pub(super) fn forget_watches(&mut self, worker: WorkerId) {
        self.graph.unwatch(|by| matches!(by, Watcher::Worker(of, _) if *of == worker));
    }

    fn count_awaited(&mut self, session: SessionId, more: bool) {
        let count = self.graph.awaited.entry(session).or_insert(0);
        *count = if more { *count + 1 } else { count.saturating_sub(1) };
        if *count == 0 {
            self.graph.awaited.remove(&session);
        }
    }

    fn answer_client(&mut self, state: &State, session: SessionId, awaited: Awaited) {
        let owner = state.sessions.get(&session).map(|known| known.owner.as_str());
        self.graph.advance(state, awaited);
        if let Some((end, unheard)) = self.graph.wait_at(state, owner, awaited) {
            let watcher = Watcher::Session(session, awaited);
            let new = self.graph.watchers.get(&end).is_none_or(|all| !all.contains(&watcher));
            self.watch(end, watcher, unheard);
            if new {
                self.count_awaited(session, true);
            }
        } else {
            self.graph.given.entry(session).or_default().push(awaited);
        }
    }

    /// A task of a worker has begun and waits for outcomes.
    pub(super) fn block(
        &mut self,
        state: &State,
        worker: WorkerId,
        task: TaskId,
        mut on: Vec<Awaited>,
    ) {
        let owner = owner_of(state, task);
        on.retain(|awaited| {
            let may = owner.is_none() || may_read(state, owner, awaited.task);
            if !may {
                self.refuse(worker, owner, *awaited);
            }
            may
        });
        for awaited in &on {
            if !self.was_given(worker, *awaited) {
                self.answer_worker(state, worker, *awaited);
            }
        }
        // Each inventory says it again: what is new is the first time, and each answer that has come.
        let known = self.graph.blocked.get(&task).filter(|known| known.on == on);
        let (new, stuck) = (known.is_none(), known.is_some_and(|known| known.stuck));
        self.graph.blocked.insert(task, Waits { on, stuck });
        if stuck || new && self.stays_stuck(state, task) {
            self.tell_stuck(state, worker, task);
        }
    }

    /// A task goes on, or is with that worker no more.
    pub(super) fn unblock(&mut self, batch: BatchId, range: TaskRange) {
        let at = |index| TaskId { batch, index };
        let gone = self.graph.blocked.range(at(range.start)..at(range.end));
        let gone: Vec<TaskId> = gone.map(|(task, _)| *task).collect();
        gone.iter().for_each(|task| _ = self.graph.blocked.remove(task));
    }

    pub(super) fn answer_worker(&mut self, state: &State, worker: WorkerId, awaited: Awaited) {
        self.graph.advance(state, awaited);
        // A worker runs the tasks of many owners: who may not read it was refused when it blocked.
        match self.graph.wait_at(state, None, awaited) {
            Some((end, unheard)) => self.watch(end, Watcher::Worker(worker, awaited), unheard),
            None => self.give_worker(state, worker, awaited),
        }
    }

    /// Tasks of a worker want to be told of outcomes.
    pub(super) fn watch_for(
        &mut self,
        state: &State,
        worker: WorkerId,
        owner: &str,
        all: Vec<Awaited>,
    ) {
        // Said again and again until the answer has come.
        for of in all {
            if self.was_given(worker, of) {
                continue;
            }
            match may_read(state, Some(owner), of.task) {
                true => self.answer_worker(state, worker, of),
                false => self.refuse(worker, Some(owner), of),
            }
        }
    }

    /// A task of a worker looks whether an outcome is there.
    pub(super) fn look_up(&mut self, state: &State, worker: WorkerId, owner: &str, of: Awaited) {
        if !may_read(state, Some(owner), of.task) {
            return self.refuse(worker, Some(owner), of);
        }
        match self.graph.wait_at(state, None, of) {
            Some(_) => self.order(worker, Order::NotYet { of }),
            None => self.give_worker(state, worker, of),
        }
    }

    pub(super) fn give_worker(&mut self, state: &State, id: WorkerId, of: Awaited) {
        let bytes = outcome_bytes(state, of.task) + GIVE_BYTES;
        self.order_sized(id, give(owner_of(state, of.task), of), bytes);
        // Nothing is sent to one that is away.
        if let Some(worker) = self.workers.get_mut(&id).filter(|worker| worker.present) {
            let number = worker.sent + 1 + worker.cuts.len() as u64;
            worker.given.insert(of, number);
        }
    }

    /// Tasks of `owner` ask for what they may not read: the shell says so, to them alone.
    fn refuse(&mut self, id: WorkerId, owner: Option<&str>, of: Awaited) {
        self.order_sized(id, give(owner, of), GIVE_BYTES);
    }

    /// Whether an answer is on its way.
    pub(super) fn was_given(&self, worker: WorkerId, awaited: Awaited) -> bool {
        self.workers.get(&worker).is_some_and(|worker| worker.given.contains_key(&awaited))
    }

    /// Whether a task that has begun waits for others.
    pub(super) fn is_blocked(&self, task: TaskId) -> Option<&[Awaited]> {
        self.graph.blocked.get(&task).map(|waits| waits.on.as_slice())
    }
}

/// The answer to a question of tasks of `owner`; the shell puts the outcome in.
fn give(owner: Option<&str>, of: Awaited) -> Order {
    Order::Give { owner: owner.map(Into::into), given: unfilled(of) }
}

/// An answer without what it says.
pub(super) fn unfilled(of: Awaited) -> Given {
    Given { of, first: 0, outcome: Bulk::default() }
}

/// Bytes of a kept task's outcome, or of a stretch, about.
pub(super) fn outcome_bytes(state: &State, task: TaskId) -> usize {
    if task.stretch().is_some() {
        return state.stretch_of(task).map_or(0, |all| all.bytes as usize);
    }
    let (end, _) = state.follow(task);
    state.outcome_of(end).map_or(0, |outcome| (outcome.bytes / outcome.tasks.len().max(1)) as usize)
}

/// The name in the certificate of whoever opened a task's job.
fn owner_of(state: &State, task: TaskId) -> Option<&str> {
    state.job_by_batch(&task.batch).map(|job| job.owner.as_str())
}

/// Whether a job of `owner` may have the outcome of a task, as far as that is known.
fn may_read(state: &State, owner: Option<&str>, task: TaskId) -> bool {
    let theirs = owner_of(state, task);
    theirs.is_none() || theirs == owner
}

fn expired(task: TaskId) -> Cause {
    Cause::Expired { message: unknown_execution(task) }
}

fn unreadable(task: TaskId) -> Cause {
    Cause::Expired { message: format!("execution {task} is of a job of another identity") }
}

/// Why a dependant of `end` does not run.
fn failed(end: TaskId, fate: Fate<'_>) -> Cause {
    let (root, message) = match fate {
        Fate::Fault(FaultKind::Failed { root, message }) => (root.unwrap_or(end), message.clone()),
        Fate::Fault(FaultKind::Returned) => (end, "returned an error of its own".to_string()),
        Fate::Fault(FaultKind::ReturnedErr(message)) => (end, message.clone()),
        Fate::Fault(FaultKind::Cycle) => (end, "returned an execution that leads to itself".into()),
        Fate::Stopped(rest) => (end, rest.cause.to_string()),
        Fate::Unknown | Fate::Unfinished | Fate::Value | Fate::Forwarded(_) => {
            (end, "has no outcome".into())
        }
    };
    Cause::DependencyFailed { root, message }
}
