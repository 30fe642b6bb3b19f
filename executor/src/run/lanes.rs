//! Which threads of an executor run tasks: as many as it has lanes, however many tasks wait for others.
//!
//! * A thread runs tasks while it has a *lane*. When its task waits, it gives the lane to another thread, an idle one or
//!   a new one.
//! * When that task can go on, it gets the next free lane, before any new task begins.
//! * If long tasks hold all lanes for a moment, it gets an extra one, so that nobody waits for a stranger's task. While
//!   there are extra lanes no new task begins, so their number is right again when the next task ends.
//! * A task that is a future waits without a thread (`futures`). Whichever thread has the lane goes on with it.
//! * If there is a *main* thread, others begin tasks only while its task waits.
//! * Superfluous threads end.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use allhands_store::cell::LANES_BEYOND;

use super::futures::FutureTask;
use super::load::{Load, Worked};

/// Threads without work that are kept beyond one a lane, because many waits are short.
const SPARE_THREADS: u32 = 4;

/// How long a task that goes on waits for the lanes to move before it has one beyond them: most tasks are shorter.
const PATIENCE: Duration = Duration::from_millis(2);

/// Where tasks go on all the time, one is begun after so long all the same: they may wait for it.
const TURN: Duration = Duration::from_millis(50);

/// Loads and lanes, and who waits for them.
pub(super) struct Lanes {
    state: Mutex<State>,
    /// Somebody may begin a task, or goes on.
    changed: Condvar,
    /// Tasks that are to go on and wait for a lane, and lanes beyond those that there should be: while there are any,
    /// nobody begins a task.
    ahead: AtomicU32,
    lanes: u32,
    main: Option<ThreadId>,
}

struct State {
    /// Loads that have room for another lane.
    waiting: VecDeque<Arc<ActiveLoad>>,
    /// Futures that are to go on, in order.
    awake: VecDeque<Box<FutureTask>>,
    /// Threads whose tasks are to go on.
    resuming: u32,
    /// Lanes that nobody has, with those beyond: as many as these are left when all that there should be are taken.
    free: Vec<u32>,
    /// When a lane was given back last, or one was had beyond the others, or the first came that waits to go on.
    moved: Instant,
    /// Whether one of those who wait to go on looks at the clock.
    watched: bool,
    /// When a load was last entered.
    began: Instant,
    /// Threads that run a task or look for one.
    threads: u32,
    /// Whether any thread may begin a task: there is no main thread, or its task waits.
    any_begins: bool,
}

/// What a thread that has a lane does in it.
pub(super) enum Work {
    /// It begins tasks of a load.
    Begin(Arc<ActiveLoad>),
    /// It goes on with a task that is a future.
    GoOn(Box<FutureTask>),
}

/// A load that is being worked off.
pub(super) struct ActiveLoad {
    pub(super) load: Load,
    inside: Mutex<Inside>,
}

#[derive(Default)]
struct Inside {
    /// Lanes inside.
    lanes: u32,
    /// Whether nothing is left to begin.
    exhausted: bool,
}

impl ActiveLoad {
    pub(super) fn new(load: Load) -> Arc<Self> {
        Arc::new(Self { load, inside: Mutex::default() })
    }

    fn inside(&self) -> MutexGuard<'_, Inside> {
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Goes in, if there may be something to begin.
    pub(super) fn enter(&self) -> bool {
        let mut inside = self.inside();
        inside.lanes += u32::from(!inside.exhausted);
        !inside.exhausted
    }

    /// Leaves; whether the load is over with that.
    pub(super) fn leave(&self, exhausted: bool) -> bool {
        let mut inside = self.inside();
        inside.lanes -= 1;
        inside.exhausted |= exhausted;
        inside.lanes == 0 && inside.exhausted
    }
}

impl State {
    /// Threads that look for work: the others have a lane each.
    const fn idle(&self, lanes: u32) -> u32 {
        let taken = lanes + LANES_BEYOND - self.free.len() as u32;
        self.threads.saturating_sub(taken)
    }

    /// Whether a task may be begun, as far as lanes go.
    const fn has_room(&self) -> bool {
        self.free.len() > LANES_BEYOND as usize
    }

    /// Whether nobody is there to go on with a future, whose turn may come.
    fn lacks_thread(&self, lanes: u32) -> bool {
        !self.awake.is_empty() && !self.free.is_empty() && self.idle(lanes) == 0
    }
}

impl Lanes {
    /// All lanes are free, and no thread is there.
    pub(super) fn new(lanes: u32, main: Option<ThreadId>) -> Self {
        let free = (0..lanes + LANES_BEYOND).rev().collect();
        Self {
            state: Mutex::new(State {
                waiting: VecDeque::new(),
                awake: VecDeque::new(),
                resuming: 0,
                free,
                moved: Instant::now(),
                watched: false,
                began: Instant::now(),
                threads: 0,
                any_begins: main.is_none(),
            }),
            changed: Condvar::new(),
            ahead: AtomicU32::new(0),
            lanes,
            main,
        }
    }

    fn is_main(&self) -> bool {
        self.main.is_some_and(|main| main == thread::current().id())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Another thread is going to look for work.
    pub(super) fn join(&self) {
        self.state().threads += 1;
    }

    /// There is a load to work on.
    pub(super) fn announce(&self, active: Arc<ActiveLoad>) {
        self.state().waiting.push_back(active);
        self.changed.notify_all();
    }

    /// Waits for a lane and for something to do in it. `None`: this thread is one too many. Where nobody would be left
    /// to go on with the next future, `hire` makes a thread.
    pub(super) fn enter(&self, hire: impl Fn() -> io::Result<()>) -> Option<(Work, u32)> {
        let mut state = self.state();
        let mut watched = false;
        loop {
            if let Some(future) = state.awake.pop_front() {
                if let Some(lane) = self.lane_ahead(&mut state) {
                    self.hire_for_futures(&mut state, hire);
                    self.pass_on(state);
                    return Some((Work::GoOn(future), lane));
                }
                state.awake.push_front(future);
                state = self.wait_ahead(state);
                watched = true;
                continue;
            }
            if std::mem::take(&mut watched) && state.resuming > 0 {
                // This one does not look at the clock any more: another has to.
                self.changed.notify_all();
            }
            let may_begin = (state.any_begins || self.is_main())
                && state.has_room()
                && (!self.somebody_is_ahead() || state.began.elapsed() >= TURN);
            let active =
                may_begin.then(|| state.waiting.iter().find(|active| active.enter())).flatten();
            if let Some(active) = active.map(Arc::clone) {
                // It is there: nobody else was let in.
                let lane = state.free.pop().unwrap_or_default();
                state.began = Instant::now();
                return Some((Work::Begin(active), lane));
            }
            if state.threads > self.lanes + SPARE_THREADS && !self.is_main() {
                state.threads -= 1;
                return None;
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// A thread is done with a load, for which it had `lane`.
    pub(super) fn leave(&self, active: &Arc<ActiveLoad>, lane: u32, worked: Worked) {
        let mut state = self.state();
        let is_it = |other: &Arc<ActiveLoad>| Arc::ptr_eq(other, active);
        match worked {
            // Nobody enters a load that has ended: its slot in the cell may hold another soon.
            Worked::Exhausted => state.waiting.retain(|other| !is_it(other)),
            Worked::Yielded if !state.waiting.iter().any(is_it) => {
                state.waiting.push_front(Arc::clone(active));
            }
            Worked::Yielded | Worked::Waited => {}
        }
        self.give_back(state, lane);
    }

    /// Nobody has `lane` any more.
    fn give_back(&self, mut state: MutexGuard<'_, State>, lane: u32) {
        if self.somebody_is_ahead() {
            state.moved = Instant::now();
            if state.free.len() < LANES_BEYOND as usize {
                // There was one too many.
                self.ahead.fetch_sub(1, Ordering::Relaxed);
            }
        }
        state.free.push(lane);
        drop(state);
        self.changed.notify_all();
    }

    /// Takes a lane for the thread that has them all to itself.
    pub(super) fn take_first(&self) -> u32 {
        self.state().free.pop().unwrap_or_default()
    }

    /// The task of the thread that has `lane` waits. Where too few threads are left to take its place, `hire`
    /// makes one.
    ///
    /// # Errors
    /// No thread can be made: the lane is still the caller's.
    pub(super) fn suspend(
        &self,
        active: &Arc<ActiveLoad>,
        lane: u32,
        hire: impl FnOnce() -> io::Result<()>,
        rest: impl FnOnce(),
    ) -> io::Result<()> {
        let mut state = self.state();
        if state.threads <= self.lanes {
            hire()?;
            state.threads += 1;
        }
        rest();
        state.any_begins |= self.is_main();
        state.threads -= 1;
        state.waiting.retain(|other| !Arc::ptr_eq(other, active));
        self.give_back(state, lane);
        Ok(())
    }

    /// The task of this thread goes on: waits for a lane, before any task is begun.
    pub(super) fn resume(&self) -> u32 {
        let mut state = self.state();
        self.come_ahead(&mut state);
        state.resuming += 1;
        let lane = loop {
            match self.lane_ahead(&mut state) {
                Some(lane) => break lane,
                None => state = self.wait_ahead(state),
            }
        };
        state.resuming -= 1;
        state.any_begins &= !self.is_main();
        state.threads += 1;
        self.pass_on(state);
        lane
    }

    /// A future is to go on, before any task is begun. Where nobody is there to do it, `hire` makes a thread.
    pub(super) fn wake(&self, future: Box<FutureTask>, hire: impl Fn() -> io::Result<()>) {
        let mut state = self.state();
        self.come_ahead(&mut state);
        state.awake.push_back(future);
        self.hire_for_futures(&mut state, hire);
        drop(state);
        self.changed.notify_all();
    }

    /// Somebody is to go on.
    fn come_ahead(&self, state: &mut State) {
        if state.resuming == 0 && state.awake.is_empty() {
            state.moved = Instant::now();
        }
        self.ahead.fetch_add(1, Ordering::Relaxed);
    }

    /// A lane for one who is to go on: one that is free, or where none has moved for a while one beyond them.
    fn lane_ahead(&self, state: &mut State) -> Option<u32> {
        if state.has_room() {
            self.ahead.fetch_sub(1, Ordering::Relaxed);
        } else if state.moved.elapsed() < PATIENCE {
            return None;
        } else if !state.free.is_empty() {
            // It counts as ahead until a lane is given back.
            state.moved = Instant::now();
        }
        state.free.pop()
    }

    /// Waits until there may be a lane for one who is to go on. One of those who wait looks at the clock.
    fn wait_ahead<'a>(&self, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        if state.watched || state.free.is_empty() {
            return self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        state.watched = true;
        let left = PATIENCE.saturating_sub(state.moved.elapsed());
        let waited = self.changed.wait_timeout(state, left);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        state.watched = false;
        state
    }

    /// Somebody who was to go on has a lane: others wait for one, or begin tasks.
    fn pass_on(&self, state: MutexGuard<'_, State>) {
        let wait = state.resuming > 0 || !state.awake.is_empty();
        drop(state);
        if wait || !self.somebody_is_ahead() {
            self.changed.notify_all();
        }
    }

    /// Where no thread can be made, those that are there go on with it when they have ended what they do.
    fn hire_for_futures(&self, state: &mut State, hire: impl Fn() -> io::Result<()>) {
        if state.lacks_thread(self.lanes) && hire().is_ok() {
            state.threads += 1;
        }
    }

    /// Nobody enters the load any more.
    pub(super) fn close(&self, active: &Arc<ActiveLoad>) {
        self.state().waiting.retain(|other| !Arc::ptr_eq(other, active));
    }

    /// Whether others are to go on before a task is begun, or too many have.
    #[inline]
    pub(super) fn somebody_is_ahead(&self) -> bool {
        self.ahead.load(Ordering::Relaxed) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The only lane is taken by a task, and others are to go on.
    fn taken() -> (Arc<Lanes>, u32) {
        let lanes = Arc::new(Lanes::new(1, None));
        lanes.join();
        let lane = lanes.take_first();
        (lanes, lane)
    }

    fn give(lanes: &Lanes, lane: u32) {
        lanes.give_back(lanes.state(), lane);
    }

    #[test]
    fn all_who_go_on_have_a_lane_whoever_looks_at_the_clock() {
        let (lanes, _) = taken();
        let all: Vec<_> = (0..LANES_BEYOND)
            .map(|_| {
                let lanes = Arc::clone(&lanes);
                thread::spawn(move || lanes.resume())
            })
            .collect();
        let mut lanes: Vec<u32> = all.into_iter().map(|one| one.join().unwrap()).collect();
        lanes.sort_unstable();
        lanes.dedup();
        assert_eq!(lanes.len(), LANES_BEYOND as usize);
    }

    #[test]
    fn who_goes_on_while_all_lanes_are_taken_has_one_beyond_them() {
        let (lanes, lane) = taken();
        let beyond: Vec<u32> = (0..LANES_BEYOND).map(|_| lanes.resume()).collect();
        assert!(lanes.somebody_is_ahead() && !beyond.contains(&lane));
        // All lanes are taken now: the next one waits for the first that is given back.
        let last = {
            let lanes = Arc::clone(&lanes);
            thread::spawn(move || lanes.resume())
        };
        while lanes.state().resuming == 0 {
            thread::yield_now();
        }
        give(&lanes, lane);
        assert_eq!(last.join().unwrap(), lane);
        for lane in beyond {
            assert!(lanes.somebody_is_ahead(), "too many run: nobody begins a task");
            give(&lanes, lane);
        }
        assert!(
            !lanes.somebody_is_ahead() && !lanes.state().has_room(),
            "as many as there should be"
        );
        give(&lanes, lane);
        assert_eq!(lanes.state().free.len(), 1 + LANES_BEYOND as usize);
    }
}
