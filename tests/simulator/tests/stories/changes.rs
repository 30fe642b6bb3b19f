//! Tests what happens when workers, leaders and clients come and go.

use std::time::Duration;

use allhands_common::id::{
    BatchId, CoordinatorId, JobId, RequestId, SessionId, TaskId, Term, WorkerId,
};
use allhands_common::policy::Policy;
use allhands_common::resources::Resources;
use allhands_common::time::Instant;
use allhands_common::wire::client::{CommittedTasks, DONE_WITH_BATCH, FromClient, ToClient};
use allhands_common::wire::worker::{FromWorker, Order, RangeEnd};
use allhands_scheduler::{Action, Command, Config, Event, Explanation, State};
use bytes::Bytes;

use crate::support::*;

fn single() -> Policy {
    Policy { batch_size: Some(1), ..Policy::default() }
}

#[test]
fn tasks_of_a_lost_worker_are_reassigned() {
    let mut leader = Leader::with_workers(2, 1);
    leader.submit(0, 2, single());
    leader.wait(1500);
    leader.heartbeat(2, 1, 1, vec![held(attempt(1), batch(0), &[range(1, 2)], &[])]);
    let actions = leader.wait(600);
    assert_eq!(runs(&actions), [(2, attempt(2), range(0, 1))]);
    assert_eq!(leader.state.batches[&batch(0)].try_counts(0).worker_losses, 1);
    assert_eq!(leader.state.workers.len(), 1);
}

#[test]
fn task_fails_after_four_workers_were_lost_while_running_it() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 1, single());
    for _ in 0..3 {
        leader.wait(2001);
        assert!(!leader.state.batches[&batch(0)].is_over());
        leader.register(1, Resources::cpus(1), Vec::new());
    }
    assert_eq!(delivered(&leader.wait(2001)), [(0, range(0, 1))]);
}

#[test]
fn result_from_a_lost_worker_is_counted_once() {
    let mut leader = Leader::with_workers(2, 1);
    leader.submit(0, 1, single());
    leader.wait(1500);
    leader.heartbeat(2, 1, 0, Vec::new());
    assert_eq!(runs(&leader.wait(600)), [(2, attempt(1), range(0, 1))]);
    let actions = leader.finish(1, attempt(0), 0, range(0, 1));
    assert_eq!(
        delivered(&actions),
        [(0, range(0, 1))],
        "the lost worker's result should count, because it arrived first"
    );
    let actions = leader.finish(2, attempt(1), 0, range(0, 1));
    assert_eq!(delivered(&actions), []);
    let committed = Order::Committed { attempt: attempt(1), range: range(0, 1) };
    assert_eq!(
        orders(&leader.wait(5)),
        [(2, committed)],
        "the duplicate result should be acknowledged after a short delay"
    );
}

#[test]
fn failure_of_an_abandoned_attempt_is_ignored() {
    let mut leader = Leader::with_workers(2, 1);
    leader.submit(0, 1, single());
    leader.wait(1500);
    leader.heartbeat(2, 1, 0, Vec::new());
    leader.wait(600);
    let how = ran(outcomes(range(0, 1), &[0]), range(0, 1));
    let actions = leader.end(1, attempt(0), 0, range(0, 1), how);
    assert_eq!(delivered(&actions), []);
    assert!(!leader.state.batches[&batch(0)].has_ended(0));
}

#[test]
fn worker_declared_lost_rejoins_on_its_next_message() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 1, single());
    assert_eq!(runs(&leader.wait(2001)), []);
    assert!(leader.state.workers.is_empty());
    let mine = || vec![held(attempt(0), batch(0), &[range(0, 1)], &[])];
    assert_eq!(
        runs(&leader.heartbeat(1, 1, 1, mine())),
        [],
        "the worker should continue its task without a new assignment"
    );
    assert_eq!(leader.state.workers.len(), 1);
    assert_eq!(delivered(&leader.finish(1, attempt(0), 0, range(0, 1))), [(0, range(0, 1))]);
}

#[test]
fn task_runs_again_if_a_lost_workers_failure_overtakes_the_heartbeat_that_restores_it() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 1, single());
    leader.wait(2001);
    let how = ran(outcomes(range(0, 1), &[0]), range(0, 1));
    leader.end(1, attempt(0), 0, range(0, 1), how);

    let running = vec![held(attempt(0), batch(0), &[range(0, 1)], &[])];
    assert_eq!(runs(&leader.heartbeat(1, 1, 1, running)), [(1, attempt(1), range(0, 1))]);
}

#[test]
fn stale_heartbeat_that_lists_a_failed_attempt_does_not_prevent_the_retry() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 1, Policy { retries: 1, ..single() });
    let how = ran(outcomes(range(0, 1), &[0]), range(0, 1));
    leader.end(1, attempt(0), 0, range(0, 1), how);
    leader.wait(2001);
    // The worker missed the acknowledgement of its outcome, so its heartbeat still lists it.
    let owing = vec![held(attempt(0), batch(0), &[], &[range(0, 1)])];
    assert_eq!(runs(&leader.heartbeat(1, 1, 9, owing)), [(1, attempt(2), range(0, 1))]);
}

#[test]
fn task_is_reassigned_if_its_worker_received_it_but_omits_it_from_a_heartbeat() {
    let mut leader = Leader::with_workers(1, 2);
    leader.submit(0, 2, single());
    assert_eq!(
        runs(&leader.heartbeat(1, 1, 0, Vec::new())),
        [],
        "nothing should be reassigned before the worker has processed the order"
    );
    let first = || vec![held(attempt(0), batch(0), &[range(0, 1)], &[])];
    let actions = leader.heartbeat(1, 2, 9, first());
    assert_eq!(runs(&actions), [(1, attempt(2), range(1, 2))]);
    assert!(
        matches!(orders(&actions)[0].1, Order::Batch(_)),
        "the batch should be sent again, because it may have been lost too"
    );
    assert_eq!(
        runs(&leader.heartbeat(1, 1, 9, Vec::new())),
        [],
        "an outdated heartbeat should be ignored"
    );
}

#[test]
fn leader_notices_that_its_last_message_to_a_worker_was_lost() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 1, single());
    leader.heartbeat(1, 1, 0, Vec::new());
    let actions = leader.heartbeat(1, 2, 0, Vec::new());
    let empty = |a: &Action| matches!(a, Action::Order { message_number: 2, orders, .. } if orders.is_empty());
    assert!(
        actions.iter().any(empty),
        "the leader should send an empty message, so that the worker sees the gap: {actions:?}"
    );
    assert_eq!(runs(&leader.heartbeat(1, 3, 2, Vec::new())), [(1, attempt(1), range(0, 1))]);
}

#[test]
fn new_leader_waits_for_known_workers_and_does_not_reassign_their_tasks() {
    let mut leader = Leader::with_workers(2, 1);
    leader.submit(0, 3, single());
    let mut leader = leader.succeed();
    let brought = vec![held(attempt(0), batch(0), &[range(0, 1)], &[])];
    assert_eq!(runs(&leader.register(1, Resources::cpus(1), brought)), []);
    let brought = vec![held(attempt(1), batch(0), &[], &[range(1, 2)])];
    let actions = leader.register(2, Resources::cpus(1), brought);
    let given: Vec<_> = runs(&actions).into_iter().map(|(_, id, range)| (id.term, range)).collect();
    assert_eq!(given, [(Term(2), range(2, 3))]);
    leader.attach(&[(batch(0), 0)]);
    let actions = leader.finish(2, attempt(1), 0, range(1, 2));
    assert_eq!(delivered(&actions), [(0, range(1, 2))]);
}

#[test]
fn new_leader_waits_two_seconds_for_known_workers() {
    let mut leader = Leader::with_workers(2, 1);
    leader.submit(0, 4, single());
    let mut leader = leader.succeed();
    assert_eq!(runs(&leader.register(1, Resources::cpus(1), Vec::new())), []);
    leader.wait(1000);
    leader.heartbeat(1, 1, 0, Vec::new());
    assert_eq!(runs(&leader.wait(1001)).len(), 2);
}

#[test]
fn reconnected_client_gets_only_the_outcomes_it_has_not_read() {
    let mut leader = Leader::with_workers(1, 2);
    leader.submit(0, 2, single());
    assert_eq!(delivered(&leader.finish(1, attempt(0), 0, range(0, 1))), [(0, range(0, 1))]);
    leader.step(Event::ClientDisconnected { session: SESSION });
    leader.wait(5);
    assert_eq!(
        leader.finish(1, attempt(1), 0, range(1, 2)),
        [],
        "nothing should be sent at once while the client is disconnected"
    );
    let actions = leader.attach(&[(batch(0), 1)]);
    assert_eq!(delivered(&actions), [(1, range(1, 2))]);
    let attached = ToClient::Attached { term: Term(1), batches: vec![(batch(0), 2)], slots: 2 };
    assert_eq!(told(&actions)[0], attached);
}

#[test]
fn batch_is_removed_once_its_client_acknowledges_that_it_has_finished() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 1, single());
    leader.finish(1, attempt(0), 0, range(0, 1));
    leader.acknowledge(0, 1);
    assert!(leader.segments.is_empty() && leader.state.batches.contains_key(&batch(0)));
    leader.wait(5);
    leader.acknowledge(0, DONE_WITH_BATCH);
    assert_eq!(orders(&leader.wait(5)), [(1, Order::Forget { batch: batch(0) })]);
    assert!(leader.state.batches.is_empty());
}

#[test]
fn resubmitting_a_batch_is_idempotent() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 3, single());
    let before = leader.state.batches.clone();
    leader.submit(0, 3, single());
    leader.append(0, range(7, 9));
    assert_eq!(leader.state.batches, before);
    leader.append(0, range(0, 3));
    let appended = CommittedTasks { batch: batch(0), tasks: 3, sealed: true };
    assert_eq!(told(&leader.wait(5)), [ToClient::Appended(vec![appended])]);
}

#[test]
fn large_segment_is_confirmed_at_once_although_a_small_one_ends_its_entry() {
    let mut leader = Leader::with_workers(0, 0);
    leader.open(JobId(0), 0, single());
    leader.slow = true;
    leader.append(0, range(0, 300_000));
    leader.append(0, range(300_000, 300_001));
    let appended = CommittedTasks { batch: batch(0), tasks: 300_001, sealed: false };
    assert_eq!(told(&leader.commit()), [ToClient::Appended(vec![appended])]);
}

#[test]
fn batch_id_of_another_client_is_rejected() {
    let mut leader = Leader::with_workers(0, 0);
    leader.submit(0, 3, single());
    let before = leader.state.batches.clone();
    let other = SessionId([8; 16]);
    let say = |message| Event::Client { session: other, owner: "eve".into(), message };
    let low_water_mark = RequestId(0);
    let batches = Vec::new();
    leader.step(say(FromClient::Attach { session: other, low_water_mark, batches }));
    let request = RequestId(0);
    let name = "job".into();
    leader.step(say(FromClient::OpenJob {
        request,
        program: program(),
        name,
        detached_retention_ms: None,
    }));
    let actions = leader.step(say(FromClient::OpenBatch {
        batch: batch(0),
        sequence: 0,
        call_sequence: 0,
        job: JobId(1),
        spec: spec(single()).into(),
        context: Bytes::new().into(),
        tasks: 0,
        segment: Bytes::new().into(),
        sealed: false,
        keeps_outcomes: false,
        dependencies: Vec::new(),
    }));
    let refused = |message: &ToClient| matches!(message, ToClient::Refused { batch: Some(id), .. } if *id == batch(0));
    assert!(
        told(&actions).iter().any(refused),
        "the other client's batch should be refused: {actions:?}"
    );
    assert_eq!(leader.state.batches, before);
    assert_eq!(leader.state.batches_of(JobId(1)).count(), 0);
    // The other session can still use the sequence number for a batch of its own.
    assert!(leader.state.sessions[&other].opened_sequences.is_empty());
}

#[test]
fn attempt_numbers_do_not_wrap_at_32_bits() {
    let state = Leader::with_workers(0, 0).state;
    let config =
        Config { first_attempt: u32::MAX.into(), ..Config::new(CoordinatorId(1), Term(1)) };
    let mut leader = Leader::configured(config, state, Instant(0));
    leader.register(1, Resources::cpus(1), Vec::new());
    leader.attach(&[]);
    let given: Vec<u64> =
        runs(&leader.submit(0, 2, single())).iter().map(|(_, id, _)| id.number).collect();
    assert_eq!(given, [u32::MAX.into(), 1 << 32]);
}

#[test]
fn batch_keeps_running_even_if_its_client_does_not_list_it_when_reconnecting() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 3, single());
    leader.attach(&[]);
    assert!(!leader.state.batches[&batch(0)].is_over());
}

#[test]
fn removing_an_undispatched_batch_clears_its_queue_entry() {
    let mut leader = Leader::with_workers(0, 0);
    leader.submit(0, 1, single());
    leader.slow = true;
    leader.cancel(0);
    leader.acknowledge(0, DONE_WITH_BATCH);
    leader.commit();
    assert!(leader.state.batches.is_empty());
    assert_eq!(runs(&leader.register(1, Resources::cpus(1), Vec::new())), []);
}

#[test]
fn leader_acknowledges_stale_results_so_that_the_worker_can_drop_them() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 1, single());
    // The log has already settled attempt 9 of an earlier leader, but the worker was not told.
    let stray = vec![held(attempt(9), batch(0), &[], &[range(0, 1)])];
    let committed = Order::Committed { attempt: attempt(9), range: range(0, 1) };
    // The leader should acknowledge the result even if the worker has processed no order yet.
    // Otherwise a draining worker could never leave.
    for processed in [0, 1] {
        let mut actions = leader.heartbeat(1, 1 + processed, processed, stray.clone());
        actions.extend(leader.wait(5));
        assert!(orders(&actions).contains(&(1, committed.clone())));
    }
}

#[test]
fn n_jobs_limit_still_applies_after_another_worker_joins() {
    let mut leader = Leader::with_workers(1, 1);
    let policy = Policy { n_jobs: 1, ..single() };
    assert_eq!(
        runs(&leader.submit(0, 9, policy)).len(),
        2,
        "one range should run and one should be queued"
    );
    assert_eq!(runs(&leader.register(2, Resources::cpus(4), Vec::new())), []);
}

#[test]
fn queued_batches_are_dropped_when_the_session_of_a_silent_client_expires() {
    let mut leader = Leader::with_workers(0, 0);
    leader.submit(0, 3, single());
    let actions = leader.wait(15_001);
    assert_eq!(told(&actions).last(), Some(&ToClient::SessionExpired));
    assert!(leader.state.sessions.is_empty() && leader.state.jobs.is_empty());
    let actions = leader.register(1, Resources::cpus(1), Vec::new());
    assert_eq!(runs(&actions), []);
    let actions = leader.client(FromClient::Heartbeat);
    assert_eq!(told(&actions), [ToClient::SessionExpired]);
    let batches: Vec<(BatchId, u32)> = Vec::new();
    let attach = FromClient::Attach { session: SESSION, low_water_mark: RequestId(1), batches };
    assert_eq!(
        told(&leader.client(attach)),
        [ToClient::SessionExpired],
        "an expired session should not be able to attach again"
    );
}

#[test]
fn reconnecting_client_learns_that_an_operator_cancelled_its_job() {
    let mut leader = Leader::with_workers(0, 0);
    leader.submit(0, 3, single());
    let job = *leader.state.jobs.keys().next().unwrap();
    let request = allhands_common::wire::admin::AdminRequest::CancelJob(job);
    leader.step(Event::Operator { name: "bob".into(), request });
    leader.wait(15_001);
    let attach =
        FromClient::Attach { session: SESSION, low_water_mark: RequestId(1), batches: Vec::new() };
    let reason = "bob cancelled this program's job while the program was disconnected".into();
    let refused = ToClient::Refused { batch: None, request: None, reason };
    assert_eq!(told(&leader.client(attach)), [refused, ToClient::SessionExpired]);
}

#[test]
fn client_can_choose_how_long_its_session_survives_a_disconnect() {
    let mut leader = Leader::with_workers(0, 0);
    leader.submit(0, 3, single());
    leader.client(FromClient::Lease(600_000));
    leader.wait(300_000);
    // The next leader reads the lease from the log.
    let mut leader = leader.succeed();
    leader.wait(599_000);
    assert_eq!(leader.state.sessions.len(), 1);
    leader.wait(600_000);
    assert!(leader.state.sessions.is_empty() && leader.state.leases.is_empty());
}

#[test]
fn snapshot_in_the_oldest_format_is_still_readable() {
    const DIGEST_BYTES: usize = 32;
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 3, single());
    // The oldest format lacks the last seven bytes: leases, tokens, identities, revoked names,
    // protocol, clock and summaries.
    let body = leader.state.to_snapshot().split_off(1 + DIGEST_BYTES);
    let (body, counts) = body.split_last_chunk().unwrap();
    assert_eq!(*counts, [0; 7]);
    let old = [&[10], &blake3::hash(body).as_bytes()[..], body].concat();
    assert_eq!(State::from_snapshot(&old).unwrap(), leader.state);
}

#[test]
fn status_lists_a_worker_as_lost_until_it_registers_again() {
    let mut leader = Leader::with_workers(2, 1);
    let lost = |leader: &Leader| -> Vec<(String, bool)> {
        let status = leader.dispatcher.status(leader.now, &leader.state);
        let workers = status.workers.into_iter();
        workers.filter_map(|one| Some((one.name, one.lost?.silent))).collect()
    };
    let name = leader.state.workers[&WorkerId(1)].name.clone();
    leader.worker(2, FromWorker::Draining);
    leader.wait(2001);
    assert_eq!(lost(&leader), [(name, true)], "the draining worker should not be listed as lost");
    leader.register(1, Resources::cpus(1), Vec::new());
    assert_eq!(lost(&leader), []);
}

/// The leader itself was paused, so it has not yet read the heartbeats that the workers sent
/// meanwhile.
#[test]
fn paused_leader_does_not_declare_workers_lost_on_waking() {
    const AWAY: Duration = Duration::from_secs(60);
    let mut leader = Leader::with_workers(2, 1);
    leader.submit(0, 1, Policy { idempotent: false, ..single() });
    let both = |leader: &Leader| (leader.state.workers.len(), leader.state.sessions.len());
    leader.now = leader.now + AWAY;
    leader.step(Event::Tick);
    assert_eq!(both(&leader), (2, 1));
    leader.live(&[1], 2_100);
    assert_eq!(
        both(&leader),
        (1, 1),
        "worker 2 should be lost after staying silent for a full timeout"
    );
    leader.now = leader.now + AWAY;
    leader.step(Event::Tick);
    assert_eq!(
        both(&leader),
        (1, 0),
        "a client that is silent through a second pause should expire"
    );
    leader.now = leader.now + AWAY;
    leader.step(Event::Tick);
    assert_eq!(both(&leader), (0, 0));
}

/// The leader pauses before any worker could register with it.
#[test]
fn paused_new_leader_still_waits_for_known_workers() {
    let mut leader = Leader::with_workers(1, 1);
    let given = runs(&leader.submit(0, 1, Policy { idempotent: false, ..single() }));
    let (_, attempt, task) = given[0];
    leader.heartbeat(1, 1, 1, vec![held(attempt, batch(0), &[task], &[])]);
    let mut leader = leader.succeed();
    leader.now = leader.now + Duration::from_secs(60);
    leader.step(Event::Tick);
    assert_eq!(leader.state.workers.len(), 1);
    assert!(
        !leader.state.batches[&batch(0)].has_ended(0),
        "the task should not be ended, because it may still be running"
    );
    leader.wait(2_100);
    assert!(leader.state.workers.is_empty());
}

#[test]
fn session_can_open_more_than_a_thousand_jobs() {
    let mut leader = Leader::with_workers(0, 0);
    for job in 1..1200 {
        let actions = leader.open_job(job);
        let opened = ToClient::JobOpened { request: RequestId(job), job: JobId(job) };
        assert_eq!(told(&actions)[0], opened);
        leader.open(JobId(job), job as u32, single());
    }
}

#[test]
fn tasks_returned_by_a_draining_worker_are_reassigned() {
    let mut leader = Leader::with_workers(2, 1);
    leader.submit(0, 4, single());
    leader.worker(1, FromWorker::Draining);
    let actions = leader.end(1, attempt(2), 0, range(2, 3), RangeEnd::Returned);
    assert_eq!(runs(&actions), []);
    let actions = leader.finish(2, attempt(1), 0, range(1, 2));
    assert_eq!(runs(&actions), [(2, attempt(4), range(2, 3))]);
}

#[test]
fn worker_that_rejoins_during_its_removal_stays_registered() {
    let mut leader = Leader::with_workers(1, 1);
    leader.slow = true;
    leader.wait(2001);
    assert!(matches!(leader.proposed[..], [Command::LeaveWorker { .. }]));
    leader.register(1, Resources::cpus(1), Vec::new());
    leader.commit();
    assert_eq!(leader.state.workers.len(), 1);
}

#[test]
fn resubmitting_a_batch_with_more_tasks_adds_them_without_duplicates() {
    let mut leader = Leader::with_workers(1, 1);
    leader.open(JobId(0), 0, Policy::default());
    let again = |tasks: u32, sealed| FromClient::OpenBatch {
        batch: batch(0),
        sequence: 0,
        call_sequence: 0,
        job: JobId(0),
        spec: spec(Policy::default()).into(),
        context: Bytes::new().into(),
        tasks,
        segment: arguments(range(0, tasks)).into(),
        sealed,
        keeps_outcomes: false,
        dependencies: Vec::new(),
    };
    leader.client(again(2, false));
    assert_eq!(leader.state.batches[&batch(0)].task_count, 2);
    leader.client(again(2, true));
    assert_eq!(leader.state.batches[&batch(0)].task_count, 2);
    assert!(leader.state.batches[&batch(0)].sealed);
    // Resubmitting once more changes nothing.
    let before = leader.state.clone();
    leader.client(again(2, true));
    assert_eq!(leader.state.batches[&batch(0)], before.batches[&batch(0)]);
}

/// The worker names that `actions` send to the client.
fn names(actions: &[Action]) -> Vec<(u64, String)> {
    let names = told(actions).into_iter().filter_map(|message| match message {
        ToClient::Workers(names) => Some(names),
        _ => None,
    });
    names.flatten().map(|(worker, name)| (worker.0, name)).collect()
}

#[test]
fn client_learns_the_names_of_its_workers() {
    let mut leader = Leader::new();
    leader.register(1, Resources::cpus(1), Vec::new());
    assert_eq!(names(&leader.attach(&[])), [(1, "host1".into())]);
    let mut other = registration(2, Resources::cpus(1), Vec::new());
    other.name = "é".repeat(40);
    let joined = leader.worker(2, FromWorker::Register(other));
    assert_eq!(names(&joined), [(2, "é".repeat(32))], "a long name should be truncated");
    // The next leader knows the names before the workers have registered with it.
    let mut leader = leader.succeed();
    let all = [(1, "host1".into()), (2, "é".repeat(32))];
    assert_eq!(names(&leader.attach(&[])), all);
}

#[test]
fn task_status_names_the_worker_and_adds_its_id_if_the_name_is_ambiguous() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 1, single());
    let task = TaskId { batch: batch(0), index: 0 };
    let holder = |leader: &Leader| match leader.dispatcher.explain(leader.now, &leader.state, task)
    {
        Explanation::Assigned { worker, worker_name, .. } => (worker.0, worker_name),
        other => panic!("unexpected {other:?}"),
    };
    assert_eq!(holder(&leader), (1, "host1".into()));
    let mut namesake = registration(2, Resources::cpus(1), Vec::new());
    namesake.name = "host1".into();
    leader.worker(2, FromWorker::Register(namesake));
    assert_eq!(holder(&leader), (1, "host1 (1)".into()));
}
