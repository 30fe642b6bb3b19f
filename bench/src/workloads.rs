//! The workloads. All but the simplest have their own file.

mod array;
mod broadcast;
pub(crate) mod cached;
mod delta;
mod factorial;
mod graph;
mod key;
mod kill;
mod latency;
mod loops;
pub(crate) mod many;
mod memory;
mod put;
mod scheduler;
mod sleep;
mod slices;
pub(crate) mod startup;
mod transfer;
mod wide;

use std::collections::BTreeSet;
use std::hint::black_box;
use std::time::{Duration, Instant};

use allhands::prelude::*;
use rayon::prelude::*;

use crate::cluster::Measured;
use crate::measure::Line;
use crate::{Arguments, Workload};

fn noop(n: u64) -> u64 {
    n
}

/// Runs the workload that the arguments name.
pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    match arguments.workload {
        Workload::Noop => noop_batch(arguments),
        Workload::Latency => latency::run(arguments),
        Workload::Submit => submit(arguments),
        Workload::Factorial => factorial::run(arguments),
        Workload::Trials => loops::trials(arguments),
        Workload::Uneven => loops::uneven(arguments),
        Workload::Mandelbrot => loops::mandelbrot(arguments),
        Workload::Sleep => sleep::run(arguments),
        Workload::Startup => startup::run(arguments),
        Workload::Memory => memory::run(arguments),
        Workload::Scheduler => scheduler::run(arguments),
        Workload::Fleet => scheduler::fleet::run(arguments),
        Workload::Array => array::run(arguments),
        Workload::Put => put::run(arguments),
        Workload::Transfer => transfer::run(arguments),
        Workload::Broadcast => broadcast::run(arguments),
        Workload::Slices => slices::run(arguments),
        Workload::Delta => delta::run(arguments),
        Workload::Graph => graph::run(arguments),
        Workload::Kill => kill::run(arguments),
        Workload::Key => key::run(arguments),
        Workload::Cached => cached::one_by_one(arguments),
        Workload::CachedBatch => cached::batch(arguments),
        Workload::CachedMany => many::run(arguments),
        Workload::WideNaps => wide::naps(arguments),
        Workload::WideResults => wide::results(arguments),
        Workload::WideArguments => wide::arguments(arguments),
    }
}

#[expect(clippy::disallowed_methods, reason = "the pause leaves other calls to other executors")]
fn executor() -> u32 {
    std::thread::sleep(Duration::from_millis(20));
    std::process::id()
}

/// Starts the executors. Only `startup` includes their start in its measurement.
fn warm(measured: &Measured, workers: u32) -> anyhow::Result<()> {
    // A run does not wait for a worker that still fetches the program.
    let mut executors = BTreeSet::new();
    let slots = measured.cluster.slots();
    while executors.len() < slots as usize {
        let calls = (0..slots).map(|_| delayed(executor)());
        executors.extend(Parallel::new().on(&measured.cluster).batch_size(1).run(calls)?);
    }
    for _ in 0..2 {
        Parallel::new()
            .on(&measured.cluster)
            .run((0..u64::from(workers) * 64).map(delayed(noop)))?;
    }
    Ok(())
}

fn noop_batch(arguments: &Arguments) -> anyhow::Result<()> {
    let tasks = arguments.tasks.unwrap_or(1_000_000);
    let measured = Measured::start(arguments)?;
    warm(&measured, arguments.workers)?;
    let threads = usize::try_from(arguments.workers)?;
    let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build()?;
    for rep in 0..arguments.repeats {
        let begun = Instant::now();
        let all = (0..usize::try_from(tasks)?).into_par_iter().map(|n| black_box(noop(n as u64)));
        black_box(pool.install(|| all.collect::<Vec<_>>()));
        Line::new("rayon", "noop", tasks, rep, begun.elapsed()).print()?;

        let begun = Instant::now();
        let results = Parallel::new().on(&measured.cluster).run((0..tasks).map(delayed(noop)))?;
        let took = begun.elapsed();
        anyhow::ensure!(results.iter().copied().eq(0..tasks), "a result is wrong");
        Line::new("allhands", "noop", tasks, rep, took).print()?;
    }
    Ok(())
}

fn submit(arguments: &Arguments) -> anyhow::Result<()> {
    let tasks = arguments.tasks.unwrap_or(10_000);
    let measured = Measured::start(arguments)?;
    warm(&measured, arguments.workers)?;
    let parallel = Parallel::new().on(&measured.cluster);
    for rep in 0..arguments.repeats {
        let begun = Instant::now();
        let mut batches = Vec::with_capacity(usize::try_from(tasks)?);
        for n in 0..tasks {
            batches.push(parallel.start([delayed(noop)(n)])?);
        }
        for (n, batch) in (0..tasks).zip(batches) {
            anyhow::ensure!(batch.wait()? == [n], "a result is wrong");
        }
        Line::new("allhands", "submit", tasks, rep, begun.elapsed()).print()?;
    }
    Ok(())
}
