//! One start of a program, from its checkpoints to its last save.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use allhands::interpreter::{self, workspace};
use allhands_common::chain::chain;
use allhands_common::wire::driver::DriverReport;
use allhands_common::wire::saves::{Orders, ProgramEnd, SaveReport};
use allhands_os::observe::unobserved;
use anyhow::{Context, anyhow};
use rustix::process::Signal;

use super::copies::Copies;
use super::guard::Guard;
use super::leftovers::{Leftovers, workspace_root};
use super::packs::Packs;
use super::reporter::Reporter;
use super::restore::{Restored, restore};
use super::saver::{SaveSettings, Saver};
use super::stop::Stopper;
use super::uplink::Uplink;
use super::worker_store::WorkerStore;
use crate::orphans;

/// A shell's status for a command that it cannot start.
const CANNOT_START: u8 = 127;

const ORDERS_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the program of a job that 0.1.4 has made, whose files are the outputs of its task.
pub(super) fn run_without_saves(
    command: &mut Command,
    reporter: &mut Reporter<'_>,
) -> anyhow::Result<()> {
    reporter.flush()?;
    let (end, notices) = run_to_end(command, reporter, &Leftovers::find(), |_| Ok(None))?;
    reporter.finish(&notices)?;
    reporter.uplink.send(DriverReport::Exited(end.status)).map(drop)
}

/// `saver_uplink` serves the thread that saves, so that output does not wait for it.
pub(super) fn run_with_saves(
    command: &mut Command,
    reporter: &mut Reporter<'_>,
    (settings, saver_uplink): (SaveSettings, Uplink<'_>),
    (restart, warnings_file): (Option<String>, PathBuf),
) -> anyhow::Result<()> {
    let task = interpreter::owning_task().map_err(|error| anyhow!("{error}"))?;
    let root = workspace_root();
    let orders = reporter.uplink.report(SaveReport::Listening)?;
    let leftovers = Leftovers::find();
    let restored = restore(&orders, root.as_deref());
    let tell = |error: &anyhow::Error| _ = reporter.finish(&[chain(&**error)]);
    let Restored { end, checkpoints, packs, notices } = restored.inspect_err(tell)?;
    let end = if let Some(end) = end {
        end
    } else {
        restart.iter().chain(&notices).for_each(|notice| reporter.notice(notice));
        reporter.flush()?;
        let packs = Packs::new(WorkerStore::new(task), packs);
        let copies = Copies::new(root.clone().unwrap_or_default(), packs, checkpoints);
        let (notify, warnings) = channel();
        let mut saver = Saver::new(saver_uplink, settings, (root, copies), warnings_file, notify);
        let (end, mut notices) = thread::scope(|scope| {
            let (pass_on, all_orders) = channel();
            let saver = &mut saver;
            let serve = move || unobserved(|| saver.serve(&all_orders));
            let thread = thread::Builder::new().name("allhands-saves".into());
            thread.spawn_scoped(scope, serve).context("cannot start the thread that saves")?;
            let mut asked_at = Instant::now();
            run_to_end(command, reporter, &leftovers, |reporter| {
                warnings.try_iter().for_each(|warning: String| reporter.notice(&warning));
                if asked_at.elapsed() < ORDERS_INTERVAL {
                    return Ok(None);
                }
                let orders = reporter.uplink.report(SaveReport::Listening)?;
                asked_at = Instant::now();
                _ = pass_on.send(orders.clone());
                Ok(Some(orders))
            })
            // Saving must not hold up the end of an attempt that the cluster has given up.
            .inspect_err(super::fail)
        })?;
        let end = saver.finish(end)?;
        notices.extend(warnings.try_iter());
        reporter.finish(&notices)?;
        end
    };
    workspace::driver::send_no_outputs();
    reporter.uplink.send(DriverReport::Exited(end.status))?;
    reporter.uplink.report(SaveReport::Ended(end)).map(drop)
}

/// Returns how the program has ended, and what to say about that. `poll` may have new orders.
fn run_to_end(
    command: &mut Command,
    reporter: &mut Reporter<'_>,
    leftovers: &Leftovers,
    mut poll: impl FnMut(&mut Reporter<'_>) -> anyhow::Result<Option<Orders>>,
) -> anyhow::Result<(ProgramEnd, Vec<String>)> {
    let mut helpers = orphans::descendants();
    let (child, guard) = match Guard::spawn(command) {
        Ok(spawned) => spawned,
        Err(error) => {
            let name = command.get_program().display();
            let end = ProgramEnd { status: CANNOT_START, signal: None, failure: None };
            return Ok((end, vec![format!("cannot start {name} on the worker: {error}")]));
        }
    };
    helpers.push(guard.process());
    let mut stopper = Stopper::new(helpers);
    let status = reporter.forward_output(child, &guard, |reporter| {
        if let Some(grace_ms) = poll(reporter)?.and_then(|orders| orders.grace_ms)
            && stopper.order(Duration::from_millis(grace_ms))
        {
            reporter.uplink.report(SaveReport::Signalled)?;
        }
        Ok(stopper.enforce())
    })?;
    drop(guard);
    let signal = status.signal();
    let death = match stopper.has_killed {
        true => Some("the program was killed, because its job was cancelled".into()),
        false => signal.map(describe_death),
    };
    let status = status.code().or_else(|| Some(128 + signal?)).map_or(1, |code| code as u8);
    let end = ProgramEnd { status, signal: signal.map(|it| it as u8), failure: None };
    Ok((end, death.into_iter().chain(leftovers.clear_new()).collect()))
}

fn describe_death(signal: i32) -> String {
    let hint = match signal == Signal::KILL.as_raw() {
        true => ". Linux does that when memory runs out",
        false => "",
    };
    format!("the program was killed by signal {signal}{hint}")
}
