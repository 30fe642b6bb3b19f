//! Decides which threads of an executor run tasks: one per lane, however many tasks are blocked.
//!
//! * A thread runs tasks while it holds a *lane*. When its task blocks, it gives the lane to an
//!   idle or a new thread.
//! * A task that can resume gets the next free lane, before any new task starts.
//! * If long-running tasks hold all lanes, a resuming task gets an extra lane after a short delay,
//!   so that it does not wait for unrelated tasks. No new task starts while extra lanes are in use,
//!   so the count returns to normal as tasks end.
//! * A task that is a future waits without a thread (`futures`). Any thread with a lane may resume
//!   it.
//! * If there is a *main* thread, other threads start tasks only while its task is blocked.
//! * Superfluous threads end.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use allhands_os::cell::EXTRA_LANES;
use allhands_os::sync::{Condvar, Mutex, MutexGuard};

use super::futures::FutureTask;
use super::load::{Load, LoadExit};

/// Idle threads that are kept beyond one per lane, because many waits are short.
const SPARE_THREADS: u32 = 4;

/// How long a resuming task waits for a lane to become free before it gets an extra lane. Most
/// tasks finish within this time.
const EXTRA_LANE_DELAY: Duration = Duration::from_millis(2);

/// The longest that resuming tasks may delay the start of a new task. The limit is needed because
/// they may be waiting for that task.
const NEW_TASK_DELAY_MAX: Duration = Duration::from_millis(50);

/// Hands out lanes and work to threads.
pub(super) struct Lanes {
    state: Mutex<State>,
    /// Signalled when a task may start or resume.
    changed: Condvar,
    /// Tasks waiting for a lane to resume in, plus extra lanes in use. No new task starts while
    /// this is above zero.
    resume_backlog: AtomicU32,
    lane_count: u32,
    main_thread: Option<ThreadId>,
}

struct State {
    /// The loads (ranges of tasks) that further threads may join.
    queued_loads: VecDeque<Arc<ActiveLoad>>,
    /// Woken futures, in order.
    woken_futures: VecDeque<Box<FutureTask>>,
    /// Number of threads waiting for a lane to resume their task.
    resuming_threads: u32,
    /// Free lanes, including the extra ones. `EXTRA_LANES` are left when all regular lanes are
    /// taken.
    free_lanes: Vec<u32>,
    /// When a lane was last returned, an extra lane was granted, or the first resuming task began
    /// to wait.
    last_handover: Instant,
    /// Whether one of the resuming threads waits with a timeout.
    has_timed_waiter: bool,
    /// When a thread last started to work on a load.
    last_load_entered: Instant,
    /// The number of threads that run a task or wait for work.
    unblocked_threads: u32,
    /// Whether any thread may start a task: there is no main thread, or its task is blocked.
    any_thread_may_start: bool,
    /// Whether the executor is ending.
    is_stopped: bool,
}

/// Work for a thread that holds a lane.
pub(super) enum Work {
    /// Start tasks of a load.
    Begin(Arc<ActiveLoad>),
    /// Resume a task that is a future.
    Resume(Box<FutureTask>),
}

/// A load that is being run.
pub(super) struct ActiveLoad {
    pub(super) load: Load,
    occupancy: Mutex<Occupancy>,
}

#[derive(Default)]
struct Occupancy {
    /// Number of lanes working on the load.
    lane_count: u32,
    /// Whether no task is left to start.
    exhausted: bool,
}

impl ActiveLoad {
    pub(super) fn new(load: Load) -> Arc<Self> {
        Arc::new(Self { load, occupancy: Mutex::default() })
    }

    fn occupancy(&self) -> MutexGuard<'_, Occupancy> {
        self.occupancy.lock()
    }

    /// Adds a lane to the load. Returns `false` if the load is exhausted.
    pub(super) fn enter(&self) -> bool {
        let mut occupancy = self.occupancy();
        occupancy.lane_count += u32::from(!occupancy.exhausted);
        !occupancy.exhausted
    }

    /// Removes a lane from the load. Returns `true` if that finishes the load.
    pub(super) fn leave(&self, exhausted: bool) -> bool {
        let mut occupancy = self.occupancy();
        occupancy.lane_count -= 1;
        occupancy.exhausted |= exhausted;
        occupancy.lane_count == 0 && occupancy.exhausted
    }
}

impl State {
    /// Number of threads without a lane.
    const fn idle_threads(&self, lanes: u32) -> u32 {
        let taken = lanes + EXTRA_LANES - self.free_lanes.len() as u32;
        self.unblocked_threads.saturating_sub(taken)
    }

    /// Whether a regular lane is free.
    const fn has_free_regular_lane(&self) -> bool {
        self.free_lanes.len() > EXTRA_LANES as usize
    }

    /// Whether a thread or a future waits for a lane to resume its task in.
    fn has_resuming_tasks(&self) -> bool {
        self.resuming_threads > 0 || !self.woken_futures.is_empty()
    }

    /// Whether a woken future could get a lane, but no thread is idle to run it.
    fn lacks_thread(&self, lanes: u32) -> bool {
        !self.woken_futures.is_empty()
            && !self.free_lanes.is_empty()
            && self.idle_threads(lanes) == 0
    }
}

impl Lanes {
    /// Starts with all lanes free and no threads.
    pub(super) fn new(lane_count: u32, main_thread: Option<ThreadId>) -> Self {
        let free_lanes = (0..lane_count + EXTRA_LANES).rev().collect();
        Self {
            state: Mutex::new(State {
                queued_loads: VecDeque::new(),
                woken_futures: VecDeque::new(),
                resuming_threads: 0,
                free_lanes,
                last_handover: Instant::now(),
                has_timed_waiter: false,
                last_load_entered: Instant::now(),
                unblocked_threads: 0,
                any_thread_may_start: main_thread.is_none(),
                is_stopped: false,
            }),
            changed: Condvar::new(),
            resume_backlog: AtomicU32::new(0),
            lane_count,
            main_thread,
        }
    }

    pub(super) const fn has_main_thread(&self) -> bool {
        self.main_thread.is_some()
    }

    /// Lets no further task start, and makes [`Self::wait_for_work`] return `None`.
    pub(super) fn stop(&self) {
        self.state().is_stopped = true;
        self.resume_backlog.fetch_add(1, Ordering::Relaxed);
        self.changed.notify_all();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.must_yield() && self.state().is_stopped
    }

    pub(super) fn is_main_thread(&self) -> bool {
        self.main_thread.is_some_and(|main| main == thread::current().id())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Counts one more thread as looking for work.
    pub(super) fn add_thread(&self) {
        self.state().unblocked_threads += 1;
    }

    /// Queues a load.
    pub(super) fn queue_load(&self, active: Arc<ActiveLoad>) {
        self.state().queued_loads.push_back(active);
        self.changed.notify_all();
    }

    /// Waits for a lane and for work to do in it. Returns `None` if this thread is surplus. Calls
    /// `spawn_thread` if no thread would be left for the next woken future.
    pub(super) fn wait_for_work(
        &self,
        spawn_thread: impl Fn() -> io::Result<()>,
    ) -> Option<(Work, u32)> {
        let mut state = self.state();
        let mut watched = false;
        loop {
            if state.is_stopped {
                return None;
            }
            if let Some(future) = state.woken_futures.pop_front() {
                if let Some(lane) = self.take_lane_to_resume(&mut state) {
                    self.spawn_for_futures(&mut state, spawn_thread);
                    self.notify_after_resume(state);
                    return Some((Work::Resume(future), lane));
                }
                state.woken_futures.push_front(future);
                state = self.wait_to_resume(state);
                watched = true;
                continue;
            }
            if std::mem::take(&mut watched) && state.resuming_threads > 0 {
                // This thread no longer waits with a timeout, so another must.
                self.changed.notify_all();
            }
            let may_begin = (state.any_thread_may_start || self.is_main_thread())
                && state.has_free_regular_lane()
                && (!self.must_yield() || state.last_load_entered.elapsed() >= NEW_TASK_DELAY_MAX);
            let active = may_begin
                .then(|| state.queued_loads.iter().find(|active| active.enter()))
                .flatten();
            if let Some(active) = active.map(Arc::clone) {
                // A regular lane was free, and the lock has been held since.
                let lane = state.free_lanes.pop().unwrap_or_default();
                state.last_load_entered = Instant::now();
                return Some((Work::Begin(active), lane));
            }
            if state.unblocked_threads > self.lane_count + SPARE_THREADS && !self.is_main_thread() {
                state.unblocked_threads -= 1;
                return None;
            }
            state = self.changed.wait(state);
        }
    }

    /// Returns `lane` when a thread stops working on a load.
    pub(super) fn leave(&self, active: &Arc<ActiveLoad>, lane: u32, worked: LoadExit) {
        let mut state = self.state();
        let is_it = |other: &Arc<ActiveLoad>| Arc::ptr_eq(other, active);
        match worked {
            // No thread may join a finished load, because its slot in the memory shared with the
            // worker may soon hold another load.
            LoadExit::Exhausted => state.queued_loads.retain(|other| !is_it(other)),
            LoadExit::Yielded if !state.queued_loads.iter().any(is_it) => {
                state.queued_loads.push_front(Arc::clone(active));
            }
            LoadExit::Yielded | LoadExit::Blocked => {}
        }
        self.release_lane(state, lane);
    }

    /// Frees `lane`.
    fn release_lane(&self, mut state: MutexGuard<'_, State>, lane: u32) {
        if self.must_yield() {
            state.last_handover = Instant::now();
            if state.free_lanes.len() < EXTRA_LANES as usize {
                // An extra lane was in use.
                self.resume_backlog.fetch_sub(1, Ordering::Relaxed);
            }
        }
        state.free_lanes.push(lane);

        // Thousands of threads may leave one load, and each would wake all that have left before.
        let is_wanted = state.has_resuming_tasks() || !state.queued_loads.is_empty();
        drop(state);
        if is_wanted {
            self.changed.notify_all();
        }
    }

    /// Takes a lane without waiting, for the executor's only task thread.
    pub(super) fn take_first_lane(&self) -> u32 {
        self.state().free_lanes.pop().unwrap_or_default()
    }

    /// Frees `lane` because its task blocks. Calls `spawn_thread` if too few threads are left to
    /// take over.
    ///
    /// # Errors
    /// No thread can be started. The caller still holds the lane.
    pub(super) fn suspend(
        &self,
        active: &Arc<ActiveLoad>,
        lane: u32,
        spawn_thread: impl FnOnce() -> io::Result<()>,
        rest: impl FnOnce(),
    ) -> io::Result<()> {
        let mut state = self.state();
        if state.unblocked_threads <= self.lane_count {
            spawn_thread()?;
            state.unblocked_threads += 1;
        }
        rest();
        state.any_thread_may_start |= self.is_main_thread();
        state.unblocked_threads -= 1;
        state.queued_loads.retain(|other| !Arc::ptr_eq(other, active));
        self.release_lane(state, lane);
        Ok(())
    }

    /// Waits for a lane to resume this thread's task in, ahead of new tasks.
    pub(super) fn resume(&self) -> u32 {
        self.wait_for_lane(false).unwrap_or_default()
    }

    /// Like [`Self::resume`], but gives up if even the extra lanes are taken.
    pub(super) fn resume_unless_full(&self) -> Option<u32> {
        self.wait_for_lane(true)
    }

    fn wait_for_lane(&self, may_give_up: bool) -> Option<u32> {
        let mut state = self.state();
        self.add_resuming(&mut state);
        state.resuming_threads += 1;
        let lane = loop {
            match self.take_lane_to_resume(&mut state) {
                None if may_give_up && state.free_lanes.is_empty() => {
                    self.resume_backlog.fetch_sub(1, Ordering::Relaxed);
                    break None;
                }
                None => state = self.wait_to_resume(state),
                lane => break lane,
            }
        };
        state.resuming_threads -= 1;
        state.any_thread_may_start &= !self.is_main_thread();
        state.unblocked_threads += u32::from(lane.is_some());
        self.notify_after_resume(state);
        lane
    }

    /// Queues a woken future, ahead of new tasks. Calls `spawn_thread` if no thread is idle.
    pub(super) fn wake(&self, future: Box<FutureTask>, spawn_thread: impl Fn() -> io::Result<()>) {
        let mut state = self.state();
        self.add_resuming(&mut state);
        state.woken_futures.push_back(future);
        self.spawn_for_futures(&mut state, spawn_thread);
        drop(state);
        self.changed.notify_all();
    }

    /// Counts one more task as waiting to resume.
    fn add_resuming(&self, state: &mut State) {
        if !state.has_resuming_tasks() {
            state.last_handover = Instant::now();
        }
        self.resume_backlog.fetch_add(1, Ordering::Relaxed);
    }

    /// Takes a lane for a resuming task: a regular one, or an extra one if none has changed hands
    /// for [`EXTRA_LANE_DELAY`].
    fn take_lane_to_resume(&self, state: &mut State) -> Option<u32> {
        if state.has_free_regular_lane() {
            self.resume_backlog.fetch_sub(1, Ordering::Relaxed);
        } else if state.last_handover.elapsed() < EXTRA_LANE_DELAY {
            return None;
        } else if !state.free_lanes.is_empty() {
            // The task counts in `resume_backlog` until a lane is returned.
            state.last_handover = Instant::now();
        }
        state.free_lanes.pop()
    }

    /// Waits until a lane may be available to a resuming task. Only one waiter uses a timeout.
    fn wait_to_resume<'a>(&self, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        if state.has_timed_waiter || state.free_lanes.is_empty() {
            return self.changed.wait(state);
        }
        state.has_timed_waiter = true;
        let left = EXTRA_LANE_DELAY.saturating_sub(state.last_handover.elapsed());
        let waited = self.changed.wait_timeout(state, left);
        let mut state = waited.0;
        state.has_timed_waiter = false;
        state
    }

    /// After a resuming task got its lane, wakes the threads that may now resume or start tasks.
    fn notify_after_resume(&self, state: MutexGuard<'_, State>) {
        let wait = state.has_resuming_tasks();
        drop(state);
        if wait || !self.must_yield() {
            self.changed.notify_all();
        }
    }

    /// Starts a thread for woken futures if needed. If that fails, existing threads resume them
    /// after their current work.
    fn spawn_for_futures(&self, state: &mut State, spawn_thread: impl Fn() -> io::Result<()>) {
        if state.lacks_thread(self.lane_count) && spawn_thread().is_ok() {
            state.unblocked_threads += 1;
        }
    }

    /// Stops further lanes from entering the load.
    pub(super) fn close_load(&self, active: &Arc<ActiveLoad>) {
        self.state().queued_loads.retain(|other| !Arc::ptr_eq(other, active));
    }

    /// Whether new tasks must wait, because tasks want to resume or extra lanes are in use.
    #[inline]
    pub(super) fn must_yield(&self) -> bool {
        self.resume_backlog.load(Ordering::Relaxed) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a pool with one lane (a permit to run a task), and that lane, already taken.
    fn taken() -> (Arc<Lanes>, u32) {
        let lanes = Arc::new(Lanes::new(1, None));
        lanes.add_thread();
        let lane = lanes.take_first_lane();
        (lanes, lane)
    }

    fn give(lanes: &Lanes, lane: u32) {
        lanes.release_lane(lanes.state(), lane);
    }

    #[test]
    fn tasks_that_resume_at_the_same_time_each_get_a_different_permit_to_run() {
        let (lanes, _) = taken();
        let all: Vec<_> = (0..EXTRA_LANES)
            .map(|_| {
                let lanes = Arc::clone(&lanes);
                thread::spawn(move || lanes.resume())
            })
            .collect();
        let mut lanes: Vec<u32> = all.into_iter().map(|one| one.join().unwrap()).collect();
        lanes.sort_unstable();
        lanes.dedup();
        assert_eq!(lanes.len(), EXTRA_LANES as usize);
    }

    #[test]
    fn task_resuming_after_a_wait_may_exceed_the_concurrency_limit() {
        let (lanes, lane) = taken();
        let beyond: Vec<u32> = (0..EXTRA_LANES).map(|_| lanes.resume()).collect();
        assert!(lanes.must_yield() && !beyond.contains(&lane));
        // All lanes are taken now, so the next task to resume should wait until one is released.
        let last = {
            let lanes = Arc::clone(&lanes);
            thread::spawn(move || lanes.resume())
        };
        while lanes.state().resuming_threads == 0 {
            thread::yield_now();
        }
        give(&lanes, lane);
        assert_eq!(last.join().unwrap(), lane);
        for lane in beyond {
            assert!(lanes.must_yield(), "no task should start while too many are running");
            give(&lanes, lane);
        }
        assert!(
            !lanes.must_yield() && !lanes.state().has_free_regular_lane(),
            "the number of running tasks should be exactly at the limit"
        );
        give(&lanes, lane);
        assert_eq!(lanes.state().free_lanes.len(), 1 + EXTRA_LANES as usize);
    }
}
