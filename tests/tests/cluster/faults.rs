//! Processes of a cluster end, or stop, in the middle of a batch. The bench `kill` measures how
//! long results pause.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use allhands::Cause;
use allhands::prelude::*;
use rustix::process::{Pid, Signal, kill_process};

use crate::batch::{all_results_come, cluster, connect, connect_to, executors, wait_for};
use crate::support::{Dev, eventually, kill_9};

/// A gap between results that no election or lost link explains, even on a loaded machine. Such a
/// gap means that the cluster waited for a process that is gone.
const STALLED: Duration = Duration::from_secs(15);

fn leader(dev: &Dev) -> String {
    format!("coordinator-{}", eventually("a leader is elected", || dev.leader()))
}

pub(crate) fn job_survives_a_killed_leader() {
    let dev = cluster();
    let leader = leader(&dev);
    let came = all_results_come(&dev, || kill_9(dev.pid(&leader)));
    println!("the leader is killed: {came}");
    assert!(came.gap < STALLED, "results should not stall: {came}");
}

pub(crate) fn leader_that_is_shut_down_hands_over_leadership() {
    let dev = cluster();
    let leader = leader(&dev);
    let came = all_results_come(&dev, || {
        kill_process(dev.pid(&leader), Signal::TERM).unwrap();
        let ended = format!("{leader} (pid ");
        eventually("the leader exits", || dev.logged().contains(&ended).then_some(()));
    });
    println!("the leader is stopped: {came}");
    assert!(
        dev.logged().contains("exit status: 0"),
        "the leader should exit cleanly: {}",
        dev.logged()
    );
    assert!(came.gap < STALLED, "results should not stall: {came}");
}

/// A program that is cut off gets an error that says so, and an outcome for each call.
pub(crate) fn disconnected_program_gets_an_outcome_for_every_call() {
    const CALLS: usize = 2_000;
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"]);
    let addresses = std::fs::read_to_string(dev.dir().join("cluster")).unwrap();
    let session = Cluster::remote(addresses.trim(), dev.dir().join("client"));
    let cluster = session.patience(Duration::from_secs(1)).connect().unwrap();
    let calls = (0..CALLS as u64).map(delayed(short_nap));
    let mut results = Parallel::new().on(&cluster).on_error(Collect).run_unordered(calls);
    let first = results.next().unwrap();
    kill_process(dev.pid("coordinator-1"), Signal::STOP).unwrap();
    let mut seen = vec![false; CALLS];
    let mut last = None;
    for (index, result) in std::iter::once(first).chain(results) {
        assert!(
            !std::mem::replace(&mut seen[index], true),
            "result {index} should arrive only once"
        );
        last = result.err().or(last);
    }
    kill_process(dev.pid("coordinator-1"), Signal::CONT).unwrap();
    assert_eq!(seen.iter().position(|seen| !seen), None);
    let error = format!("{:?}", last.unwrap());
    assert!(error.contains("reached no coordinator"), "{error}");
}

#[expect(clippy::disallowed_methods, reason = "the task is to take its time")]
fn short_nap(n: u64) -> u64 {
    std::thread::sleep(Duration::from_millis(5));
    n
}

/// Another coordinator takes over. The old leader becomes a follower when it resumes.
pub(crate) fn paused_leader_is_replaced() {
    let dev = cluster();
    let leader = leader(&dev);
    let pid = dev.pid(&leader);
    let came = all_results_come(&dev, || kill_process(pid, Signal::STOP).unwrap());
    println!("the leader is paused: {came}");
    kill_process(pid, Signal::CONT).unwrap();
    eventually("the old leader follows", || {
        let status = dev.status()?;
        let all = status["coordinators"].as_array()?;
        all.iter().all(|one| one["state"] != "silent").then_some(())
    });
    assert!(came.gap < STALLED, "results should not stall: {came}");
}

/// Acknowledged calls survive the coordinators' restart, and running tasks continue.
pub(crate) fn job_survives_killing_all_coordinators() {
    let dev = cluster();
    let names = ["coordinator-1", "coordinator-2", "coordinator-3"];
    let mut again = Vec::new();
    let came = all_results_come(&dev, || {
        for name in &names {
            kill_9(dev.pid(name));
        }
        eventually("all coordinators exit", || {
            let logged = dev.logged();
            names.iter().all(|name| logged.contains(&format!("{name} (pid "))).then_some(())
        });
        again.extend(names.map(|name| dev.start_again(name)));
    });
    println!("all coordinators are killed: {came}");
    assert!(came.gap < STALLED, "results should not stall: {came}");
}

/// A call fails at its deadline if there is no leader, long before its client gives up on the
/// cluster.
pub(crate) fn deadline_expires_even_if_no_coordinator_is_reachable() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"]);
    let cluster = connect(&dev);
    kill_9(dev.pid("coordinator-1"));
    let parallel = Parallel::new().on(&cluster).deadline(Duration::from_secs(3));
    let begun = Instant::now();
    let error = parallel.run((0..9).map(delayed(identity))).unwrap_err();
    println!("a deadline needs no coordinator: the call ended after {:.2?}", begun.elapsed());
    let cause = error.task().and_then(TaskError::cause);
    assert!(matches!(cause, Some(Cause::DeadlinePassed { limit_ms: 3000 })), "{error}");
}

fn identity(n: u64) -> u64 {
    n
}

/// The other worker finishes the batch.
pub(crate) fn job_survives_a_killed_worker() {
    let dev = cluster();
    let executors = || executors(&dev, "worker-1");
    let came = all_results_come(&dev, || {
        assert!(!executors().is_empty(), "found no executor, so the test cannot observe its end");
        kill_9(dev.pid("worker-1"));
        eventually("the worker's executors exit", || executors().is_empty().then_some(()));
    });
    println!("a worker is killed: {came}");
    assert!(came.gap < STALLED, "results should not stall: {came}");
}

pub(crate) fn drained_worker_returns_unstarted_tasks_and_exits() {
    let dev = cluster();
    let came = all_results_come(&dev, || {
        kill_process(dev.pid("worker-1"), Signal::TERM).unwrap();
        eventually("the worker has ended", || {
            dev.logged().contains("worker-1 (pid ").then_some(())
        });
        assert!(
            dev.logged().contains("exit status: 0"),
            "the worker should exit cleanly: {}",
            dev.logged()
        );
    });
    println!("a worker is drained: {came}");
    eventually("one worker is left", || (dev.workers_ready() == 1).then_some(()));
    assert!(came.gap < STALLED, "results should not stall: {came}");
}

#[expect(clippy::disallowed_methods, reason = "the task is to take its time")]
fn begin(file: PathBuf) {
    std::fs::write(file, "").unwrap();
    std::thread::sleep(STALLED * 10);
}

/// The worker ends even without a leader, and logs what it leaves behind.
pub(crate) fn worker_drains_without_a_leader() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"]);
    kill_9(dev.pid("worker-1"));
    let (mut worker, log) = dev.start_again_as("worker-1", |mut command| {
        command.args(["--leave-after", "1s"]);
        command
    });
    let file = dev.dir().join("begun");
    let cluster = connect(&dev);
    let _running = cluster.submit(delayed(begin)(file.clone())).unwrap();
    eventually("the task runs", || file.exists().then_some(()));
    kill_9(dev.pid("coordinator-1"));
    kill_process(Pid::from_child(&worker.0), Signal::TERM).unwrap();
    let status = eventually("the worker exits", || worker.0.try_wait().unwrap());
    let logged = std::fs::read_to_string(log).unwrap();
    assert!(
        status.success() && logged.contains("unfinished tasks: 1"),
        "the worker should exit cleanly and log its unfinished task; {status}: {logged}"
    );
}

/// The argument that makes this executable act as a client that the test kills.
pub(crate) const AS_CLIENT: &str = "client";

#[expect(clippy::disallowed_methods, reason = "the task is to take its time")]
fn long_nap(n: u64) -> u64 {
    std::thread::sleep(Duration::from_secs(1));
    n
}

/// Acts as a client with an hour's work for the cluster in `directory`.
pub(crate) fn be_client(directory: &str) {
    let cluster = connect_to(directory);
    let done: Vec<u64> =
        Parallel::new().on(&cluster).run((0..7_200).map(delayed(long_nap))).unwrap();
    assert_eq!(done.len(), 7_200);
}

/// The calls are cancelled when the program's lease expires. Each new leader restarts the lease.
pub(crate) fn calls_of_a_killed_program_are_cancelled_after_a_grace_period() {
    let dev = cluster();
    let mut client = Client(
        Command::new(std::env::current_exe().unwrap())
            .arg(AS_CLIENT)
            .arg(dev.dir())
            .stdin(Stdio::null())
            .spawn()
            .unwrap(),
    );
    let count = |what: &str| dev.status()?[what].as_u64();
    eventually("the tasks start", || count("running").filter(|running| *running > 0));
    client.0.kill().unwrap();
    let start = Instant::now();
    eventually("the tasks are cancelled", || (count("running")? == 0).then_some(()));
    eventually("the job is removed", || (count("jobs")? == 0).then_some(()));
    println!("a client is killed: its tasks were forgotten after {:.1?}", start.elapsed());
    // Other programs are still served.
    let done: Vec<u64> =
        Parallel::new().on(&connect(&dev)).run((0..2).map(delayed(long_nap))).unwrap();
    assert_eq!(done, [0, 1]);
}

/// The argument that makes this executable act as a client that the test pauses.
pub(crate) const AS_SLEEPER: &str = "sleeper";

/// Every third call ends at once, so that the unfinished calls do not form one range.
fn gated(n: u64, directory: PathBuf) -> u64 {
    if !n.is_multiple_of(3) {
        std::fs::write(directory.join(format!("begun-{}", n / 100)), "").unwrap();
        wait_for(directory.join("gate"));
    }
    n
}

/// A program with a short lease and unfinished calls of each kind.
pub(crate) fn be_sleeper(directory: &str) {
    let cluster_dir = PathBuf::from(directory);
    let addresses = std::fs::read_to_string(cluster_dir.join("cluster")).unwrap();
    let remote = Cluster::remote(addresses.trim(), cluster_dir.join("client"));
    let cluster = remote.lease(Duration::from_secs(3)).connect().unwrap();
    let calls = |from: u64, to| (from..to).map(|n| delayed(gated)(n, cluster_dir.clone()));
    let parallel = Parallel::new().on(&cluster).n_jobs(2).batch_size(1);
    let all = parallel.start(calls(0, 20)).unwrap();
    let single = parallel.start(calls(100, 101)).unwrap();
    let once = parallel.clone().idempotent(false).start(calls(200, 201)).unwrap();
    let named = parallel.clone().resume("sleeper").start(calls(300, 320)).unwrap();
    let streamed = parallel.pre_dispatch(6).run_iter(calls(400, 420)).map(Result::unwrap);
    assert!(streamed.eq(400..420));
    for (batch, expected) in [(all, 0..20), (single, 100..101), (named, 300..320)] {
        assert_eq!(batch.wait().unwrap(), expected.collect::<Vec<u64>>());
    }
    assert!(once.wait().unwrap_err().to_string().contains("longer than its lease"));
}

pub(crate) fn program_paused_until_its_session_expires_submits_its_calls_again() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "8"]);
    let mut program = Command::new(std::env::current_exe().unwrap());
    let mut program = Client(program.arg(AS_SLEEPER).arg(dev.dir()).spawn().unwrap());
    let has_begun = |kind| dev.dir().join(format!("begun-{kind}")).exists();
    eventually("the tasks start", || (0..5).all(has_begun).then_some(()));
    let pid = Pid::from_child(&program.0);
    kill_process(pid, Signal::STOP).unwrap();
    eventually("the program's own job is gone", || (dev.status()?["jobs"] == 1).then_some(()));
    std::fs::write(dev.dir().join("gate"), "").unwrap();
    eventually("the named run ends", || (dev.status()?["jobs"] == 0).then_some(()));
    kill_process(pid, Signal::CONT).unwrap();

    let status = eventually("the program exits", || program.0.try_wait().unwrap());
    assert!(status.success(), "the program has ended with {status}");
}

struct Client(Child);

impl Drop for Client {
    fn drop(&mut self) {
        // Ignore the error, because the process may have been killed already.
        let _ = self.0.kill();
        self.0.wait().unwrap();
    }
}

/// The argument that makes this executable run an embedded cluster, which the test pauses.
pub(crate) const AS_PAUSED: &str = "pausable";

/// Creates `begun` in `directory`, and waits for `gate`.
fn waits(directory: PathBuf) -> u64 {
    std::fs::write(directory.join("begun"), "").unwrap();
    wait_for(directory.join("gate"));
    7
}

/// Runs one non-idempotent task on an embedded cluster.
pub(crate) fn be_paused(directory: &str) {
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let parallel = Parallel::new().on(&cluster).idempotent(false);
    assert_eq!(parallel.run([delayed(waits)(directory.into())]).unwrap(), [7]);
}

/// The program is paused, as with Ctrl-Z and `fg`, for longer than a worker may be silent. The
/// leader was paused too, so it must not count the worker as lost.
#[expect(clippy::disallowed_methods, reason = "the program is to be away for a while")]
pub(crate) fn embedded_cluster_survives_a_paused_program() {
    let directory = tempfile::tempdir().unwrap();
    let mut program = Command::new(std::env::current_exe().unwrap());
    let mut program = Client(program.arg(AS_PAUSED).arg(directory.path()).spawn().unwrap());
    eventually("the task starts", || directory.path().join("begun").exists().then_some(()));
    let pid = Pid::from_child(&program.0);
    kill_process(pid, Signal::STOP).unwrap();
    std::thread::sleep(Duration::from_secs(3));
    kill_process(pid, Signal::CONT).unwrap();
    std::fs::write(directory.path().join("gate"), "").unwrap();
    assert!(eventually("the program exits", || program.0.try_wait().unwrap()).success());
}
