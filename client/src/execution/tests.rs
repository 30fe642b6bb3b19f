//! Tests of executions, against a fake coordinator that runs every task at once.

use std::future::IntoFuture;
use std::sync::mpsc::channel;
use std::time::Duration;

use allhands_common::execution::DependencyKind;
use allhands_common::id::{BatchId, ClusterId};

use super::delivery;
use super::*;
use crate::error::TaskErrorKind;
use crate::parallel::tests::fake::{Manner, cluster, watched};
use crate::{Cause, Parallel, call, delayed};

/// A handle on a made-up task, without a session.
pub(crate) fn unknown<R>(task: TaskId) -> Execution<R> {
    Execution::from_untyped(UntypedExecution::from_promise(&Promise::new(PromiseParams {
        awaited: Awaited { task, follow: false },
        cluster: ClusterId([1; 16]),
        source: delivery::sessionless_source(),
        function: None,
        return_type: None,
        parent: None,
        flattens_parent_result: false,
        is_ref_counted: false,
        is_outcome_expected: false,
    })))
}

fn add(a: u64, b: u64) -> u64 {
    a + b
}

fn checked(n: u64) -> Result<u64, String> {
    if n > 9 { Err(format!("{n} is too much")) } else { Ok(n) }
}

fn fails(n: u64) -> u64 {
    panic!("{n} fails on purpose")
}

fn stuck() -> crate::Cluster {
    cluster(Manner { stuck: true, ..Manner::default() })
}

#[test]
fn task_takes_the_results_of_two_other_tasks_as_arguments() {
    let cluster = cluster(Manner::default());
    let one = cluster.submit(delayed(add)(1, 2)).unwrap();
    let other = cluster.submit(delayed(add)(3, 4)).unwrap();
    let sum = cluster.submit(call(add, (&one, &other))).unwrap();
    assert_eq!(sum.result().unwrap(), 10);
    assert_eq!((one.result().unwrap(), other.result().unwrap()), (3, 7));
    assert_eq!((one.poll().unwrap().unwrap(), sum.done()), (3, true));
    assert_ne!(one.id(), other.id());
}

#[test]
fn sequence_of_dependent_tasks_is_submitted_without_waiting_for_results() {
    let (cluster, told) = watched(Manner::default());
    let mut last = cluster.submit(delayed(add)(0, 0)).unwrap();
    // Use two functions, so that the chain alternates between two batches.
    for _ in 0..200 {
        last = cluster.submit(call(add, (&last, 1))).unwrap();
        last = cluster.submit(call(|n: u64| n + 1, (&last,))).unwrap();
    }
    assert_eq!(last.result().unwrap(), 400);
    let told = told.lock();
    assert!(
        told.opened.len() < 20,
        "the 401 calls should share fewer than 20 batches, but opened {}",
        told.opened.len()
    );
    assert_eq!(told.dependencies.len(), 400);
}

#[test]
fn task_that_returns_err_fails_only_the_dependent_tasks_that_need_its_ok_value() {
    let cluster = cluster(Manner::default());
    let good = cluster.submit(delayed(checked)(3)).unwrap();
    let bad = cluster.submit(delayed(checked)(30)).unwrap();
    assert_eq!((good.result().unwrap(), good.ok().unwrap()), (Ok(3), 3));
    assert_eq!(bad.result().unwrap(), Err("30 is too much".to_owned()));
    for error in [bad.ok().unwrap_err(), bad.error().unwrap()] {
        assert_eq!(error.downcast::<String>().unwrap(), "30 is too much");
    }
    assert!(good.error().is_none());
    assert_eq!(cluster.submit(call(add, (&good, 1))).unwrap().result().unwrap(), 4);
    let error = cluster.submit(call(add, (&bad, 1))).unwrap().result().unwrap_err();
    let Some(Cause::DependencyFailed { root, .. }) = error.cause() else { panic!("{error}") };
    assert_eq!(*root, bad.id());
    let passed = call(|n: Result<u64, String>| n.is_err(), (&bad,));
    assert!(cluster.submit(passed).unwrap().result().unwrap());
}

#[test]
fn error_names_the_failed_call() {
    let cluster = cluster(Manner::default());
    let execution = cluster.submit(delayed(fails)(7)).unwrap();
    let error = execution.result().unwrap_err();
    let text = error.to_string();
    assert!(text.starts_with(&format!("execution {}, ", execution.id())), "{text}");
    assert!(text.contains("fails(") && text.contains("7 fails on purpose"), "{text}");
    assert_eq!(error.execution(), Some(execution.id()));
    let after = cluster.submit(call(fails, (&execution,))).unwrap();
    let text = after.result().unwrap_err().to_string();
    assert!(text.contains(&format!("fails(execution {})", execution.id())), "{text}");
}

#[test]
fn timed_wait_reports_a_timeout() {
    let cluster = stuck();
    let execution = cluster.submit(delayed(add)(1, 2)).unwrap();
    assert!(execution.poll().is_none() && !execution.done());
    let error = execution.result_timeout(Duration::from_millis(20)).unwrap_err();
    assert!(matches!(error.kind(), TaskErrorKind::Overdue { .. }) && error.retry_can_help());
    assert!(execution.cancel());
    let error = execution.result().unwrap_err();
    assert!(matches!(error.cause(), Some(Cause::Cancelled { .. })), "{error}");
    assert!(!execution.cancel(), "cancelling an ended task should return false");
}

#[test]
fn task_handle_returned_by_a_task_can_be_resolved_to_its_value() {
    fn leads(to: Execution<u64>) -> Execution<u64> {
        to
    }
    fn may_lead(to: Option<Execution<u64>>) -> Result<Execution<u64>, String> {
        to.ok_or_else(|| "nowhere".to_owned())
    }
    let (cluster, told) = watched(Manner::default());
    let end = cluster.submit(delayed(add)(1, 2)).unwrap();
    let outer = cluster.submit(call(leads, (&end,))).unwrap();
    assert_eq!(outer.result().unwrap().result().unwrap(), 3);
    assert_eq!(outer.clone().flatten().result().unwrap(), 3);
    assert_eq!(cluster.submit(call(add, (&outer, 1))).unwrap().result().unwrap(), 4);
    assert_eq!(cluster.submit(call(add, (&outer.flatten(), 2))).unwrap().result().unwrap(), 5);
    let good = cluster.submit(delayed(may_lead)(Some(end.clone()))).unwrap();
    assert_eq!(good.result().unwrap().unwrap().result().unwrap(), 3);
    assert_eq!(good.flatten().result().unwrap(), 3);
    let bad = cluster.submit(delayed(may_lead)(None)).unwrap().flatten();
    let error = bad.result().unwrap_err();
    assert_eq!(error.downcast::<String>().as_deref(), Some("nowhere"), "{error}");
    let told = told.lock();
    assert!(told.dependencies.iter().any(|dependency| dependency.kind == DependencyKind::Handle));
    assert!(told.awaited.iter().any(|awaited| awaited.follow));
}

#[test]
fn cluster_may_free_results_once_all_task_handles_of_their_batch_are_dropped() {
    let (cluster, told) = watched(Manner::default());
    let executions: Vec<_> = (0..10).map(|n| cluster.submit(delayed(add)(n, n)).unwrap()).collect();
    let batch = executions[0].id().batch;
    assert!(executions.iter().all(|execution| execution.id().batch == batch));
    assert_eq!(executions[9].result().unwrap(), 18);
    let kept = executions[4].clone();
    drop(executions);
    let released = || told.lock().released.contains(&batch);
    // The batch is closed after a second without calls. The remaining handle alone should then keep
    // it from being released.
    let sealed = Instant::now() + Duration::from_millis(1500);
    while Instant::now() < sealed {
        assert!(!released());
        std::thread::yield_now();
    }
    assert_eq!(kept.result().unwrap(), 8);
    drop(kept);
    while !released() {
        std::thread::yield_now();
    }
}

#[test]
fn wait_returns_on_first_result_or_first_error_or_all_results_as_requested() {
    let cluster = stuck();
    let all: Vec<_> = (0..3).map(|n| cluster.submit(delayed(add)(n, n)).unwrap()).collect();
    let soon = Duration::from_millis(10);
    let waited = wait_timeout(&all, Until::First, soon);
    assert_eq!((waited.done.len(), waited.open.len()), (0, 3));
    all[1].cancel();
    assert_eq!(wait(&all, Until::First).done, [1]);
    assert_eq!(wait(&all, Until::FirstError).done, [1]);
    assert_eq!(wait_timeout(&all, Until::All, soon).open, [0, 2]);
    let (first, result) = select(&all, true).unwrap();
    assert!(first == 1 && result.is_err());
    assert_eq!(wait(&all, Until::All).done, [0, 1, 2]);
    assert!(select::<u8>(&[], true).is_none() && wait::<u8>(&[], Until::First).done.is_empty());
}

#[test]
fn task_handles_are_yielded_in_order_of_completion() {
    let cluster = cluster(Manner::default());
    let all: Vec<_> = (0..100).map(|n| cluster.submit(delayed(checked)(n)).unwrap()).collect();
    let mut taken: Vec<usize> = as_completed(&all)
        .map(|(place, result)| {
            assert_eq!(result.unwrap().is_ok(), place < 10);
            place
        })
        .collect();
    taken.sort_unstable();
    assert_eq!(taken, (0..100).collect::<Vec<_>>());
    let waited = wait(&all, Until::FirstError);
    assert!(!waited.done.is_empty());
}

#[test]
fn cluster_map_submits_more_calls_only_as_results_are_consumed() {
    let (cluster, told) = watched(Manner::default());
    let mut results = cluster.map((0u64..).map(|n| delayed(add)(n, 1)), 5);
    for n in 0..20 {
        assert_eq!(results.next().unwrap().unwrap(), n + 1);
    }
    let given: u32 = told.lock().opened.iter().map(|(_, tasks)| tasks).sum();
    assert!((20..=25).contains(&given), "20 to 25 calls should have been submitted, not {given}");
    assert_eq!(cluster.map((0..3).map(|n| delayed(add)(n, 0)), 0).count(), 3);
}

#[test]
fn task_handles_can_be_awaited() {
    let cluster = cluster(Manner::default());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let one = cluster.submit(delayed(add)(1, 2)).unwrap();
        assert_eq!((&one).await.unwrap(), 3);
        let two = cluster.submit(call(add, (&one, 2))).unwrap();
        assert_eq!(one.into_future().await.unwrap() + two.await.unwrap(), 8);
    });
}

#[test]
fn callbacks_run_on_another_thread_and_may_block() {
    let cluster = cluster(Manner::default());
    let (sender, receiver) = channel();
    let one = cluster.submit(delayed(add)(1, 2)).unwrap();
    let inner = cluster.clone();
    one.on_done(move |one| {
        let next = inner.submit(call(add, (&one, 1))).unwrap();
        sender.send(next.result().unwrap()).unwrap();
    });
    assert_eq!(receiver.recv().unwrap(), 4);
    one.on_done(|_| panic!("this callback panics on purpose"));
    let (sender, receiver) = channel();
    one.on_done(move |one| sender.send(one.id()).unwrap());
    assert_eq!(
        receiver.recv().unwrap(),
        one.id(),
        "callbacks should still run after one has panicked"
    );
}

#[test]
fn parallel_accepts_task_handles_as_arguments() {
    let (cluster, told) = watched(Manner::default());
    let base = cluster.submit(delayed(add)(1, 2)).unwrap();
    let calls = (0..1000).map(|n| call(add, (&base, n)));
    let sums = Parallel::new().on(&cluster).run(calls).unwrap();
    assert_eq!(sums, (3..1003).collect::<Vec<u64>>());
    assert_eq!(told.lock().dependencies.len(), 1000);
    let inline = Parallel::new().on(&cluster).n_jobs(1);
    assert_eq!(inline.run([call(add, (&base, &base))]).unwrap(), [6]);
    let bad = cluster.submit(delayed(checked)(30)).unwrap();
    let error = inline.run([call(add, (&bad, 1))]).unwrap_err();
    let cause = error.task().unwrap().cause();
    assert!(matches!(cause, Some(Cause::DependencyFailed { .. })), "{error}");
    let leads = Parallel::new().on(&cluster).run([call(|to: Execution<u64>| to, (&base,))]);
    assert_eq!(leads.unwrap()[0].result().unwrap(), 3);
}

#[test]
fn reading_a_task_handle_without_a_cluster_is_an_error() {
    let task = TaskId { batch: BatchId([1; 16]), index: 0 };
    let text = unknown::<u8>(task).result().unwrap_err().to_string();
    assert!(text.contains("init() was not called") || text.contains("not connected"), "{text}");
    let [here, there] = [cluster(Manner::default()), cluster(Manner::default())];
    let one = here.submit(delayed(add)(1, 2)).unwrap();
    let error = there.submit(call(add, (&one, 1))).unwrap_err().to_string();
    assert!(error.contains(&format!("execution {} belongs to cluster", one.id())), "{error}");
}

#[test]
fn task_handle_still_yields_its_result_after_a_serde_round_trip() {
    let cluster = cluster(Manner::default());
    let one = cluster.submit(delayed(add)(1, 2)).unwrap();
    let text = serde_json::to_string(&one).unwrap();
    let read: Execution<u64> = serde_json::from_str(&text).unwrap();
    assert_eq!((read.id(), read.result().unwrap()), (one.id(), 3));
    let other: Execution<String> = serde_json::from_str(&text).unwrap();
    let text = other.result().unwrap_err().to_string();
    assert!(text.contains("check that the task returns `alloc::string::String`"), "{text}");
    let before = serde_json::to_string(&one).unwrap();
    drop((one, read, other));
    // The cluster keeps the outcome until the batch is released, so a new handle can request it.
    let again: Execution<u64> = serde_json::from_str(&before).unwrap();
    assert_eq!(again.result().unwrap(), 3);
}

#[test]
fn pending_tasks_fail_when_the_cluster_session_ends() {
    let cluster = stuck();
    let one = cluster.submit(delayed(add)(1, 2)).unwrap();
    let own = Execution::<u64>::from_untyped(UntypedExecution::from_promise(one.untyped.promise()));
    drop((one, cluster));
    let text = own.result().unwrap_err().to_string();
    assert!(text.contains("cannot get the task's result"), "{text}");
}

#[test]
fn dropping_a_long_sequence_of_dependent_tasks_does_not_overflow_the_stack() {
    let awaited = Awaited { task: TaskId { batch: BatchId([1; 16]), index: 0 }, follow: false };
    let mut parent = None;
    for _ in 0..200_000 {
        parent = Some(Promise::new(PromiseParams {
            awaited,
            cluster: ClusterId::default(),
            source: delivery::sessionless_source(),
            function: None,
            return_type: None,
            parent,
            flattens_parent_result: false,
            is_ref_counted: false,
            is_outcome_expected: false,
        }));
    }
    drop(parent);
}
