//! Executors of an interpreter, whose tasks have a process to themselves.

use allhands_common::settings::ISOLATION;

use super::*;

/// Like [`working`], with isolated tasks.
fn isolated() -> TestWorker {
    let Order::Batch(mut shared) = shared(0, Policy::default()) else { unreachable!() };
    shared.spec = spec_with(Policy::default(), ISOLATION, "task").into();
    let mut worker = TestWorker::new(1);
    register(&mut worker, 1);
    order(&mut worker, 1, 1, vec![Order::Batch(shared), run(0, 0, range(0, 4))]);
    worker
}

#[test]
fn the_slot_of_a_blocked_task_goes_to_another_process() {
    let mut worker = isolated();
    worker.loads.clear();
    block(&mut worker, task(0, 0));
    order(&mut worker, 1, 2, vec![run(1, 0, range(1, 4))]);
    let executors: Vec<_> = worker.loads.iter().map(|(executor, _)| *executor).collect();
    assert_eq!(executors, [ExecutorId(1)]);
}

#[test]
fn process_is_stopped_at_the_end_of_its_job_only_if_tasks_are_process_isolated() {
    for (mut worker, stops) in [(isolated(), true), (working(Policy::default()), false)] {
        worker.run_one(Instant(0));
        worker.step(Instant(0), AgentEvent::Leader(ToWorker::Jobs(vec![JobId(0)])));
        assert_eq!(worker.other, []);
        worker.step(Instant(0), AgentEvent::Leader(ToWorker::Jobs(vec![JobId(1)])));
        assert_eq!(worker.other.contains(&AgentAction::Stop { executor: EXECUTOR }), stops);
    }
}
