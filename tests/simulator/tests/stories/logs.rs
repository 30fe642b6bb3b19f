//! The log lines of tasks: who receives them, which are kept, and which exceed the limits.

use std::time::Duration;

use allhands_agent::{AgentEvent, ExecutorEvent};
use allhands_common::id::{AttemptId, ExecutorId, JobId, TaskId, Term};
use allhands_common::log_level::Level;
use allhands_common::policy::Policy;
use allhands_common::time::Instant;
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::note::{LOOKUPS_FIELD, Line, Note, TaskMessage};
use allhands_common::wire::worker::{FromWorker, ToWorker};
use allhands_scheduler::Action;

use crate::support::*;

fn line(text: &str) -> TaskMessage {
    TaskMessage::Line(Line::new(Level::Info, text, &[]))
}

fn finding(text: &str) -> TaskMessage {
    TaskMessage::Line(Line::new(Level::Debug, text, &[(LOOKUPS_FIELD, &"")]))
}

const fn note(task: TaskId, attempt: AttemptId, message: TaskMessage) -> Note {
    Note { task, attempt, said: message }
}

/// The task messages that `actions` send to the client.
fn heard(actions: &[Action]) -> Vec<TaskMessage> {
    let messages = told(actions).into_iter().filter_map(|message| match message {
        ToClient::Notes(notes) => Some(notes.into_iter().map(|note| note.said)),
        _ => None,
    });
    messages.flatten().collect()
}

/// A leader with a task on worker 1.
fn running() -> Leader {
    let mut leader = Leader::with_workers(2, 1);
    leader.submit(0, 1, Policy::default());
    leader
}

fn says(leader: &mut Leader, worker: u64, messages: Vec<TaskMessage>) -> Vec<TaskMessage> {
    let notes = messages.into_iter().map(|message| note(task(0, 0), attempt(0), message)).collect();
    heard(&leader.worker(worker, FromWorker::Notes(notes)))
}

fn stored_notes(leader: &Leader) -> (Vec<String>, u64, Vec<(TaskId, u64, u64)>) {
    let notes = leader.dispatcher.notes(leader.now, &leader.state, JobId(0)).unwrap();
    let lines = notes.lines.into_iter().map(|(_, note)| match note.said {
        TaskMessage::Line(line) => line.text,
        other => panic!("unexpected {other:?}"),
    });
    (lines.collect(), notes.dropped_lines, notes.progress)
}

#[test]
fn log_lines_reach_the_client_and_are_kept_for_queries() {
    let mut leader = running();
    let progress = |done| TaskMessage::Progress { done, total: 9 };
    let messages = vec![line("a"), progress(3), line("b")];
    assert_eq!(says(&mut leader, 1, messages.clone()), messages);
    assert_eq!(says(&mut leader, 1, vec![progress(4)]), [progress(4)]);
    let lines = vec!["a".to_owned(), "b".to_owned()];
    assert_eq!(stored_notes(&leader), (lines.clone(), 0, vec![(task(0, 0), 4, 9)]));
    leader.finish(1, attempt(0), 0, range(0, 1));
    assert_eq!(
        stored_notes(&leader),
        (lines.clone(), 0, vec![]),
        "a finished task's progress should be dropped"
    );
    leader.client(FromClient::Detach);
    assert_eq!(
        stored_notes(&leader).0,
        lines,
        "log lines should be kept after the client has left"
    );
    assert!(leader.dispatcher.notes(leader.now, &leader.state, JobId(1)).is_none());
}

#[test]
fn only_the_worker_running_a_task_may_log_for_it() {
    let mut leader = running();
    assert_eq!(says(&mut leader, 2, vec![line("of another's")]), []);
    leader.finish(1, attempt(0), 0, range(0, 1));
    assert_eq!(says(&mut leader, 1, vec![line("too late")]), []);
    assert_eq!(stored_notes(&leader), (vec![], 0, vec![]));
}

#[test]
fn error_is_forwarded_after_a_flood_of_warnings() {
    let mut leader = running();
    let long = |level| TaskMessage::Line(Line::new(level, &"x".repeat(4000), &[]));
    assert!(says(&mut leader, 1, vec![long(Level::Warn); 800]).len() < 800);
    assert!(says(&mut leader, 1, vec![long(Level::Error)]).contains(&long(Level::Error)));
}

#[test]
fn log_lines_over_the_limit_are_dropped_and_counted() {
    let mut leader = running();
    let long = || line(&"x".repeat(4000));
    let heard = says(&mut leader, 1, (0..600).map(|_| long()).collect());
    let count = heard.len();
    assert!(
        (500..530).contains(&count),
        "only some of the 600 long lines should be forwarded, but {count} were"
    );
    let (lines, forgotten, _) = stored_notes(&leader);
    assert!(
        lines.len() < 70 && lines.len() as u64 + forgotten == 600,
        "each line should be either stored or counted as dropped; {} were stored",
        lines.len()
    );
    let missing = 600 - count as u32;
    let heard = says(&mut leader, 1, vec![long(), TaskMessage::Dropped(5)]);
    assert_eq!(heard, [TaskMessage::Dropped(missing + 1), TaskMessage::Dropped(5)]);
    says(&mut leader, 1, vec![long()]);
    leader.now = leader.now + Duration::from_secs(1);
    let heard = says(&mut leader, 1, vec![line("again")]);
    assert_eq!(heard, [TaskMessage::Dropped(1), line("again")]);
    says(&mut leader, 1, (0..2000).map(|_| line("")).collect());
    assert_eq!(stored_notes(&leader).0.len(), 1024);
}

#[test]
fn disconnected_client_gets_no_log_lines() {
    let mut leader = running();
    leader.step(allhands_scheduler::Event::ClientDisconnected { session: SESSION });
    assert_eq!(says(&mut leader, 1, vec![line("a")]), []);
    assert_eq!(stored_notes(&leader).0, ["a"]);
}

#[test]
fn reconnected_client_is_told_only_if_it_has_missed_lines() {
    let mut leader = running();
    let mut miss = |message| {
        leader.step(allhands_scheduler::Event::ClientDisconnected { session: SESSION });
        says(&mut leader, 1, vec![message]);
        heard(&leader.attach(&[]))
    };
    let [TaskMessage::Line(notice)] = &miss(line("a"))[..] else {
        panic!("the client should get one notice about the missed lines")
    };
    assert!(notice.text.contains("were left out"), "{notice}");
    assert_eq!(miss(TaskMessage::Progress { done: 1, total: 2 }), []);
}

#[test]
fn client_that_comes_back_gets_the_findings_before_the_outcomes() {
    let mut leader = running();
    leader.step(allhands_scheduler::Event::ClientDisconnected { session: SESSION });
    says(&mut leader, 1, vec![line("a"), finding("config")]);
    leader.finish(1, attempt(0), 0, range(0, 1));
    let actions = leader.attach(&[(batch(0), 0)]);
    let outcomes = actions.chunks(1).position(|one| !delivered(one).is_empty()).unwrap();
    assert_eq!(heard(&actions[..outcomes]), [finding("config")]);
}

#[test]
fn of_too_many_findings_the_first_and_the_latest_are_repeated() {
    let mut leader = running();
    let all: Vec<_> = (0..100).map(|n| finding(&format!("{n:4000}"))).collect();
    assert_eq!(says(&mut leader, 1, all.clone()), all);
    assert_eq!(
        says(&mut leader, 1, vec![line("a")]),
        [line("a")],
        "notes about missing files (findings) should not displace log lines"
    );
    assert_eq!(heard(&leader.attach(&[(batch(0), 0)])), [&all[..17], &all[84..]].concat());
}

#[test]
fn worker_forwards_log_lines_without_storing_them() {
    let mut worker = TestWorker::new(1);
    let now = Instant(0);
    let term = Term(1);
    worker.step(now, AgentEvent::Connected { term });
    worker.step(now, AgentEvent::Leader(ToWorker::Registered { term }));
    let notes = || ExecutorEvent::Notes(vec![note(task(0, 0), attempt(0), line("a"))]);
    let event = || AgentEvent::Executor(ExecutorId(0), notes());
    let sent = |worker: &TestWorker| {
        let all = worker.sent.iter().filter(|message| matches!(message, FromWorker::Notes(_)));
        all.count()
    };
    worker.step(now, event());
    assert_eq!(sent(&worker), 1);
    worker.step(now, AgentEvent::Disconnected);
    worker.step(now, event());
    worker.step(now, AgentEvent::Connected { term });
    worker.step(now, AgentEvent::Leader(ToWorker::Registered { term }));
    assert_eq!(sent(&worker), 1, "lines logged while disconnected should not be sent later");
}
