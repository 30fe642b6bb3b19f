//! Kills a leader or a worker in the middle of a batch of calls that sleep or do nothing. Every
//! result must come exactly once. Measures the longest time between two results. Each repeat has a
//! fresh cluster.

use std::time::{Duration, Instant};

use allhands::prelude::*;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};

use super::warm;
use crate::Arguments;
use crate::cluster::{Dev, Measured};
use crate::measure::Line;

/// How long a call of the batch takes.
const NAP: Duration = Duration::from_millis(2);

#[expect(clippy::disallowed_methods, reason = "the tasks are to take their time")]
fn nap(n: u64) -> u64 {
    std::thread::sleep(NAP);
    n
}

fn noop(n: u64) -> u64 {
    n
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let (call, default): (fn(u64) -> Delayed<u64>, u64) = match arguments.noop {
        true => (delayed(noop), 2_000_000),
        false => (delayed(nap), 2_000),
    };
    let tasks = arguments.tasks.unwrap_or(default);
    anyhow::ensure!(arguments.coordinators > 0, "nobody can be killed in an embedded cluster");
    let mut gaps = Vec::new();
    for rep in 0..arguments.repeats {
        let measured = Measured::start(arguments)?;
        warm(&measured, arguments.workers)?;
        let dev = measured.dev.as_ref().context("the cluster is not of processes")?;
        let victim = if arguments.worker { worker(dev)? } else { leader(dev)? };
        let begun = Instant::now();
        let mut seen = vec![false; usize::try_from(tasks)?];
        let mut last = begun;
        let mut gap = Duration::ZERO;
        let results = Parallel::new().on(&measured.cluster).run_unordered((0..tasks).map(call));
        let mut count = 0;
        for (index, result) in results {
            let now = Instant::now();
            gap = gap.max(now - last);
            last = now;
            anyhow::ensure!(result? == index as u64, "result {index} is wrong");
            anyhow::ensure!(
                !std::mem::replace(&mut seen[index], true),
                "result {index} came twice"
            );
            count += 1;
            if count == tasks / 4 {
                let signal = if arguments.planned { Signal::TERM } else { Signal::KILL };
                kill_process(victim, signal).context("cannot kill the victim")?;
            }
        }
        anyhow::ensure!(count == tasks, "{count} of {tasks} results came");
        let how = if arguments.planned { "stop" } else { "kill" };
        let who = if arguments.worker { "worker" } else { "leader" };
        let calls = if arguments.noop { "-noop" } else { "" };
        let line =
            Line::new("allhands", &format!("{how}-{who}{calls}"), tasks, rep, begun.elapsed());
        line.spread(vec![gap]).print()?;
        gaps.push(gap);
    }
    let sum: Duration = gaps.iter().sum();
    Line::new("allhands", "gap", gaps.len() as u64, 0, sum).spread(gaps).print()
}

fn process(id: u32) -> anyhow::Result<Pid> {
    Pid::from_raw(id.cast_signed()).context("no such process")
}

fn worker(dev: &Dev) -> anyhow::Result<Pid> {
    let processes = dev.processes()?;
    let found = processes.iter().find(|(_, command)| command.contains(" worker "));
    process(found.context("no worker is running")?.0)
}

/// The coordinator process that leads.
fn leader(dev: &Dev) -> anyhow::Result<Pid> {
    let AdminResponse::Status(status) = allhands_cli::ask(&dev.directory(), AdminRequest::Status)?
    else {
        anyhow::bail!("no leader says how the cluster is");
    };
    let flag = format!(" --id {} ", status.leader);
    let processes = dev.processes()?;
    let found = processes.iter().find(|(_, command)| command.contains(&flag));
    process(found.with_context(|| format!("coordinator {} is not running", status.leader))?.0)
}
