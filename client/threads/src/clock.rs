//! The thread that tells a pool's scheduler how time passes. It sleeps while the pool is idle.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use allhands_portable::processor_time;

use crate::pool::{Pool, TICK};

pub(crate) fn start(pool: &Arc<Pool>) -> io::Result<()> {
    let pool = Arc::clone(pool);
    let run = move || {
        while sleep(&pool) {
            tick(&pool);
        }
    };
    thread::Builder::new().name("allhands-clock".into()).spawn(run).map(drop)
}

/// Waits until something may be due. Returns `false` once the pool has ended.
fn sleep(pool: &Pool) -> bool {
    let mut state = pool.lock();
    if state.scheduler.is_closed() {
        return false;
    }

    let now = Instant::now();
    state.is_clock_ticking = state.needs_ticks();
    let next_tick = state.is_clock_ticking.then(|| now + TICK);
    state.clock_wakes_at = next_tick.into_iter().chain(state.scheduler.next_timer()).min();

    match state.clock_wakes_at {
        Some(at) => drop(pool.wake_clock.wait_timeout(state, at.saturating_duration_since(now))),
        None => drop(pool.wake_clock.wait(state)),
    }
    true
}

fn tick(pool: &Arc<Pool>) {
    let mut state = pool.lock();
    let now = Instant::now();

    state.scheduler.fire_timers(now);
    state.scheduler.unload_slow(now);
    state.scheduler.check_for_stall(now, processor_time::of_this_process);
    pool.poll_outboxes(&mut state);
    pool.react(state);
}
