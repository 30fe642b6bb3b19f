//! The scheduler alone: the real state and dispatcher, a log that applies at once, and workers that
//! answer each range at once without running anything.

pub(super) mod fleet;
mod leader;

use std::time::Instant as Clock;

use allhands_common::id::{BootId, WorkerId};
use allhands_common::policy::Policy;
use allhands_common::resources::Resources;
use allhands_common::time::Instant;
use allhands_common::wire::worker::{
    FromWorker, Order, RangeEnd, RangeReport, Registration, Run, ToWorker,
};
use allhands_scheduler::Event;

use self::leader::{Leader, World, platform};
use crate::Arguments;
use crate::measure::Line;

/// Commands that share an entry, as in a busy coordinator.
const COMMANDS_PER_ENTRY: usize = 256;

/// The run time that workers report per task, in nanoseconds.
const TASK_NS: u64 = 50;

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let fast = arguments.tasks.unwrap_or(100_000_000);
    let single = fast / 100;
    for rep in 0..arguments.repeats {
        for workers in [10, 100, 1_000, 10_000] {
            measure("scheduler-ranges", single, workers, Some(1), rep)?;
        }
        measure("scheduler", fast, 1_000, None, rep)?;
    }
    Ok(())
}

fn measure(
    name: &str,
    tasks: u64,
    workers: u32,
    batch_size: Option<u32>,
    rep: u32,
) -> anyhow::Result<()> {
    let mut leader = leader_of(workers);
    let begun = Clock::now();
    leader.open_job(u32::try_from(tasks)?, &Policy { batch_size, ..Policy::default() }, false);
    let ranges = respond_to_all(&mut leader)?;
    let took = begun.elapsed();
    let mut line = Line::new("allhands", name, tasks, rep, took);
    line.workers = Some(workers);
    line.per_range_us = Some(took.as_secs_f64() * 1e6 / ranges.max(1) as f64);
    line.print()
}

/// The real clock, and the ranges that workers were given.
struct Given {
    started: Clock,
    runs: Vec<(WorkerId, Run)>,
}

impl World for Given {
    fn now(&self) -> Instant {
        Instant(0) + self.started.elapsed()
    }

    fn send(&mut self, worker: WorkerId, message: ToWorker) {
        let ToWorker::Orders { orders, .. } = message else { return };
        for order in orders {
            if let Order::Run(run) = order {
                self.runs.push((worker, run));
            }
        }
    }
}

fn leader_of(workers: u32) -> Leader<Given> {
    let mut leader = Leader::new(Given { started: Clock::now(), runs: Vec::new() });
    for worker in 0..workers {
        let registration = Registration {
            worker: WorkerId(worker.into()),
            boot: BootId([1; 16]),
            name: format!("worker-{worker}"),
            resources: Resources::cpus(1),
            platform: platform(),
            draining: false,
            inventory: Vec::new(),
            store_info: Box::default(),
        };
        let message = FromWorker::Register(registration);
        leader.step(Event::Worker { worker: WorkerId(worker.into()), message });
    }
    leader.commit();
    leader
}

/// Ends each range at once, until the batch is over. Returns their number.
fn respond_to_all(leader: &mut Leader<Given>) -> anyhow::Result<u64> {
    let mut ranges = 0;
    while !leader.is_over() {
        anyhow::ensure!(
            !leader.world.runs.is_empty(),
            "the core gave nothing out and the batch is not over"
        );
        for (worker, run) in std::mem::take(&mut leader.world.runs) {
            ranges += 1;
            let tasks = u64::from(run.range.len());
            let segment = leader.segments.of(run.range.len()).into();
            let end = RangeEnd::Ran {
                segment,
                run_us: (tasks * TASK_NS).div_ceil(1000),
                dependencies: Vec::new(),
            };
            let Run { attempt, batch, range, .. } = run;
            let ended = vec![RangeReport { attempt, batch, range, end }];
            let message = FromWorker::Report { last_processed_orders: 0, ranges: ended };
            leader.step(Event::Worker { worker, message });
            if leader.commands.len() >= COMMANDS_PER_ENTRY {
                leader.commit();
            }
        }
        leader.commit();
        leader.acknowledge();
    }
    Ok(ranges)
}
