//! Decides which task runs when. It is used under the pool's lock, and so runs no code of the
//! user's: what must be done is left in `actions`.
//!
//! A task is *waiting* for its dependencies or its time, *ready* in its batch's queue, or in a
//! load.
//!
//! * `queue` orders the batches that have ready tasks.
//! * `loads` starts and ends loads, and counts their slots. `stalls` opens spare slots.
//! * `stopping` ends tasks from outside, and `timers` does so when their time is up.
//! * `wanted` knows which single calls the program still cares about.

mod loads;
mod queue;
mod stalls;
mod stopping;
mod timers;
mod wanted;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use allhands_calls::promise::Settled;
use allhands_calls::promise::signal::Signal;
use allhands_calls::running::stand_ins;
use allhands_calls::unobserved::UnobservedFailures;
use allhands_common::batch_end::BatchEnd;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::range::TaskRange;

use self::loads::Running;
use self::queue::{Place, Queue};
use self::stalls::Stall;
use self::timers::Timer;
use crate::action::Action;
use crate::batch::{Batch, CallerId, Calls, Finished, Need, Reader, Work, after};
use crate::executions;
use crate::load::LoadId;

#[derive(Debug)]
pub(crate) struct Scheduler {
    slots: u32,
    batches: BTreeMap<BatchId, OpenBatch>,
    /// Each open batch that a task has made, after that task.
    children: BTreeSet<(TaskId, BatchId)>,
    queue: Queue,
    timers: BTreeSet<(Instant, BatchId, Timer)>,

    loads: BTreeMap<LoadId, Running>,
    loads_started: u64,
    used_slots: u32,
    /// Slots beyond `slots`, which only calls get that a task may be waiting for.
    spare_slots: u32,
    stall: Stall,
    /// The loads of each call that has a number, for its `n_jobs`.
    loads_by_call: BTreeMap<u32, u32>,
    /// The loads of each caller that are not blocked.
    active_by_caller: BTreeMap<CallerId, u32>,
    /// Loads whose wait is over, and which need their slot back.
    resuming: VecDeque<(LoadId, Arc<Signal>)>,

    /// Why the whole job was cancelled.
    job_cancellation: Option<String>,
    is_closed: bool,
    unobserved: UnobservedFailures,
    report_at_exit: fn(),
    /// They must be done in this order.
    pub(crate) actions: VecDeque<Action>,
}

#[derive(Debug)]
struct OpenBatch {
    batch: Arc<Batch>,
    /// By their first task.
    waiting: BTreeMap<u32, Waiting>,
    ready: VecDeque<Ready>,
    loads: Vec<LoadId>,
    /// Set while the batch has ready tasks.
    place: Option<Place>,
    timers: BTreeSet<(Instant, Timer)>,

    task_count: u32,
    unfinished: u32,
    is_sealed: bool,
    cancelled_from: u32,
    /// How many tasks the next load gets.
    load_tasks: u32,

    /// Who may be waiting for these tasks while it holds a slot.
    awaited_by: Option<CallerId>,
    /// The last who has said so.
    last_waiter: Option<CallerId>,
    is_excused: bool,
    is_abandoned: bool,
}

#[derive(Debug)]
struct Waiting {
    work: Work,
    /// How many outcomes and timers it still waits for.
    missing: usize,
}

#[derive(Debug)]
struct Ready {
    work: Work,
    /// When its `queue_timeout` ends.
    times_out_at: Option<Instant>,
}

impl Scheduler {
    /// `report_at_exit` is to be called at the process's exit if a failure stays unread.
    pub(crate) fn new(slots: u32, report_at_exit: fn()) -> Self {
        Self {
            slots,
            batches: BTreeMap::new(),
            children: BTreeSet::new(),
            queue: Queue::default(),
            timers: BTreeSet::new(),
            loads: BTreeMap::new(),
            loads_started: 0,
            used_slots: 0,
            spare_slots: 0,
            stall: Stall::default(),
            loads_by_call: BTreeMap::new(),
            active_by_caller: BTreeMap::new(),
            resuming: VecDeque::new(),
            job_cancellation: None,
            is_closed: false,
            unobserved: UnobservedFailures::default(),
            report_at_exit,
            actions: VecDeque::new(),
        }
    }

    pub(crate) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// An open batch, and how many tasks it has had.
    pub(crate) fn batch(&self, id: BatchId) -> Option<(&Arc<Batch>, u32)> {
        self.batches.get(&id).map(|open| (&open.batch, open.task_count))
    }

    pub(crate) fn open(&mut self, batch: Arc<Batch>) {
        if self.is_closed {
            return self.actions.push_back(Action::End(batch, BatchEnd::Closed));
        }

        let (id, deadline) = (batch.id, batch.deadline());
        self.stall.note_caller(batch.origin.caller);
        self.children.extend(batch.origin.parent().map(|parent| (parent, id)));
        let open = OpenBatch {
            waiting: BTreeMap::new(),
            ready: VecDeque::new(),
            loads: Vec::new(),
            place: None,
            timers: BTreeSet::new(),
            task_count: 0,
            unfinished: 0,
            is_sealed: false,
            cancelled_from: u32::MAX,
            load_tasks: 1,
            awaited_by: batch.origin.caller,
            last_waiter: None,
            is_excused: false,
            is_abandoned: false,
            batch,
        };
        self.batches.insert(id, open);
        self.set_timer(id, deadline, Timer::BatchDeadline);
    }

    /// Adds the next tasks of an open batch.
    pub(crate) fn append(&mut self, calls: Calls) {
        let calls = Arc::new(calls);
        let (batch, now) = (&calls.batch, calls.submitted_at);
        let Some(open) = self.batches.get_mut(&batch.id) else { return };

        let range = TaskRange::new(calls.first_task, calls.first_task + calls.segment.task_count());
        open.task_count = range.end;
        open.unfinished += range.len();
        let cancelled_from = open.cancelled_from;
        if !batch.is_single_call() {
            self.actions.push_back(Action::Acknowledge(Arc::clone(batch), range.end));
        }
        self.set_timer(batch.id, calls.deadline(), Timer::Limits);

        // Each task with dependencies waits by itself.
        let all =
            Work { calls: Arc::clone(&calls), range, tries: 0, failures: 0, earlier_calls: None };
        let mut next = range.start;
        for needs in calls.needs.chunk_by(|one, other| one.task == other.task) {
            let task = needs[0].task;
            self.admit(all.part(next, task), 0, now);
            let awaited = needs.iter().filter(|need| need.kind.delays_start()).count();
            self.admit(all.part(task, task + 1), awaited, now);
            next = task + 1;
        }
        self.admit(all.part(next, range.end), 0, now);

        if !calls.needs.is_empty() {
            calls.needs.iter().for_each(|need| self.note_passed_on(need.promise.awaited().task));
            self.actions.push_back(Action::Watch(Arc::clone(&calls)));
        }
        if let Some(reason) = self.job_cancellation.clone() {
            self.stop(batch.id, Cause::Cancelled { reason });
        } else if cancelled_from < range.end {
            self.cancel_from(batch.id, cancelled_from, now);
        }
    }

    /// Takes new tasks in, which need this many `outcomes` of others first.
    fn admit(&mut self, work: Work, outcomes: usize, now: Instant) {
        if work.range.is_empty() {
            return;
        }
        let delay_ms = work.calls.batch.policy().delay_ms;

        match outcomes + usize::from(delay_ms.is_some()) {
            0 => self.make_ready(work, now),
            missing => self.hold(work, missing, after(now, delay_ms)),
        }
    }

    /// Lets `work` wait for `missing` things. The time `until` is one of them.
    fn hold(&mut self, work: Work, missing: usize, until: Option<Instant>) {
        let (id, first) = (work.calls.batch.id, work.range.start);
        if let Some(open) = self.batches.get_mut(&id) {
            open.waiting.insert(first, Waiting { work, missing });
            self.set_timer(id, until, Timer::Wake(first));
        }
    }

    /// Notes that one thing less is missing for the waiting tasks that begin with `first`.
    fn satisfy(&mut self, first: TaskId, now: Instant) {
        let Some(open) = self.batches.get_mut(&first.batch) else { return };
        let Some(waiting) = open.waiting.get_mut(&first.index) else { return };

        waiting.missing -= 1;
        if waiting.missing == 0
            && let Some(Waiting { work, .. }) = open.waiting.remove(&first.index)
        {
            self.make_ready(work, now);
        }
    }

    /// Notes that an execution has ended which a task of `batch` waits for.
    pub(crate) fn note_need_ended(&mut self, batch: BatchId, need: &Need, now: Instant) {
        let root = need.promise.awaited().task;
        let checked = match need.promise.settled() {
            Some(Settled::Outcome(outcome)) => {
                let call = || executions::failed_call(root);
                stand_ins::check_outcome((root, need.kind), outcome.tag, &outcome.bytes, call)
            }
            _ => Err(Cause::DependencyFailed { root, message: "its cluster has ended".into() }),
        };

        let task = TaskId { batch, index: need.task };
        match checked {
            Ok(()) => self.satisfy(task, now),
            Err(cause) => {
                let open = self.batches.get_mut(&batch);
                if let Some(waiting) = open.and_then(|open| open.waiting.remove(&task.index)) {
                    self.fail(&waiting.work, cause);
                }
            }
        }
    }

    /// Queues `work` in the order of its tasks.
    fn make_ready(&mut self, work: Work, now: Instant) {
        let id = work.calls.batch.id;
        let times_out_at = after(now, work.calls.batch.policy().queue_timeout_ms);
        let Some(open) = self.batches.get_mut(&id).filter(|_| !work.range.is_empty()) else {
            return;
        };

        let at = open.ready.partition_point(|other| other.work.range.start < work.range.start);
        open.ready.insert(at, Ready { work, times_out_at });
        self.queue.update(open);
        self.set_timer(id, times_out_at, Timer::Limits);
    }

    /// Declares that the batch gets no more tasks.
    pub(crate) fn seal(&mut self, id: BatchId) {
        if let Some(open) = self.batches.get_mut(&id) {
            open.is_sealed = true;
            self.end_if_complete(id);
        }
    }

    /// Passes outcomes on to their reader.
    fn finish(&mut self, finished: Finished) {
        let id = finished.calls.batch.id;
        let Some(open) = self.batches.get_mut(&id) else { return };

        open.unfinished -= finished.range.len();
        self.note_outcome(&finished);
        self.actions.push_back(Action::Deliver(finished));
        self.end_if_complete(id);
    }

    fn end_if_complete(&mut self, id: BatchId) {
        if self.batches.get(&id).is_some_and(|open| open.is_sealed && open.unfinished == 0) {
            self.end(id, BatchEnd::Complete { remaining_tasks_error: None });
        }
    }

    /// Forgets a batch that has no running task.
    fn end(&mut self, id: BatchId, end: BatchEnd) {
        let Some(mut open) = self.batches.remove(&id) else { return };

        open.ready.clear();
        self.queue.update(&mut open);
        for (at, timer) in open.timers {
            self.timers.remove(&(at, id, timer));
        }
        if let Some(parent) = open.batch.origin.parent() {
            self.children.remove(&(parent, id));
        }

        // A single call that has its outcome needs to hear no more.
        if open.unfinished > 0 || matches!(open.batch.reader, Reader::Parallel(_)) {
            self.actions.push_back(Action::End(open.batch, end));
        }
    }
}
