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
fn worker_starts_another_process_for_new_tasks_while_an_isolated_task_is_blocked() {
    let mut worker = isolated();
    worker.loads.clear();
    block(&mut worker, task(0, 0));
    order(&mut worker, 1, 2, vec![run(1, 0, range(1, 4))]);
    let executors: Vec<_> = worker.loads.iter().map(|(executor, _)| *executor).collect();
    assert_eq!(executors, [ExecutorId(1)]);
}

#[test]
fn worker_stops_an_executor_at_the_end_of_a_job_only_in_task_isolation_mode() {
    for (mut worker, stops) in [(isolated(), true), (working(Policy::default()), false)] {
        worker.run_one(Instant(0));
        worker.step(Instant(0), AgentEvent::Leader(ToWorker::Jobs(vec![JobId(0)])));
        assert_eq!(worker.other, []);
        worker.step(Instant(0), AgentEvent::Leader(ToWorker::Jobs(vec![JobId(1)])));
        assert_eq!(worker.other.contains(&AgentAction::Stop { executor: EXECUTOR }), stops);
    }
}
