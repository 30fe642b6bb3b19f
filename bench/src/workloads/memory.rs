//! Memory of a coordinator with N queued tasks and no worker.
//!
//! With `--children`: with N finished calls that one task has made one by one. They are kept in
//! case that task runs again.

use std::time::{Duration, Instant};

use allhands::prelude::*;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use anyhow::Context as _;

use super::noop;
use crate::Arguments;
use crate::cluster::{Dev, Measured};
use crate::measure::{Line, resident};

/// Single calls before the measurement, so that code, buffers and caches are not counted.
const WARM: u64 = 4_096;

/// Batches of one task each. Beyond 196,608 open batches, a program holds new ones back.
const SINGLE: u64 = 190_000;

/// Longest wait until everything is queued.
const QUEUED_MAX: Duration = Duration::from_secs(60);

/// Calls of one task.
const CHILDREN: u64 = 100_000;

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    if arguments.children {
        return children(arguments);
    }
    let tasks = arguments.tasks.unwrap_or(if arguments.single { SINGLE } else { 10_000_000 });
    for rep in 0..arguments.repeats {
        let one = Arguments { coordinators: 1, ..arguments.clone() };
        let measured = Measured::with_workers(&one, 0)?;
        let dev = measured.dev.as_ref().context("the coordinator is no process of its own")?;
        let (coordinator, _) = dev.processes()?.into_iter().next().context("no coordinator")?;
        // Single calls that prefer threads do not share a batch.
        let prefer = if arguments.single { Prefer::Threads } else { Prefer::Processes };
        let parallel = Parallel::new().on(&measured.cluster).prefer(prefer);
        let mut held = Vec::new();
        for n in 0..WARM {
            held.push(parallel.start([delayed(noop)(n)])?);
        }
        wait_queued(dev, WARM)?;
        let before = resident(coordinator)?;
        let begun = Instant::now();
        if arguments.single {
            for n in 0..tasks {
                held.push(parallel.start([delayed(noop)(n)])?);
            }
        } else {
            held.push(parallel.start((0..tasks).map(delayed(noop)))?);
        }
        wait_queued(dev, WARM + tasks)?;
        let took = begun.elapsed();
        let grown = resident(coordinator)?.saturating_sub(before);
        let name = if arguments.single { "memory-single" } else { "memory" };
        let mut line = Line::new("allhands", name, tasks, rep, took);
        line.bytes_per_task = Some(grown as f64 / tasks.max(1) as f64);
        line.print()?;
    }
    Ok(())
}

fn children(arguments: &Arguments) -> anyhow::Result<()> {
    let tasks = arguments.tasks.unwrap_or(CHILDREN);
    for rep in 0..arguments.repeats {
        let measured = Measured::start(&Arguments { coordinators: 1, ..arguments.clone() })?;
        let dev = measured.dev.as_ref().context("the coordinator is no process of its own")?;
        let (coordinator, _) = dev.processes()?.into_iter().next().context("no coordinator")?;
        let call = delayed(calls)(coordinator, tasks);
        let (grown, seconds) =
            measured.cluster.submit(call)?.result()?.map_err(anyhow::Error::msg)?;
        let took = Duration::from_secs_f64(seconds);
        let mut line = Line::new("allhands", "memory-children", tasks, rep, took);
        line.bytes_per_task = Some(grown as f64 / tasks as f64);
        line.print()?;
    }
    Ok(())
}

/// A task that makes `tasks` calls and waits for them. Returns the coordinator's growth in bytes,
/// and the seconds taken.
fn calls(coordinator: u32, tasks: u64) -> Result<(u64, f64), String> {
    let call_all = |from: u64, to: u64| {
        let calls = (from..to).map(|n| delayed(noop)(n).submit());
        let calls = calls.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
        for (n, call) in (from..to).zip(&calls) {
            let result = call.result().map_err(|error| error.to_string())?;
            (result == n).then_some(()).ok_or("a result is wrong")?;
        }
        Ok::<_, String>(())
    };
    let grown = || resident(coordinator).map_err(|error| error.to_string());
    call_all(0, WARM)?;
    let before = grown()?;
    let begun = Instant::now();
    call_all(WARM, WARM + tasks)?;
    Ok((grown()?.saturating_sub(before), begun.elapsed().as_secs_f64()))
}

/// Waits until the coordinator has all of the tasks.
#[expect(clippy::disallowed_methods, reason = "nothing tells when another process has taken all")]
fn wait_queued(dev: &Dev, tasks: u64) -> anyhow::Result<()> {
    let begun = Instant::now();
    loop {
        let AdminResponse::Status(status) =
            allhands_cli::ask(&dev.directory(), AdminRequest::Status)?
        else {
            anyhow::bail!("no leader says how the cluster is");
        };
        if status.pending == tasks {
            return Ok(());
        }
        anyhow::ensure!(
            begun.elapsed() < QUEUED_MAX,
            "{} of {tasks} tasks are queued after {QUEUED_MAX:?}",
            status.pending
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}
