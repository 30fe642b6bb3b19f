//! Jobs for a cluster with many workers or high latency. They run on the cluster that
//! `ALLHANDS_CLUSTER` names, such as that of `bench/wide.py`.

use std::time::{Duration, Instant};

use allhands::prelude::*;
use anyhow::ensure;

use crate::Arguments;
use crate::measure::Line;

#[expect(clippy::disallowed_methods, reason = "sleeping is what is measured")]
fn nap(n: u64, ms: u64) -> u64 {
    std::thread::sleep(Duration::from_millis(ms));
    n
}

/// A string is encoded in one piece, and no two are equal.
fn text(n: u64, bytes: usize) -> String {
    format!("{n:016}").repeat(bytes / 16)
}

fn length(text: String) -> usize {
    text.len()
}

/// Calls that sleep. The line says which share of the slots' time they got.
pub(super) fn naps(arguments: &Arguments) -> anyhow::Result<()> {
    let tasks = arguments.tasks.unwrap_or(25_600);
    let ms = arguments.ms;
    let slots = Cluster::from_env()?.slots();
    for rep in 0..arguments.repeats {
        let begun = Instant::now();
        let results = Parallel::new().run((0..tasks).map(|n| delayed(nap)(n, ms)))?;
        let took = begun.elapsed();
        ensure!(results.into_iter().eq(0..tasks), "a result is wrong");
        let mut line = Line::new("allhands", "wide-naps", tasks, rep, took);
        line.busy_ratio = Some((tasks * ms) as f64 / 1e3 / f64::from(slots) / took.as_secs_f64());
        line.print()?;
    }
    Ok(())
}

pub(super) fn results(arguments: &Arguments) -> anyhow::Result<()> {
    bulk(arguments, "wide-results", |numbers, bytes| {
        let results =
            Parallel::new().run_iter(numbers.clone().map(move |n| delayed(text)(n, bytes)));
        let mut expected = numbers;
        for result in results {
            let start = expected.next().map(|n| text(n, 16));
            ensure!(result?.get(..16) == start.as_deref(), "a result is wrong");
        }
        ensure!(expected.is_empty(), "results are missing");
        Ok(())
    })
}

pub(super) fn arguments(arguments: &Arguments) -> anyhow::Result<()> {
    bulk(arguments, "wide-arguments", |numbers, bytes| {
        let lengths = Parallel::new().run(numbers.map(|n| delayed(length)(text(n, bytes))))?;
        ensure!(lengths.iter().all(|length| *length == bytes / 16 * 16), "a result is wrong");
        Ok(())
    })
}

/// Measures `run` with other numbers each time, so that no store has its bytes yet.
fn bulk(
    arguments: &Arguments,
    name: &str,
    run: impl Fn(std::ops::Range<u64>, usize) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let tasks = arguments.tasks.unwrap_or(3_000);
    for rep in 0..arguments.repeats {
        let first = u64::from(rep) * tasks;
        let begun = Instant::now();
        run(first..first + tasks, arguments.bytes)?;
        let mut line = Line::new("allhands", name, tasks, rep, begun.elapsed());
        line.bytes_per_s = Some(tasks as f64 * arguments.bytes as f64 / line.seconds);
        line.print()?;
    }
    Ok(())
}
