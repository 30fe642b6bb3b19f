//! What a program that nobody watches needs: to know that its cluster is ready, and a job that ends
//! with it and says how.

#![expect(clippy::exit, clippy::disallowed_methods, reason = "these are the ends that are tested")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use allhands::JobId;
use allhands::prelude::*;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::batch::connect;
use crate::support::{Dev, allhands, eventually, kill_9, output, run};

/// The argument that makes this executable run the story that the next argument names.
pub(crate) const AS_NIGHTLY: &str = "nightly";

/// Keeps a call in its slot until the test ends the program.
const FOR_EVER: Duration = Duration::from_secs(3600);

/// For what is expected to succeed, and for what is not.
const PATIENT: Duration = Duration::from_secs(60);
const BRIEF: Duration = Duration::from_secs(1);

fn one_slot() -> Dev {
    Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"])
}

fn stay() {
    println!("began");
    std::thread::sleep(FOR_EVER);
}

/// Its lease never expires, so only its own goodbye can end its job.
pub(crate) fn be_nightly(story: &str, directory: &str) {
    let directory = Path::new(directory);
    let addresses = std::fs::read_to_string(directory.join("cluster")).unwrap();
    let remote = Cluster::remote(addresses.trim(), directory.join("client"));
    let cluster = remote.lease(FOR_EVER).connect().unwrap();
    cluster.set_default();

    if story == "submits" {
        delayed(|| println!("has run"))().delay(BRIEF).submit().unwrap();
        std::process::exit(0);
    }
    if story == "detaches" {
        let job = cluster.detached("left", FOR_EVER).unwrap();
        job.submit(delayed(|n: u64| n * n)(7)).unwrap();
        println!("{}", job.id().0);
        std::process::exit(0);
    }

    std::thread::spawn(|| {
        let mut status = [0];
        if std::io::stdin().read_exact(&mut status).is_ok() {
            std::process::exit(status[0].into());
        }
    });
    let parallel =
        if story == "resumes" { Parallel::new().resume("sweep") } else { Parallel::new() };
    parallel.run([delayed(stay)()]).unwrap();
}

fn nightly(dev: &Dev, story: &str) -> Command {
    // A shell makes its background jobs ignore Ctrl-C.
    let mut program = Command::new("env");
    program.arg("--default-signal=INT").arg(std::env::current_exe().unwrap());
    program.args([AS_NIGHTLY, story]).arg(dev.dir());
    program
}

/// Starts the program, and waits until its call has begun.
fn start(dev: &Dev, story: &str) -> Child {
    let mut command = nightly(dev, story);
    let mut program = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

    let mut line = String::new();
    BufReader::new(program.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert!(line.contains("began"), "{line:?}");
    program
}

fn running(dev: &Dev) -> Option<u64> {
    dev.status()?["running"].as_u64()
}

fn kill(mut program: Child, signal: Signal) {
    kill_process(Pid::from_child(&program), signal).unwrap();
    assert_eq!(program.wait().unwrap().signal(), Some(signal.as_raw()));
}

/// The state of the latest job, once `count` jobs have ended and the slot is free.
fn last_state(dev: &Dev, count: usize) -> String {
    eventually("the slot is free", || running(dev) == Some(0));
    eventually("the job has ended", || {
        let jobs: Value = serde_json::from_str(&output(&mut dev.ask(["jobs", "--json"]))).unwrap();
        let over = jobs["over"].as_array().filter(|over| over.len() == count)?;
        let latest = over.iter().max_by_key(|job| job["job"].as_u64())?;
        Some(latest["state"].as_str()?.to_owned())
    })
}

pub(crate) fn signal_or_exit_ends_the_job_with_its_true_state() {
    let dev = one_slot();
    let mut count = 0;

    for signal in [Signal::INT, Signal::TERM] {
        kill(start(&dev, "runs"), signal);
        count += 1;
        assert_eq!(last_state(&dev, count), "interrupted", "{signal:?}");
    }

    // An exit does not wait for the `Parallel` of another thread.
    for (status, state) in [(0, "abandoned"), (3, "failed"), (130, "interrupted")] {
        let mut program = start(&dev, "runs");
        program.stdin.as_mut().unwrap().write_all(&[status]).unwrap();
        assert_eq!(program.wait().unwrap().code(), Some(status.into()));
        count += 1;
        assert_eq!(last_state(&dev, count), state);
    }

    assert!(output(&mut nightly(&dev, "submits")).contains("has run"));
    assert_eq!(last_state(&dev, count + 1), "done");
}

pub(crate) fn only_ctrl_c_cancels_a_named_run() {
    let dev = one_slot();
    kill(start(&dev, "resumes"), Signal::INT);
    eventually("the slot is free", || running(&dev) == Some(0));

    // Another program's call is handled after the goodbye, and finds the slot taken.
    kill(start(&dev, "resumes"), Signal::TERM);
    let call = delayed(std::process::id)().queue_timeout(BRIEF);
    let error = connect(&dev).submit(call).unwrap().result().unwrap_err().to_string();
    assert!(error.contains("queue_timeout"), "{error}");
}

pub(crate) fn exit_hands_a_detached_job_over() {
    let dev = one_slot();
    let id = JobId(output(&mut nightly(&dev, "detaches")).trim().parse().unwrap());

    let cluster = connect(&dev);
    let mut job = eventually("the job is free", || cluster.job(id).ok());
    let results: Vec<u64> = job.results().map(|ended| ended.result().unwrap()).collect();
    assert_eq!(results, [49]);
}

pub(crate) fn cluster_that_does_not_answer_cannot_hold_up_ctrl_c() {
    let dev = one_slot();
    let program = start(&dev, "runs");

    kill_process(dev.pid("coordinator-1"), Signal::STOP).unwrap();
    let began = Instant::now();
    kill(program, Signal::INT);
    let took = began.elapsed();
    kill_process(dev.pid("coordinator-1"), Signal::CONT).unwrap();

    assert!(took < Duration::from_secs(15), "Ctrl-C took {took:?}");
}

pub(crate) fn check_needs_a_leader_that_answers_now_and_has_slots() {
    let dev = one_slot();
    let cluster = connect(&dev);
    let check_by_command = |patience: &str| {
        let mut status = allhands(["status", "--check", "--patience", patience]);
        run(status.arg("--cluster").arg(dev.dir())).0
    };
    let failure = || cluster.check(BRIEF).err().map(|error| error.to_string());

    assert!(!cluster.is_embedded());
    assert_eq!(cluster.check(PATIENT).unwrap(), 1);
    assert_eq!(check_by_command("60"), Some(0));

    // The connection stays open, and the last figure stands.
    kill_process(dev.pid("coordinator-1"), Signal::STOP).unwrap();
    let errors = [failure(), failure()];
    kill_process(dev.pid("coordinator-1"), Signal::CONT).unwrap();
    assert!(errors.iter().all(|it| it.as_ref().unwrap().contains("no leader")), "{errors:?}");
    assert_eq!(cluster.check(PATIENT).unwrap(), 1);

    // A draining worker stays for its running call, but takes no other.
    let busy = cluster.submit(delayed(std::thread::sleep)(FOR_EVER)).unwrap();
    eventually("the call runs", || running(&dev) == Some(1));
    assert_eq!(cluster.check(PATIENT).unwrap(), 1);
    kill_process(dev.pid("worker-1"), Signal::TERM).unwrap();
    eventually("no slot is left", || failure().is_some_and(|it| it.contains("no worker")));
    eventually("the command says so", || check_by_command("1") == Some(7));
    busy.cancel();

    kill_9(dev.pid("coordinator-1"));
    assert_eq!(check_by_command("1"), Some(4));
}
