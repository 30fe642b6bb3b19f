//! Executions whose results are blobs, and whose workers are lost or drain.

use allhands_common::codec;
use allhands_common::failure::Cause;
use allhands_common::frame::LINEAGE_VERSION;
use allhands_common::id::{JobId, TaskId, WorkerId};
use allhands_common::limit::WORKER_LOSSES_MAX;
use allhands_common::policy::{EqualCalls, Policy};
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::{STORED, SegmentBuilder};
use allhands_common::wire::client::DONE_WITH_BATCH;
use allhands_common::wire::recovery::{RecoveryFromClient, RecoveryToClient, Usage};
use allhands_common::wire::worker::{NeededBy, Order, RangeEnd, Run};
use allhands_scheduler::Command;

use super::*;

/// A leader with one worker, and a job with lineage.
pub(super) fn cluster() -> Leader {
    let mut leader = with_workers(1);
    leader.apply(vec![Command::RaiseProtocol { protocol: LINEAGE_VERSION }]);
    leader.open_job(0);
    leader.client(FromClient::Recovery(RecoveryFromClient::KeepLineage(JobId(0))));
    leader
}

#[track_caller]
pub(super) fn only_run(actions: &[Action]) -> (u64, Run) {
    let mut runs = full_runs(actions);
    assert_eq!(runs.len(), 1, "expected exactly one assignment, but got {actions:?}");
    runs.remove(0)
}

fn announce(leader: &mut Leader, worker: u64, id: BlobId) -> Vec<Action> {
    let added = named_with_length(&[(id, true)]);
    leader.worker(worker, FromWorker::HaveBlobs { added, removed: Vec::new() })
}

/// Ends the one task that `actions` start, with the blob `id` as its result.
#[track_caller]
fn produce(leader: &mut Leader, actions: &[Action], id: BlobId) -> Vec<Action> {
    produce_in(leader, actions, id, 1_000)
}

#[track_caller]
fn produce_in(leader: &mut Leader, actions: &[Action], id: BlobId, run_us: u64) -> Vec<Action> {
    let (worker, run) = only_run(actions);
    announce(leader, worker, id);
    let reference = BlobRef { id, bytes: BYTES }.to_bytes();
    let refs = ResultRefs {
        worker: Some(WorkerId(worker)),
        referenced_data: Vec::new(),
        has_called_tasks: false,
    };
    let mut encoded = Vec::new();
    codec::encode(&refs, &mut encoded).unwrap();
    let segment = SegmentBuilder::repeated(0, STORED, &[&reference, &encoded], 1);
    let end = RangeEnd::Ran { segment: segment.into(), dependencies: Vec::new(), run_us };
    leader.report(worker, vec![ended(run.attempt, run.batch, run.range, end)])
}

/// A cluster whose first task has left [`BLOB`] on worker 1.
pub(super) fn with_value(policy: Policy) -> Leader {
    let mut leader = cluster();
    let actions = leader.keep(0, 1, true, &[], policy);
    produce(&mut leader, &actions, BLOB);
    leader
}

/// Disconnects a worker, and registers the next one.
fn replace(leader: &mut Leader, worker: u64) -> Vec<Action> {
    leader.step(Event::WorkerDisconnected { worker: WorkerId(worker) });
    register(leader, worker + 1, &[])
}

/// Restarts worker 1 with an empty store, so that the leader does not wait for its values to
/// return.
pub(super) fn restart(leader: &mut Leader) -> Vec<Action> {
    let mut registration = registration(1, Resources::cpus(1), Vec::new());
    registration.boot = BootId([2; 16]);
    *registration.store_info = store_info(1, &[]);
    leader.worker(1, FromWorker::Register(registration))
}

/// Answers the leader's questions about whether the program has read a value. Returns `actions`
/// with the leader's reactions added.
pub(super) fn answer(leader: &mut Leader, mut actions: Vec<Action>, is_read: bool) -> Vec<Action> {
    let mut messages = told(&actions);
    while let Some(message) = messages.pop() {
        if let ToClient::Recovery(RecoveryToClient::QueryUsage { query, .. }) = message {
            let usage = Usage::Missing { is_read, arguments: Default::default() };
            let next = leader.client(FromClient::Recovery(RecoveryFromClient::Usage(query, usage)));
            messages.extend(told(&next));
            actions.extend(next);
        }
    }
    actions
}

fn ask_for(leader: &mut Leader, task: TaskId, is_read: bool) -> Vec<Action> {
    let actions = leader.client(FromClient::Await(vec![of(task)]));
    answer(leader, actions, is_read)
}

#[test]
fn task_waits_without_a_slot_until_its_lost_input_is_recomputed() {
    let mut leader = with_value(Policy::default());
    replace(&mut leader, 1);
    let actions = leader.kept(1, 1, &[value(0, task(0, 0))]);
    let actions = answer(&mut leader, actions, true);
    assert_eq!(leader.state.original_of(only_run(&actions).1.batch), Some(task(0, 0)));
    assert_eq!(only_run(&produce(&mut leader, &actions, BLOB)).1.batch, batch(1));
}

#[test]
fn returned_worker_cancels_the_rerun() {
    let mut leader = with_value(Policy::default());
    replace(&mut leader, 1);
    let (_, rerun) = only_run(&ask_for(&mut leader, task(0, 0), true));
    register(&mut leader, 1, &[(BLOB, true)]);
    let actions = leader.live(&[1, 2], 500);
    assert!(orders(&actions).contains(&(2, Order::Cancel { attempt: rerun.attempt })));
    assert_eq!(given_to_client(&actions), [task(0, 0)]);
    assert_eq!(leader.cause(task(0, 0)), None);
}

#[test]
fn value_may_change_only_if_it_is_unread() {
    for is_read in [false, true] {
        let mut leader = with_value(Policy::default());
        restart(&mut leader);
        let actions = ask_for(&mut leader, task(0, 0), is_read);
        assert_eq!(given_to_client(&produce(&mut leader, &actions, blob(1))), [task(0, 0)]);
        assert_eq!(matches!(leader.cause(task(0, 0)), Some(Cause::ResultLost { .. })), is_read);
    }
}

#[test]
fn value_may_change_if_its_unread_dependant_is_lost_too() {
    let mut leader = with_value(Policy::default());
    let actions = leader.kept(1, 1, &[value(0, task(0, 0))]);
    produce(&mut leader, &actions, blob(1));
    restart(&mut leader);
    let actions = ask_for(&mut leader, task(0, 0), false);
    let actions = produce(&mut leader, &actions, blob(2));
    answer(&mut leader, actions, false);
    let actions = leader.live(&[1], 1_000);
    let actions = produce(&mut leader, &actions, blob(3));
    assert_eq!(leader.cause(task(0, 0)), None);
    assert_eq!(leader.state.original_of(only_run(&actions).1.batch), Some(task(1, 0)));
}

#[test]
fn non_idempotent_task_that_could_not_get_its_argument_starts_later() {
    let mut leader = with_value(Policy::default());
    let once = Policy { idempotent: false, ..Policy::default() };
    let (_, run) = only_run(&leader.keep(1, 1, true, &[value(0, task(0, 0))], once));
    lose(&mut leader, 1);
    want(&mut leader, 1);
    leader.live(&[1], 3_000);
    let mut actions = want(&mut leader, 1);
    let cause = Cause::DependencyFailed { root: task(0, 0), message: "it is lost".into() };
    actions.extend(leader.tell(1, run.attempt, task(1, 0), ran(error(cause), run.range)));
    let actions = answer(&mut leader, actions, false);
    assert_eq!(only_run(&produce(&mut leader, &actions, BLOB)).1.batch, batch(1));
}

#[test]
fn rerun_has_used_the_results_of_its_own_calls() {
    let mut leader = with_value(Policy::default());
    restart(&mut leader);
    register(&mut leader, 2, &[]);
    let started = ask_for(&mut leader, task(0, 0), false);
    let (worker, run) = only_run(&started);
    let rerun = TaskId { batch: run.batch, index: 0 };
    let actions = leader.call(worker, vec![call(rerun, run.attempt, 0)]);
    produce(&mut leader, &actions, blob(1));
    leader.kept(1, 1, &[value(0, child(rerun, 0))]);
    produce(&mut leader, &started, BLOB);
    assert!(leader.state.tracked_value(child(rerun, 0)).unwrap().is_used);
}

#[test]
fn memoised_calls_share_one_rerun() {
    let memo = || Policy { equal_calls: Some(EqualCalls::Memo), ..Policy::default() };
    let mut leader = with_value(memo());
    replace(&mut leader, 1);
    let mut actions = leader.keep(1, 1, true, &[], memo());
    actions.extend(ask_for(&mut leader, task(1, 0), false));
    actions.extend(ask_for(&mut leader, task(0, 0), false));
    assert_eq!(given_to_client(&produce(&mut leader, &actions, blob(1))).len(), 2);
    let locate = |task| leader.state.locate_outcome(of(task), None);
    assert_eq!(locate(task(0, 0)), locate(task(1, 0)));
}

#[test]
fn program_adopts_the_value_of_the_last_draining_worker() {
    let is_released = |actions: &[Action]| {
        orders(actions)
            .iter()
            .any(|(_, it)| matches!(it, Order::Fetched { .. } | Order::Release { .. }))
    };
    let mut leader = with_value(Policy::default());
    let mut actions = leader.worker(1, FromWorker::Draining);
    actions.extend(leader.live(&[1], 500));
    let adopt = RecoveryToClient::Adopt(vec![BlobRef { id: BLOB, bytes: BYTES }]);
    assert!(
        told(&actions).contains(&ToClient::Recovery(adopt)),
        "the program should be asked to fetch the blob: {actions:?}"
    );
    assert!(!is_released(&actions));

    let mut actions = offer(&mut leader);
    actions.extend(leader.live(&[1], 500));
    assert!(is_released(&actions));
    replace(&mut leader, 1);
    assert_eq!(only_run(&leader.kept(1, 1, &[value(0, task(0, 0))])).1.batch, batch(1));
}

#[test]
fn recomputation_of_a_long_chain_stops_at_its_checkpoint() {
    const CHECKPOINT: u32 = 255;
    const LAST: u32 = 260;
    let mut leader = with_value(Policy::default());
    for step in 1..=LAST {
        let actions = leader.kept(step, 1, &[value(0, task(step - 1, 0))]);
        produce(&mut leader, &actions, blob(step as usize));
        leader.acknowledge(step - 1, DONE_WITH_BATCH);
    }
    let mut actions = register(&mut leader, 2, &[]);
    actions.extend(leader.live(&[1, 2], 500));
    let copied = orders(&actions).into_iter().flat_map(|order| match order {
        (2, Order::Keep { blobs, .. }) => blobs,
        _ => Vec::new(),
    });
    assert_eq!(copied.map(|it| it.id).collect::<Vec<_>>(), [blob(CHECKPOINT as usize)]);
    announce(&mut leader, 2, blob(CHECKPOINT as usize));
    leader.live(&[1, 2], 500);

    leader.step(Event::WorkerDisconnected { worker: WorkerId(1) });
    let mut actions = ask_for(&mut leader, task(LAST, 0), false);
    for step in CHECKPOINT + 1..=LAST {
        actions = produce(&mut leader, &actions, blob(step as usize));
    }
    assert_eq!(given_to_client(&actions), [task(LAST, 0)]);
    leader.acknowledge(LAST, DONE_WITH_BATCH);
    assert!(!leader.state.has_lineage() && leader.segments.is_empty());
}

#[test]
fn task_that_drains_cut_off_has_lost_no_worker() {
    let mut leader = cluster();
    leader.kept(0, 1, &[]);
    for worker in 1..=u64::from(WORKER_LOSSES_MAX) + 1 {
        leader.client(FromClient::Heartbeat);
        leader.worker(worker, FromWorker::Draining);
        let mut actions = replace(&mut leader, worker);
        actions.extend(leader.live(&[worker + 1], 5_000));
        assert_eq!(only_run(&actions).0, worker + 1);
    }
    assert_eq!(leader.state.batches[&batch(0)].try_counts(0).worker_losses, 0);
}

#[test]
fn slow_value_gets_an_evictable_copy_once_a_worker_has_been_lost() {
    let keeps = |actions: &[Action]| {
        let all = orders(actions).into_iter();
        all.filter(|(_, order)| matches!(order, Order::Keep { .. })).collect::<Vec<_>>()
    };
    let mut leader = cluster();
    for (sequence, id, run_us) in [(0, BLOB, 2_000_000), (1, blob(1), 1_000_000)] {
        let actions = leader.kept(sequence, 1, &[]);
        assert_eq!(keeps(&produce_in(&mut leader, &actions, id, run_us)), []);
    }
    assert_eq!(keeps(&register(&mut leader, 2, &[])), []);
    replace(&mut leader, 2);
    let keep =
        Order::Keep { blobs: vec![BlobRef { id: BLOB, bytes: BYTES }], needed_by: NeededBy::Cache };
    assert_eq!(keeps(&leader.live(&[1, 3], 5_000)), [(1, keep.clone()), (3, keep)]);
}
