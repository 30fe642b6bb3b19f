//! Tasks that have a process to themselves: those of an interpreter, and those whose threads make
//! calls.

use allhands_common::options::Isolation;

use super::*;

/// Like [`working`], with isolated tasks.
fn isolated() -> TestWorker {
    let Order::Batch(mut shared) = shared(0, Policy::default()) else { unreachable!() };
    shared.spec = spec_with(Policy::default(), |it| it.isolation = Some(Isolation::Task)).into();
    let mut worker = TestWorker::new(1);
    register(&mut worker, 1);
    order(&mut worker, 1, 1, vec![Order::Batch(shared), run(0, 0, range(0, 4))]);
    worker
}

#[test]
fn blocked_task_that_asked_for_its_own_process_does_not_share_it_with_new_tasks() {
    let mut worker = isolated();
    worker.loads.clear();
    block(&mut worker, task(0, 0));
    order(&mut worker, 1, 2, vec![run(1, 0, range(1, 4))]);
    let executors: Vec<_> = worker.loads.iter().map(|(executor, _)| *executor).collect();
    assert_eq!(executors, [ExecutorId(1)]);
}

#[test]
fn executor_is_stopped_at_the_end_of_its_job_only_if_the_job_isolates_its_tasks() {
    for (mut worker, stops) in [(isolated(), true), (working(Policy::default()), false)] {
        worker.run_one(Instant(0));
        worker.step(Instant(0), AgentEvent::Leader(ToWorker::Jobs(vec![JobId(0)])));
        assert_eq!(worker.other, []);
        worker.step(Instant(0), AgentEvent::Leader(ToWorker::Jobs(vec![JobId(1)])));
        assert_eq!(worker.other.contains(&AgentAction::Stop { executor: EXECUTOR }), stops);
    }
}

#[test]
fn task_whose_threads_call_keeps_its_process_from_new_tasks() {
    let mut worker = working(Policy::default());
    let attempt = worker.loads[0].1.attempt;
    worker.loads.clear();
    hear(
        &mut worker,
        ExecutorEvent::ReservesProcess { attempt, index: 0, has_calling_threads: true },
    );
    block(&mut worker, task(0, 0));
    order(&mut worker, 1, 2, vec![run(1, 0, range(1, 4))]);
    let executors: Vec<_> = worker.loads.iter().map(|(executor, _)| *executor).collect();
    assert_eq!(executors, [ExecutorId(1)]);
}
