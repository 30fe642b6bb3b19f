//! The start and the end of a pool, and the end of the program, by the rules of a session.
//!
//! A program that has ended well waits for the calls that it has submitted, and fails if it has not
//! read the failure of one. A pool whose last owner is dropped before it is known how the program
//! ends *lingers* until its calls have ended.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use allhands_calls::notice::notice;
use allhands_common::id::ClusterId;
use allhands_portable::exit_status::{self, Step};
use allhands_portable::sync::Mutex;

use crate::batch::Batch;
use crate::pool::Pool;
use crate::scheduler::Scheduler;
use crate::{clock, task};

/// How long the end waits before it says why.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

/// How often, at most, a wait counts the calls again while there are many.
const COUNT_INTERVAL: Duration = Duration::from_millis(20);

static IS_END_EXPECTED: AtomicBool = AtomicBool::new(false);
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

static OWNERS: Mutex<Vec<Weak<Owner>>> = Mutex::new(Vec::new());

/// Notes that this is a program with a `main`, and no test.
pub fn expect_end() {
    IS_END_EXPECTED.store(true, Ordering::Relaxed);
}

/// Notes that `main` has failed, so that its calls are no longer wanted.
pub fn note_failure() {
    HAS_FAILED.store(true, Ordering::Relaxed);
}

pub fn is_failing() -> bool {
    HAS_FAILED.load(Ordering::Relaxed) || thread::panicking()
}

/// Keeps a pool running.
#[derive(Debug)]
pub struct Owner {
    pool: Arc<Pool>,
    is_lingering: bool,
}

impl Owner {
    /// Starts a pool that runs `slots` tasks at once.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn start(slots: u32) -> io::Result<Arc<Self>> {
        let pool = Pool::new(slots, task::run_load, report_at_exit);
        clock::start(&pool)?;
        Ok(Self { pool, is_lingering: false }.register())
    }

    fn register(self) -> Arc<Self> {
        let owner = Arc::new(self);
        let mut all = OWNERS.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&owner));
        owner
    }

    pub fn all() -> Vec<Arc<Self>> {
        OWNERS.lock().iter().filter_map(Weak::upgrade).collect()
    }

    pub fn by_id(id: ClusterId) -> Option<Arc<Self>> {
        Self::all().into_iter().find(|owner| owner.pool.id() == id)
    }

    pub const fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        let may_linger = IS_END_EXPECTED.load(Ordering::Relaxed) && !self.is_lingering;
        if !may_linger || is_failing() || self.pool.count_wanted_calls() == 0 {
            return self.pool.end();
        }

        let heir = Self { pool: Arc::clone(&self.pool), is_lingering: true }.register();
        let linger = move || heir.pool.wait_for_wanted_calls(&mut |_| ());
        _ = thread::Builder::new().name("allhands-linger".into()).spawn(linger);
    }
}

/// Waits for the calls that the program has submitted, unless it is failing.
pub fn wait_for_calls() {
    if is_failing() || task::is_running() {
        return;
    }

    let mut notice_at = Some(Instant::now() + NOTICE_DELAY);
    for owner in Owner::all() {
        owner.pool.wait_for_wanted_calls(&mut |count| {
            if notice_at.take_if(|at| *at <= Instant::now()).is_some() {
                notice(format_args!(
                    "the program has ended, and waits for its unfinished calls: {count}. Ctrl-C \
                     cancels them"
                ));
            }
        });
    }
}

pub fn count_wanted_calls() -> usize {
    Owner::all().iter().map(|owner| owner.pool.count_wanted_calls()).sum()
}

pub fn end_lingering() {
    Owner::all().iter().filter(|owner| owner.is_lingering).for_each(|owner| owner.pool.end());
}

fn report_at_exit() {
    exit_status::add_step(Step::Failures, |_| {
        Owner::all().iter().for_each(|owner| owner.pool.report_unobserved_failures());
    });
}

impl Pool {
    /// Ends the pool, and tells the user what is lost by that.
    pub fn end(self: &Arc<Self>) {
        self.report_unobserved_failures();
        if let left @ 1.. = self.count_wanted_calls() {
            notice(format_args!("unfinished executions were cancelled: {left}"));
        }
        self.close();
    }

    /// Waits until no single call is open, whoever has made it.
    pub fn wait_all(&self) {
        self.wait_for(
            |scheduler| usize::from(scheduler.single_calls().next().is_some()),
            &mut |_| (),
        );
    }

    fn count_wanted_calls(&self) -> usize {
        self.lock().scheduler.wanted_calls().count()
    }

    fn wait_for_wanted_calls(&self, waiting: &mut dyn FnMut(usize)) {
        // Another thread may keep submitting for ever.
        let began_at = Instant::now();
        let counts =
            |batch: &&Batch| batch.opened_at <= began_at || batch.origin.parent().is_some();
        self.wait_for(|scheduler| scheduler.wanted_calls().filter(counts).count(), waiting);
    }

    /// Waits until `count` finds no call, and all outcomes are delivered.
    fn wait_for(&self, count: impl Fn(&Scheduler) -> usize, waiting: &mut dyn FnMut(usize)) {
        loop {
            let mut state = self.lock();
            let began_at = Instant::now();
            let left = count(&state.scheduler);
            if left == 0 && !state.is_acting {
                return;
            }

            // Counting after each of a million calls would take longer than they do.
            let is_nearly_over = u32::from(left <= self.slots() as usize);
            let pause = COUNT_INTERVAL.max(10 * began_at.elapsed());
            state.change_waiters += is_nearly_over;
            state = self.has_changed.wait_timeout(state, pause).0;
            state.change_waiters -= is_nearly_over;

            drop(state);
            waiting(left);
        }
    }

    fn report_unobserved_failures(&self) {
        let failures = self.lock().scheduler.take_unobserved_failures();
        let Some(text) = failures.summary() else { return };

        // Only glibc tells the exit handler the status, so it might replace that of a failure.
        let is_strict = failures.fatal_fault().is_some() || IS_END_EXPECTED.load(Ordering::Relaxed);
        if is_strict && !is_failing() {
            exit_status::fail_at_exit();
        }
        notice(text);
    }
}
