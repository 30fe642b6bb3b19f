//! Frees the slot of a task that is stuck behind a blocked one.
//!
//! A task may wait for its calls while it fills a lazy static, or holds a lock. Another task of the process that needs the same lock would keep the slot that those calls need. So while tasks wait, a watchdog thread scans the running ones. A task is *stuck* if it sleeps on a lock in a static, or if all threads sleep so that only a blocked task can wake any. It then counts as blocked until it moves again. A task that waits for time, a file or the network is never stuck.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use allhands_common::wire::executor::StartedTaskRef;
use allhands_os::blocked::{self, BlockedOn};
use allhands_os::own_threads;

use super::seats::Seat;
use super::threads::Executor;

/// The time between scans while no task is stuck.
const EVERY: Duration = Duration::from_millis(10);

/// The time until a suspect is checked again; most locks are held more briefly. It is also the time between scans while tasks are stuck. It then grows whenever freeing a slot only gets the next task stuck too.
const SOON: Duration = Duration::from_millis(1);

/// The pause after a scan is at least this many times the scan's duration, since a scan may cover thousands of threads.
const PAUSE_TO_SCAN_RATIO: u32 = 20;

const NAME: &str = "allhands-stalls";

/// The threads that run no code of tasks, and so hold none of their locks.
const SERVANTS: [&str; 6] =
    [NAME, "allhands-flush", "allhands-maps", "allhands-notes", "allhands-read", "allhands-watch"];

/// Counts the waits of this process, for the watchdog thread.
#[derive(Default)]
pub(super) struct Stalls {
    begun: AtomicUsize,
    ended: AtomicUsize,
    /// `None` if it could not be started.
    thread: OnceLock<Option<Thread>>,
}

impl Stalls {
    pub(super) fn begin_wait(&self, executor: &Arc<Executor>) {
        self.begun.fetch_add(1, Ordering::SeqCst);
        let start = || {
            let (builder, executor) =
                (thread::Builder::new().name(NAME.into()), Arc::clone(executor));
            Some(own_threads::spawn(builder, move || watch(&executor)).ok()?.thread().clone())
        };
        if executor.is_native {
            self.thread.get_or_init(start).iter().for_each(Thread::unpark);
        }
    }

    pub(super) fn end_waits(&self, waits: usize) {
        self.ended.fetch_add(waits, Ordering::SeqCst);
    }

    fn any_waits(&self) -> bool {
        self.ended.load(Ordering::SeqCst) < self.begun.load(Ordering::SeqCst)
    }
}

/// What a scan has found.
#[derive(Default)]
struct Seen {
    /// Tasks that seem stuck for the first time.
    suspects: BTreeMap<StartedTaskRef, BlockedOn>,
    has_freed: bool,
    /// Tasks that count as stuck.
    stuck: Vec<(Arc<Seat>, u32)>,
    /// Whether a task was skipped because it could not be locked.
    has_missed: bool,
}

#[expect(clippy::disallowed_methods, reason = "nobody says when a thread falls asleep")]
fn watch(executor: &Arc<Executor>) {
    let stalls = &executor.stalls;
    let (mut seen, mut pause) = (Seen::default(), EVERY);
    let (mut ended, mut in_vain, mut revives_at) = (0, 0, Instant::now());
    loop {
        while !stalls.any_waits() && seen.stuck.is_empty() && !seen.has_missed {
            thread::park();
        }
        thread::sleep(pause);
        let begun = Instant::now();
        seen = scan(executor, &seen.suspects);
        let before = std::mem::replace(&mut ended, stalls.ended.load(Ordering::SeqCst));
        in_vain = if ended == before { in_vain + u32::from(seen.has_freed) } else { 0 };
        pause = match &seen {
            Seen { suspects, .. } if !suspects.is_empty() => SOON,
            Seen { stuck, .. } if !stuck.is_empty() => SOON * (1 + 4 * in_vain),
            _ => EVERY,
        };
        pause = pause.max(begun.elapsed() * PAUSE_TO_SCAN_RATIO);
        let begun = Instant::now();
        if begun >= revives_at {
            revive(executor, &seen.stuck);
            revives_at = begun + begun.elapsed() * PAUSE_TO_SCAN_RATIO;
        }
    }
}

/// Blocks the `suspects` that are still asleep.
fn scan(executor: &Arc<Executor>, suspects: &BTreeMap<StartedTaskRef, BlockedOn>) -> Seen {
    let (mut seen, mut are_all_asleep) = (Seen::default(), None);
    for (seat, place) in executor.seats.running(usize::MAX) {
        let Some(mut held) = seat.try_hold(executor, place) else {
            seen.has_missed = true;
            continue;
        };
        if held.lane().is_some()
            && executor.stalls.any_waits()
            && let Some(on) = BlockedOn::of_thread(held.state.thread)
            && (on.is_on_static()
                || *are_all_asleep.get_or_insert_with(|| blocked::are_all_blocked(&SERVANTS)))
        {
            if suspects.get(&held.task) == Some(&on) {
                held.stick(on);
                seen.has_freed = true;
            } else {
                seen.suspects.insert(held.task, on);
            }
        }
        if held.state.stuck.is_some() {
            seen.stuck.push((Arc::clone(&seat), place));
        }
    }
    seen
}

/// Resumes the tasks that are no longer stuck.
fn revive(executor: &Arc<Executor>, stuck: &[(Arc<Seat>, u32)]) {
    for mut held in stuck.iter().filter_map(|(seat, place)| seat.try_hold(executor, *place)) {
        if held.state.stuck.is_some_and(|on| BlockedOn::of_thread(held.state.thread) != Some(on)) {
            held.unstick();
        }
    }
}
