//! Tests the events that callers queue for the session's loop, without running the loop.

use allhands_calls::promise::referenced::ReferencedExecution;
use allhands_common::execution::DependencyKind;
use allhands_common::segment::{DONE, SegmentBuilder};

use allhands_common::time::Instant;

use super::open_batches::{BACKLOG_CALLS_MIN, IDLE_TIMEOUT, OPEN_BATCHES_MAX};
use super::*;

pub(crate) fn spec() -> BatchSpec {
    BatchSpec {
        name: "b".into(),
        functions: Vec::new(),
        policy: Default::default(),
        options: Default::default(),
    }
}

fn session() -> Arc<Session> {
    let session = Arc::<Session>::default();
    session.init_batch_ids(ClusterId([1; 16]), SessionId([2; 16]));
    session
}

pub(crate) fn submit(
    session: &Arc<Session>,
    function: &str,
    names: &[&Arc<Promise>],
) -> Result<Arc<Promise>, BatchEnd> {
    submit_with(session, function, b"7", names)
}

fn submit_with(
    session: &Arc<Session>,
    function: &str,
    argument: &[u8],
    names: &[&Arc<Promise>],
) -> Result<Arc<Promise>, BatchEnd> {
    let named = |promise: &&Arc<Promise>| ReferencedExecution {
        promise: Arc::clone(promise),
        dependency_kind: DependencyKind::Value,
        argument_index: 0,
    };
    let needs: Vec<ReferencedExecution> = names.iter().map(named).collect();
    let key = &BatchSpec { name: function.into(), ..spec() };
    let strings = &[argument];
    session.submit_call(
        Submission { dependencies: &needs, ..Submission::new(key, 1, 0, strings) },
        &spec,
    )
}

/// Takes the events that are queued for the loop, and summarises each.
fn seen(session: &Session, at: u64) -> Vec<(&'static str, BatchId, u32)> {
    let short = |event: Event| match event {
        Event::OpenBatch { batch, sequence, keeps_outcomes: true, .. } => ("open", batch, sequence),
        Event::Append { batch, tasks, .. } => ("append", batch, tasks),
        Event::Seal { batch } => ("seal", batch, 0),
        Event::ReleaseBatch { batch } => ("release", batch, 0),
        Event::CancelTasks { batch, range } => ("cancel", batch, range.start),
        other => panic!("{other:?}"),
    };
    session.take_submit_events(Instant(at)).into_iter().map(short).collect()
}

#[test]
fn client_collects_calls_for_an_eighth_of_the_network_round_trip_before_sending() {
    let session = session();
    session.round_trip_us.store(80_000, std::sync::atomic::Ordering::Relaxed);
    let first = submit(&session, "one", &[]).unwrap();
    let batch = first.awaited().task.batch;
    assert_eq!(seen(&session, 0), [("open", batch, 0), ("append", batch, 1)]);
    assert_eq!(session.next_submit_deadline(), Some(Instant(10_000)));
    let _more = [(); 3].map(|()| submit(&session, "one", &[]).unwrap());
    assert_eq!(seen(&session, 10_000), [("append", batch, 3)]);
    assert_eq!(seen(&session, 20_000), []);
    assert!(
        !session.submits.table().is_loop_notified,
        "`is_loop_notified` should be clear, so that the next call wakes the loop"
    );
}

#[test]
fn behind_a_long_queue_a_stream_of_calls_is_collected_but_a_single_call_is_not() {
    let session = session();
    let collects_after = |calls| {
        let sent: Vec<_> = (0..calls).map(|_| submit(&session, "one", &[]).unwrap()).collect();
        seen(&session, 0);
        let last = sent.last().unwrap().awaited().task;
        session.on_submits_committed(last.batch, last.index + 1);
        session.submits.table().is_loop_notified
    };
    assert_eq!([BACKLOG_CALLS_MIN, 2, 1].map(collects_after), [false, true, false]);
}

#[test]
fn calls_that_trickle_in_while_all_slots_are_busy_are_sent_together() {
    let session = session();
    let submit_and_send = || {
        let call = submit(&session, "one", &[]).unwrap();
        let wakes_loop = session.submits.table().is_loop_notified;
        (call.awaited().task.batch, wakes_loop && !seen(&session, 0).is_empty())
    };
    let calls = [(); 5].map(|()| submit_and_send());
    assert_eq!(calls.map(|(_, is_sent)| is_sent), [true, true, false, false, false]);
    assert_eq!(session.next_submit_deadline(), Some(Instant(1_000)));

    let (batch, _) = calls[0];
    let mut builder = SegmentBuilder::new(1);
    builder.push(DONE, std::iter::once(&b"7"[..]));
    let segment = Segment::parse(builder.finish()).unwrap();
    session.settle_outcomes(batch, TaskRange::new(0, 1), &segment, Vec::new());
    assert!(
        session.submits.table().is_loop_notified,
        "an arriving outcome should wake the loop to send the held calls"
    );
    assert_eq!(seen(&session, 0), [("append", batch, 3)]);
}

#[test]
fn call_after_a_cache_hit_is_not_held_although_earlier_hits_are_uncommitted() {
    let session = session();
    for _ in 0..5 {
        let call = submit(&session, "one", &[]).unwrap();
        assert!(session.submits.table().is_loop_notified, "the call should wake the loop");
        seen(&session, 0);

        let TaskId { batch, index } = call.awaited().task;
        let mut builder = SegmentBuilder::new(1);
        builder.push(DONE, std::iter::once(&b"7"[..]));
        session.settle_cache_hits(batch, TaskRange::new(index, index + 1), builder.finish());
        seen(&session, 0);
    }
}

#[test]
fn calls_of_a_burst_are_held_until_the_program_asks_for_a_result() {
    let session = session();
    session.set_burst(2);
    let _first = submit(&session, "one", &[]).unwrap();
    assert!(
        session.submits.table().is_loop_notified,
        "the first call after a pause should wake the loop at once"
    );
    seen(&session, 0);
    let _second = submit(&session, "one", &[]).unwrap();
    assert!(!session.submits.table().is_loop_notified);
    session.set_burst(0);
    assert!(session.submits.table().is_loop_notified);
}

#[test]
fn calls_of_the_same_function_share_a_batch_and_are_sent_after_their_dependencies() {
    let session = session();
    let a = submit(&session, "one", &[]).unwrap();
    let b = submit(&session, "other", &[&a]).unwrap();
    let c = submit(&session, "one", &[&b]).unwrap();
    let d = submit(&session, "one", &[&c]).unwrap();
    let first = a.awaited().task.batch;
    let second = b.awaited().task.batch;
    assert_eq!((c.awaited().task, d.awaited().task.index), (TaskId { batch: first, index: 1 }, 2));
    let expected = [
        ("open", first, 0),
        ("open", second, 1),
        ("append", first, 1),
        ("append", second, 1),
        ("append", first, 2),
    ];
    assert_eq!(seen(&session, 0), expected);
    assert_eq!(seen(&session, 0), []);
}

#[test]
fn batch_that_combines_separate_calls_is_forgotten_once_closed() {
    let session = session();
    let join = || {
        session.add_single_parallel_call(Submission::new(&spec(), 1, 0, &[b"7"]), &spec).unwrap()
    };
    let batch = join().batch;
    assert_eq!(join(), TaskId { batch, index: 1 });
    let events = session.take_submit_events(Instant(0));
    assert!(matches!(
        events[..],
        [Event::OpenBatch { keeps_outcomes: false, .. }, Event::Append { tasks: 2, .. }]
    ));
    session.seal_idle_batches(Instant(0) + IDLE_TIMEOUT);
    assert_eq!(seen(&session, 0), [("seal", batch, 0)]);
    assert!(!session.is_kept_batch(batch) && session.wait_committed(Duration::ZERO).is_ok());
    // If the cluster ends a batch that is still open, later calls should go into a new batch.
    let ended = join().batch;
    session.close_batch(ended);
    assert_ne!(join().batch, ended);
}

#[test]
fn idle_batch_is_closed_and_then_freed_when_its_last_task_handle_is_dropped() {
    let session = session();
    let promise = submit(&session, "one", &[]).unwrap();
    let batch = promise.awaited().task.batch;
    assert_eq!(seen(&session, 5).len(), 2);
    let idle = session.next_submit_deadline().unwrap();
    assert_eq!(idle, Instant(5) + IDLE_TIMEOUT);
    // Another call joins the batch, which restarts its idle timeout.
    submit(&session, "one", &[]).unwrap();
    assert_eq!(seen(&session, 9), [("append", batch, 1)]);
    session.seal_idle_batches(idle);
    assert_eq!(seen(&session, 9), []);
    session.seal_idle_batches(Instant(9) + IDLE_TIMEOUT);
    assert_eq!(
        (seen(&session, 10), session.next_submit_deadline()),
        (vec![("seal", batch, 0)], None)
    );
    drop(promise);
    assert_eq!(seen(&session, 10), [("release", batch, 0)]);
    assert!(session.is_kept_batch(batch), "a released batch should be kept until it ends");
    session.end_kept_batch(batch, &BatchEnd::Complete { remaining_tasks_error: None });
    assert!(!session.is_kept_batch(batch));
    // Later calls should open a new batch.
    let next = submit(&session, "one", &[]).unwrap();
    assert_ne!(next.awaited().task.batch, batch);
}

#[test]
fn all_handles_of_a_task_receive_its_result() {
    let session = session();
    let promises: Vec<_> = (0..3).map(|_| submit(&session, "one", &[]).unwrap()).collect();
    let batch = promises[0].awaited().task.batch;
    assert!(Arc::ptr_eq(&session.find_promise(promises[1].awaited()).unwrap(), &promises[1]));
    let mut builder = SegmentBuilder::new(1);
    for n in 0..2u8 {
        builder.push(DONE, std::iter::once(&[n][..]));
    }
    let segment = Segment::parse(builder.finish()).unwrap();
    assert_eq!(session.settle_outcomes(batch, TaskRange::new(1, 3), &segment, Vec::new()), 1);
    let Some(Settled::Outcome(outcome)) = promises[2].settled() else {
        panic!("task 2 should have an outcome")
    };
    assert_eq!((outcome.tag, &outcome.bytes[..]), (DONE, &[1][..]));
    assert!(promises[0].settled().is_none() && promises[1].settled().is_some());
    // The outcome has been delivered, so a handle that is deserialised now finds no pending
    // promise. `Err(true)` means that it was counted as a new reference to the batch.
    assert!(matches!(session.find_promise(promises[1].awaited()), Err(true)));
    session.release_promise(promises[1].awaited().task);
}

#[test]
fn client_can_wait_until_the_cluster_also_reports_results_already_read_from_cache() {
    let session = session();
    let promises: Vec<_> = (0..2).map(|_| submit(&session, "one", &[]).unwrap()).collect();
    let batch = promises[0].awaited().task.batch;
    let first = TaskRange::new(0, 1);
    let mut builder = SegmentBuilder::new(1);
    builder.push(DONE, std::iter::once(&b"7"[..]));
    let segment = Segment::parse(builder.finish()).unwrap();
    session.settle_cache_hits(batch, first, segment.bytes().clone());
    assert!(promises[0].settled().is_some() && !session.wait_for_cache_hit_commits(Duration::ZERO));
    std::thread::scope(|scope| {
        scope.spawn(|| session.settle_outcomes(batch, first, &segment, Vec::new()));
        assert!(
            session.wait_for_cache_hit_commits(Duration::MAX),
            "the wait should end although the second call, a cache miss, is unfinished"
        );
    });
}

#[test]
fn submit_blocks_while_too_many_bytes_are_unacknowledged() {
    let session = session();
    let large = vec![0; 1 << 20];
    let theirs = Arc::clone(&session);
    let (sent, given) = std::sync::mpsc::channel();
    let caller = std::thread::spawn(move || {
        for _ in 0..40 {
            let promise = submit_with(&theirs, "long", &large, &[]).unwrap();
            sent.send(promise).unwrap();
        }
    });
    let mut promises = Vec::new();
    loop {
        while session.submits.table().capacity_waiters == 0 && !caller.is_finished() {
            std::thread::yield_now();
        }
        promises.extend(given.try_iter());
        let ahead = session.submits.table().uncommitted_bytes;
        assert!(
            ahead <= UNCOMMITTED_SUBMIT_BYTES_MAX,
            "the uncommitted bytes should stay within the limit, but are {ahead}"
        );
        if caller.is_finished() {
            break;
        }
        session.take_submit_events(Instant(0));
        // Commit all tasks that the batch has so far.
        let batch =
            promises.last().map_or(BatchId([0; 16]), |promise| promise.awaited().task.batch);
        session.on_submits_committed(batch, promises.len() as u32);
    }
    caller.join().unwrap();
    assert_eq!(promises.len() + given.try_iter().count(), 40);
}

#[test]
fn pending_calls_fail_as_expired_when_the_client_starts_a_new_session() {
    let session = session();
    let execution = submit(&session, "one", &[]).unwrap();
    session.take_submit_events(Instant(0));
    let unseen = submit(&session, "other", &[]).unwrap();
    session.replace_session_id(SessionId([3; 16]));
    for promise in [&execution, &unseen] {
        assert!(
            matches!(promise.settled(), Some(Settled::Ended(BatchEnd::Expired))),
            "{promise:?}"
        );
    }
    let next = submit(&session, "one", &[]).unwrap();
    assert_eq!(
        next.awaited().task.batch,
        BatchId::of_session(ClusterId([1; 16]), SessionId([3; 16]), 2)
    );
    let seen = seen(&session, 0);
    assert!(seen.contains(&("append", next.awaited().task.batch, 1)), "{seen:?}");
    assert!(
        !seen
            .iter()
            .any(|(what, batch, _)| *what == "append" && *batch == unseen.awaited().task.batch)
    );
    session.close_submits(&BatchEnd::Closed);
    assert!(matches!(next.settled(), Some(Settled::Ended(BatchEnd::Closed))));
    let untaken = submit(&session, "one", &[]).unwrap_err();
    assert!(matches!(untaken, BatchEnd::Closed));
}

#[test]
fn batch_size_and_number_of_open_batches_are_both_limited() {
    let session = session();
    let mut batches = Vec::new();
    for _ in 0..20_000 {
        let promise = submit(&session, "one", &[]).unwrap();
        if batches.last() != Some(&promise.awaited().task.batch) {
            batches.push(promise.awaited().task.batch);
        }
    }
    assert_eq!(batches.len(), 3);
    for retries in 0..40 {
        submit(&session, &format!("one, tried {retries} times"), &[]).unwrap();
    }
    assert!(session.submits.table().open_batches.len() <= OPEN_BATCHES_MAX);
}
