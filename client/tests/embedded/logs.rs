//! Tests that the messages of running tasks reach the calling program, with real executor
//! processes.

use std::path::PathBuf;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use allhands::prelude::*;
use allhands::{Level, Note, TaskId, TaskMessage, context};

/// A timeout that is longer than anything in these tests takes.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Receives all messages of this process's tasks from now on.
fn listen() -> Receiver<Note> {
    let (tell, told) = channel();
    let cluster = Cluster::from_env().unwrap();
    // Sending fails once the test has dropped the receiver, which is fine.
    cluster.listen(move |note| _ = tell.send(note)).unwrap();
    told
}

/// The next message from `task`.
fn next(told: &Receiver<Note>, task: TaskId) -> TaskMessage {
    loop {
        let note = told.recv_timeout(TIMEOUT).unwrap();
        if note.task == task {
            return note.said;
        }
    }
}

/// Reports progress until the file `until` exists.
#[allhands::task]
#[expect(clippy::disallowed_methods, reason = "the task is slow on purpose")]
fn works(until: PathBuf) -> u64 {
    context().log(Level::Info, "begins", &[("n", &7), ("of", &"nine")]);
    let mut done = 0;
    while !until.exists() {
        done += 1;
        context().progress(done, 1_000_000);
        std::thread::sleep(Duration::from_millis(5));
    }
    context().log(Level::Warn, "ends", &[]);
    done
}

#[allhands::test]
fn log_lines_and_progress_arrive_while_the_task_runs() {
    let directory = tempfile::tempdir().unwrap();
    let until = directory.path().join("until");
    let told = listen();
    let execution = works::submit(&until).unwrap();
    let mut line = None;
    let mut seen = Vec::new();
    while seen.len() < 2 {
        match next(&told, execution.id()) {
            TaskMessage::Line(first) => assert_eq!(line.replace(first), None),
            TaskMessage::Progress { done, total: 1_000_000 } => seen.push(done),
            other => panic!("{other:?}"),
        }
    }
    assert!(
        seen.is_sorted() && !execution.done(),
        "progress should increase while the task is still running: {seen:?}"
    );
    let line = line.unwrap();
    assert_eq!((line.level, line.text.as_str()), (Level::Info, "begins"));
    assert_eq!(line.to_string(), "begins n=7 of=nine");
    std::fs::write(&until, "").unwrap();
    let done = execution.result().unwrap();
    let last = loop {
        match next(&told, execution.id()) {
            TaskMessage::Line(line) => break line,
            TaskMessage::Progress { done: so_far, .. } => assert!(so_far <= done),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((last.level, last.text.as_str()), (Level::Warn, "ends"));
}

#[allhands::task]
fn short(n: u64) -> u64 {
    context().log(Level::Debug, format!("task {n}"), &[]);
    context().progress(n, n);
    n
}

#[allhands::test]
fn log_lines_of_a_very_short_task_arrive() {
    let told = listen();
    let all: Vec<_> = (0..20).map(|n| short::submit(n).unwrap()).collect();
    for (n, execution) in all.iter().enumerate() {
        assert_eq!(execution.result().unwrap(), n as u64);
    }
    let mut missing: Vec<TaskId> = all.iter().map(|execution| execution.id()).collect();
    while !missing.is_empty() {
        let note = told.recv_timeout(TIMEOUT).unwrap();
        if let Some(at) = missing.iter().position(|task| *task == note.task) {
            let number = all.iter().position(|execution| execution.id() == note.task).unwrap();
            let TaskMessage::Line(line) = note.said else { panic!("{note:?}") };
            assert_eq!(
                line.text,
                format!("task {number}"),
                "a log line should belong to the task that wrote it"
            );
            missing.swap_remove(at);
        }
    }
}

#[allhands::task]
fn chats(lines: u64) -> u64 {
    for n in 0..lines {
        context().log(Level::Trace, "x".repeat(100_000), &[("n", &n)]);
    }
    lines
}

#[allhands::test]
fn excess_log_lines_are_counted_without_blocking_the_task() {
    // Use a separate cluster, because all tasks of a process share one rate limit.
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let (tell, told) = channel();
    cluster.listen(move |note| _ = tell.send(note)).unwrap();
    let execution = cluster.submit(chats::delayed(2000)).unwrap();
    assert_eq!(execution.result().unwrap(), 2000);
    let mut lines = 0;
    let mut dropped = 0;
    let until = Instant::now() + TIMEOUT;
    while lines + dropped < 2000 {
        let Ok(note) = told.recv_timeout(Duration::from_secs(1)) else {
            // The leader reports dropped lines only with the next message, so cause one.
            assert!(
                Instant::now() < until,
                "all 2000 lines should be accounted for: {lines} arrived, {dropped} dropped"
            );
            cluster.submit(chats::delayed(1)).unwrap().result().unwrap();
            continue;
        };
        if note.task != execution.id() {
            continue;
        }
        match note.said {
            TaskMessage::Line(line) => {
                assert_eq!(line.text.len(), 4096, "a long line should be cut to the limit");
                lines += 1;
            }
            TaskMessage::Dropped(some) => dropped += some,
            other => panic!("{other:?}"),
        }
    }
    assert!(
        lines > 0 && lines + dropped == 2000,
        "all 2000 lines should arrive or count as dropped: {lines} and {dropped}"
    );
}

/// Returns the task's job, and the milliseconds until its deadline.
#[allhands::task]
fn knows(_: ()) -> (Option<u64>, Option<u64>) {
    let context = context();
    let left = context.deadline().map(|at| at.duration_since(Instant::now()));
    (context.job().map(|job| job.0), left.map(|left| left.as_millis() as u64))
}

#[allhands::test]
fn task_knows_its_job_and_deadline() {
    let timeless = knows::submit(()).unwrap().result().unwrap();
    assert!(
        timeless.0.is_some() && timeless.1.is_none(),
        "the task should have a job but no deadline: {timeless:?}"
    );
    let within = Parallel::new().timeout(Duration::from_secs(600));
    let timed = within.run([knows::delayed(())]).unwrap()[0];
    assert!(timed.0.is_some() && (1..=600_000).contains(&timed.1.unwrap()), "{timed:?}");
    // A `deadline` on the call or on its run should count too, and the earliest limit should apply.
    let second = Duration::from_secs(1);
    let own = knows::delayed(()).deadline(300 * second).timeout(900 * second).submit().unwrap();
    let own = own.result().unwrap().1.unwrap();
    assert!(
        (200_000..=300_001).contains(&own),
        "the call's deadline of 300 s should apply, but {own} ms are left"
    );
    let whole = Parallel::new().deadline(200 * second).timeout(900 * second);
    let whole = whole.run([knows::delayed(())]).unwrap()[0].1.unwrap();
    assert!(
        (100_000..=200_001).contains(&whole),
        "the run's deadline of 200 s should apply, but {whole} ms are left"
    );
    // With `n_jobs(1)` the task runs in this process, so it should have no job and no deadline.
    let inline = Parallel::new().n_jobs(1).run([knows::delayed(())]).unwrap();
    assert_eq!(inline, [(None, None)]);
    let results: Vec<u64> = Parallel::new().n_jobs(1).run([short::delayed(3)]).unwrap();
    assert_eq!(results, [3]);
}
