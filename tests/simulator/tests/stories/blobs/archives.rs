//! Executions with a small result and an archive of output files, which is lost while another
//! worker copies it.

use allhands_common::codec;
use allhands_common::failure::Cause;
use allhands_common::id::WorkerId;
use allhands_common::lineage::LOSSES_PER_READ_MAX;
use allhands_common::outputs::Outputs;
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::{DONE, SegmentBuilder};
use allhands_common::wire::client::KeepRequest;
use allhands_common::wire::worker::RangeEnd;

use super::claims::{WHY, cache_needs, words};
use super::lineage::{answer, cluster, only_run};
use super::*;

const ARCHIVE: BlobRef = BlobRef { id: BLOB, bytes: BYTES };

fn copy_for_cache(leader: &mut Leader) -> Vec<Action> {
    cache_needs(leader, true)
}

fn copy_for_program(leader: &mut Leader) -> Vec<Action> {
    let keep =
        KeepRequest { blob: ARCHIVE, replicas: 2, known_holder: None, is_recomputable: false };
    leader.client(FromClient::Keep { blobs: vec![keep], is_complete: false })
}

/// Worker 1 runs the first task, and is lost after `order_copy` has made worker 2 fetch its
/// archive.
fn with_interrupted_copy(order_copy: fn(&mut Leader) -> Vec<Action>) -> Leader {
    let mut leader = cluster();
    let (_, run) = only_run(&leader.kept(0, 1, &[]));
    have(&mut leader, 1, true);

    let refs = ResultRefs {
        worker: Some(WorkerId(1)),
        referenced_data: vec![(ARCHIVE.content(), true)],
        has_called_tasks: false,
    };
    let mut encoded = Vec::new();
    codec::encode(&refs, &mut encoded).unwrap();
    Outputs::Stored(ARCHIVE).append_to(&mut encoded);
    let segment = SegmentBuilder::repeated(0, DONE, &[b"small", &encoded], 1);
    let end = RangeEnd::Ran { segment: segment.into(), dependencies: Vec::new(), run_us: 1_000 };
    leader.report(1, vec![ended(run.attempt, run.batch, run.range, end)]);

    register(&mut leader, 2, &[]);
    assert!(words(&order_copy(&mut leader)).contains(&(2, true)));
    leader.step(Event::WorkerDisconnected { worker: WorkerId(1) });
    leader
}

/// Lets worker 2 ask for the archive. Returns whether its task runs again.
fn is_recomputed_on_request(leader: &mut Leader) -> bool {
    let actions = want(leader, 2);
    assert!(actions.contains(&Action::BlobLost { worker: WorkerId(2), blob: BLOB }));
    answer(leader, actions, true);
    is_recomputed(leader)
}

fn is_recomputed(leader: &Leader) -> bool {
    leader.state.tasks_with_reruns().any(|rerun| rerun == task(0, 0))
}

#[test]
fn value_stays_readable_if_only_a_copy_lacks_its_files() {
    for order_copy in [copy_for_cache, copy_for_program] {
        let mut leader = with_interrupted_copy(order_copy);
        assert!(!is_recomputed_on_request(&mut leader));

        let actions = leader.kept(1, 1, &[value(0, task(0, 0))]);
        assert_eq!(only_run(&actions).1.batch, batch(1));
    }
}

#[test]
fn files_are_recomputed_for_a_task_that_asks_after_the_copy_has_failed() {
    let mut leader = with_interrupted_copy(copy_for_cache);
    want(&mut leader, 2);
    leader.worker(2, FromWorker::CannotKeep { blob: BLOB, reason: WHY.into() });
    assert!(is_recomputed_on_request(&mut leader));
}

#[test]
fn files_are_recomputed_for_a_task_that_keeps_asking_while_the_copy_is_queued() {
    let mut leader = with_interrupted_copy(copy_for_cache);
    assert!((1..LOSSES_PER_READ_MAX).any(|_| is_recomputed_on_request(&mut leader)));
}

#[test]
fn files_are_recomputed_for_a_task_that_has_shared_the_request_of_a_copy_and_failed() {
    let mut leader = with_interrupted_copy(copy_for_cache);
    let (_, run) = only_run(&leader.kept(1, 1, &[value(0, task(0, 0))]));
    want(&mut leader, 2);

    let cause = Cause::BlobLost { message: "it is lost".into(), blob: Some(BLOB) };
    let actions = leader.tell(2, run.attempt, task(1, 0), ran(error(cause), run.range));
    answer(&mut leader, actions, true);
    assert!(is_recomputed(&leader));
    assert!(!leader.state.batches[&batch(1)].has_ended(0), "the task should get another try");
}
