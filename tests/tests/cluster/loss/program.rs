//! The program of the table. It runs each case on a thread, and writes a verdict for each.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs, thread};

use allhands::prelude::*;

use super::case::Case;
use super::fault::Event;
use super::gates::{Gate, Gates, until};
use super::oracle::judge;
use super::ways::{Caller, Session, Way};
use super::workers::WORKERS;
use crate::support::BOUND;

pub(super) const NAME: &str = "loss-table";

/// The file in the program's directory that has the event and the cases.
pub(super) const PLAN: &str = "plan.json";

/// The verdict of a case that passes.
pub(super) const RIGHT: &str = "right";

const SHORT_LEASE: Duration = Duration::from_secs(5);

pub(super) fn cluster_directory() -> PathBuf {
    env::var_os("ALLHANDS_CLUSTER").unwrap().into()
}

fn block(gates: Gates, name: String) {
    gates.hold(&name, Gate::AfterFault);
}

pub(super) fn run_cases() {
    let (event, cases): (Event, Vec<Case>) =
        serde_json::from_slice(&fs::read(PLAN).unwrap()).unwrap();
    let gates = Gates::new(&cluster_directory());
    let session = connect(event, &gates);
    thread::scope(|scope| {
        for case in cases {
            let caller = Caller { case, gates: gates.clone(), session: Some(session.clone()) };
            scope.spawn(move || {
                let verdict = match catch_unwind(AssertUnwindSafe(|| check(&caller, event))) {
                    Ok(Ok(())) => RIGHT.to_owned(),
                    Ok(Err(violation)) => violation,
                    Err(panic) => format!("panicked: {}", message(&*panic)),
                };
                caller.gates.write(&caller.case.name(), "verdict", &verdict);
            });
        }
    });
}

fn connect(event: Event, gates: &Gates) -> Session {
    let directory = cluster_directory();
    let addresses = fs::read_to_string(directory.join("cluster")).unwrap();
    let lease = if event == Event::Paused { SHORT_LEASE } else { BOUND };
    let remote = Cluster::remote(addresses.trim(), directory.join("client"));
    let cluster = remote.lease(lease).patience(BOUND).connect().unwrap();
    // Start one blocking call per worker. The test knows that the lease has expired when these
    // calls are stopped. They also bring the executable to every worker, so that the values are
    // spread over all of them.
    let names: [_; WORKERS.len()] =
        std::array::from_fn(|number| format!("blocker-{}-{number}", std::process::id()));
    let [blocker, ..] = names
        .each_ref()
        .map(|name| cluster.submit(delayed(block)(gates.clone(), name.clone())).unwrap());
    until(|| names.iter().all(|name| gates.is_held(name)));
    Session { cluster, blocker }
}

fn check(caller: &Caller, event: Event) -> Result<(), String> {
    caller.gates.wait_for_file(&caller.case.name(), "start");
    let readings = (Way::of(&caller.case).run)(caller);
    if caller.gates.read(&caller.case.name(), "ready").is_none() {
        return Err(format!("ended before the fault: {readings:?}"));
    }
    for (part, readings) in caller.parts().iter().zip(&readings) {
        judge(part, event, readings)?;
    }
    Ok(())
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or_default()
}
