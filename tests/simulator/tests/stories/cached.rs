//! Calls whose results are cached: the cache is asked first, and each missing key is computed once.

use allhands_common::caching::{CacheKey, CacheLimits, CacheSelection, Caching};
use allhands_common::execution::{Dependency, DependencyKind};
use allhands_common::failure::Cause;
use allhands_common::id::{JobId, TaskId};
use allhands_common::policy::Policy;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::resources::Resources;
use allhands_common::wire::client::FromClient;
use allhands_common::wire::worker::ChildCall;
use allhands_scheduler::{Action, Command, Effect, Event, Explanation};

use crate::support::*;

mod named_runs;
mod reservations;
mod teams;

fn cached() -> Policy {
    let caching = Caching {
        function: "f".into(),
        version: "1".into(),
        namespace: String::new(),
        max_age_ms: None,
        refresh: false,
    };
    Policy { caching: Some(caching), ..Policy::default() }
}

fn key(number: u8) -> Option<CacheKey> {
    Some(CacheKey([number; 32]))
}

/// The cache lookups that `actions` ask the shell for.
fn looked_for(actions: &[Action]) -> Vec<(TaskId, TaskRange)> {
    let asked = actions.iter().filter_map(|action| match action {
        Action::LookUpInCache { batch, range } => {
            Some((TaskId { batch: *batch, index: 0 }, *range))
        }
        _ => None,
    });
    asked.collect()
}

/// Each task whose outcome `actions` share, with the tasks that receive it.
fn shared(actions: &[Action]) -> Vec<(TaskId, Vec<TaskId>)> {
    let shared = actions.iter().filter_map(|action| match action {
        Action::ShareOutcome { source, recipients } => Some((*source, recipients.clone())),
        _ => None,
    });
    shared.collect()
}

impl Leader {
    /// Delivers the cache's answer for the first tasks of a batch, which have these `keys`. The
    /// tasks in `found` are hits.
    fn respond(
        &mut self,
        sequence: u32,
        keys: Vec<Option<CacheKey>>,
        found: Option<TaskRange>,
    ) -> Vec<Action> {
        let batch = batch(sequence);
        let tasks = range(0, keys.len() as u32);
        if let Some(found) = found {
            let segment = values(found).into();
            self.proposed.push(Command::CacheHit { batch, range: found, segment });
        }
        let hits = found.map(RangeSet::from_range).unwrap_or_default();
        self.step(Event::CacheResponse { batch, range: tasks, keys, hits })
    }
}

#[test]
fn task_with_a_cached_result_is_not_executed() {
    let mut leader = Leader::with_workers(1, 4);
    let asked = leader.submit(0, 4, cached());
    assert_eq!((looked_for(&asked), runs(&asked)), (vec![(task(0, 0), range(0, 4))], vec![]));
    let explained = leader.dispatcher.explain(leader.now, &leader.state, task(0, 2));
    assert_eq!(explained, Explanation::AwaitsCache);
    let keys = vec![key(1), key(2), key(3), None];
    let actions = leader.respond(0, keys, Some(range(1, 3)));
    let given: Vec<TaskRange> = runs(&actions).into_iter().map(|(_, _, range)| range).collect();
    assert_eq!(given, [range(0, 1), range(3, 4)]);
    assert_eq!(delivered(&actions), [(0, range(1, 3))]);
}

#[test]
fn tasks_appended_in_the_entry_that_opens_their_batch_are_looked_up_once() {
    let mut leader = Leader::with_workers(1, 4);
    leader.slow = true;
    leader.submit(0, 4, cached());
    assert_eq!(looked_for(&leader.commit()), [(task(0, 0), range(0, 4))]);
    assert_eq!(looked_for(&leader.respond(0, vec![None; 4], None)), []);
}

#[test]
fn leader_accepts_the_response_to_a_cache_lookup_in_several_parts() {
    let mut leader = Leader::with_workers(1, 4);
    leader.submit(0, 4, cached());
    // The first two tasks are cache hits. The lookup is not repeated for the other two.
    let actions = leader.respond(0, vec![key(1), key(2)], Some(range(0, 2)));
    assert_eq!((looked_for(&actions), runs(&actions)), (vec![], vec![]));
    let keys = vec![key(3), key(3)];
    let hits = RangeSet::new();
    let rest = Event::CacheResponse { batch: batch(0), range: range(2, 4), keys, hits };
    let given: Vec<TaskRange> =
        runs(&leader.step(rest)).into_iter().map(|(_, _, range)| range).collect();
    assert_eq!(given, [range(2, 3)]);
}

#[test]
fn equal_cached_calls_share_one_computation() {
    let mut leader = Leader::with_workers(1, 4);
    leader.submit(0, 3, cached());
    let given = leader.respond(0, vec![key(7), key(7), key(8)], None);
    assert_eq!(full_runs(&given).len(), 2, "only one task per distinct key should run: {given:?}");
    leader.submit(1, 1, cached());
    assert_eq!(runs(&leader.respond(1, vec![key(7)], None)), []);
    let explained = leader.dispatcher.explain(leader.now, &leader.state, task(1, 0));
    assert_eq!(explained, Explanation::SharesComputation { computing_task: task(0, 0) });
    let first = runs(&given)[0];
    assert_eq!(first.2, range(0, 1));
    let ended = leader.finish(1, first.1, 0, range(0, 1));
    assert_eq!(shared(&ended), [(task(0, 0), vec![task(0, 1), task(1, 0)])]);
    // A call that comes after the computation has ended is looked up in the cache.
    assert_eq!(looked_for(&leader.submit(2, 1, cached())), [(task(2, 0), range(0, 1))]);
}

#[test]
fn cached_call_runs_if_the_identical_call_that_it_waited_for_is_cancelled() {
    let mut leader = Leader::with_workers(1, 4);
    for sequence in 0..3 {
        leader.submit(sequence, 1, cached());
    }
    leader.respond(0, vec![key(7)], None);
    assert_eq!(runs(&leader.respond(1, vec![key(7)], None)), []);
    assert_eq!(runs(&leader.respond(2, vec![key(7)], None)), []);
    // Cancelling a waiting call does not affect the others.
    leader.cancel(1);
    let again = leader.cancel(0);
    assert_eq!(
        looked_for(&again),
        [(task(2, 0), range(0, 1))],
        "the remaining call should take over, and look in the cache again: {again:?}"
    );
    assert_eq!(runs(&leader.respond(2, vec![key(7)], None)).len(), 1);
}

#[test]
fn time_waiting_for_an_identical_cached_call_does_not_count_toward_queue_timeout() {
    let mut leader = Leader::with_workers(1, 8);
    leader.submit(0, 1, cached());
    leader.respond(0, vec![key(7)], None);
    let waits = 1..5;
    for sequence in waits.clone() {
        leader.submit(sequence, 1, Policy { queue_timeout_ms: Some(500), ..cached() });
        assert_eq!(runs(&leader.respond(sequence, vec![key(7)], None)), []);
    }
    // Each time the computing call is cancelled, the next waiting call takes over.
    let mut last = attempt(0);
    for next in [1, 2] {
        leader.live(&[1], 2000);
        let again = leader.cancel(next - 1);
        assert_eq!(looked_for(&again)[0], (task(next, 0), range(0, 1)));
        let mut actions = leader.respond(next, vec![key(7)], None);
        for other in waits.clone().filter(|other| *other > next) {
            actions.extend(leader.respond(other, vec![key(7)], None));
        }
        let [(_, run)] = &full_runs(&actions)[..] else {
            panic!("expected exactly one assignment, but got {actions:?}")
        };
        assert_eq!((run.batch, delivered(&actions)), (batch(next), vec![]));
        last = run.attempt;
    }
    // If the outcome cannot be shared, each waiting call should run by itself.
    leader.live(&[1], 2000);
    let tasks = vec![task(3, 0), task(4, 0)];
    assert_eq!(shared(&leader.finish(1, last, 2, range(0, 1))), [(task(2, 0), tasks.clone())]);
    let actions = leader.step(Event::OutcomeSharingFailed { tasks, is_task_specific: false });
    assert_eq!((runs(&actions).len(), delivered(&actions)), (2, vec![]));
}

#[test]
fn cached_call_repeats_its_lookup_if_the_equal_call_it_waited_for_is_cancelled() {
    let mut leader = Leader::with_workers(1, 4);
    for sequence in 0..2 {
        leader.submit(sequence, 1, cached());
    }
    leader.respond(0, vec![key(7)], None);
    leader.respond(1, vec![key(7)], None);
    let tasks = TaskRange::new(0, 1);
    let cancelled = leader.client(FromClient::CancelTasks { batch: batch(0), range: tasks });
    assert_eq!(shared(&cancelled), [(task(0, 0), vec![task(1, 0)])]);
    let again = leader
        .step(Event::OutcomeSharingFailed { tasks: vec![task(1, 0)], is_task_specific: true });
    assert_eq!(looked_for(&again), [(task(1, 0), tasks)]);
}

#[test]
fn new_leader_does_not_recompute_a_cached_call_that_is_already_running() {
    let mut leader = Leader::with_workers(1, 4);
    leader.submit(0, 1, cached());
    leader.respond(0, vec![key(7)], None);
    leader.submit(1, 1, cached());
    leader.respond(1, vec![key(7)], None);
    let mut leader = leader.succeed();
    assert_eq!(
        looked_for(&leader.attach(&[])),
        [],
        "no lookup should start before the leader knows what is running"
    );
    let runs_there = held(attempt(0), batch(0), &[range(0, 1)], &[]);
    let asked = leader.register(1, Resources::cpus(4), vec![runs_there]);
    assert_eq!(
        looked_for(&asked)[0],
        (task(0, 0), range(0, 1)),
        "the running task should be looked up first"
    );
    leader.respond(0, vec![key(7)], None);
    assert_eq!(runs(&leader.respond(1, vec![key(7)], None)), []);
    let ended = leader.finish(1, attempt(0), 0, range(0, 1));
    assert_eq!(shared(&ended), [(task(0, 0), vec![task(1, 0)])]);
}

#[test]
fn call_that_refreshes_the_cache_skips_the_lookup() {
    let mut leader = Leader::with_workers(1, 4);
    let mut policy = cached();
    policy.caching.as_mut().unwrap().refresh = true;
    let actions = leader.submit(0, 1, policy);
    assert_eq!((looked_for(&actions), runs(&actions).len()), (vec![], 1));
}

/// Applies outcomes of `tasks`, and returns the ranges that are published to the cache.
fn published(leader: &mut Leader, tasks: TaskRange) -> Vec<TaskRange> {
    published_with(leader, tasks, Vec::new())
}

fn published_with(
    leader: &mut Leader,
    tasks: TaskRange,
    dependencies: Vec<Dependency>,
) -> Vec<TaskRange> {
    let segment = outcomes(tasks, &[]).into();
    let attempt = attempt(0);
    let worker = allhands_common::id::WorkerId(1);
    let finish = Command::Finish {
        batch: batch(0),
        attempt,
        worker,
        range: tasks,
        segment,
        dependencies,
        task_us: 5,
        at_ms: 7,
        is_known_attempt: true,
    };
    let effects = leader.apply(vec![finish]);
    let published = effects.iter().filter_map(|effect| match effect {
        Effect::PublishToCache { tasks, task_us: 5, at_ms: 7, .. } => Some(*tasks),
        _ => None,
    });
    published.collect()
}

#[test]
fn result_that_is_reported_twice_is_written_to_the_cache_only_once() {
    let mut leader = Leader::new();
    leader.attach(&[]);
    leader.open_job(0);
    leader.open(JobId(0), 0, cached());
    leader.append(0, range(0, 3));
    leader.append(0, range(3, 6));
    assert_eq!(
        published(&mut leader, range(1, 4)),
        [range(1, 3), range(3, 4)],
        "each segment of arguments should be published separately"
    );
    assert_eq!(published(&mut leader, range(0, 5)), [range(0, 1), range(4, 5)]);
    assert_eq!(published(&mut leader, range(0, 5)), []);
}

#[test]
fn result_is_cached_only_if_it_comes_from_the_worker_assigned_to_the_task() {
    let mut told = Vec::new();
    for (is_holder, number) in [(true, 0), (false, 0), (true, 9)] {
        let mut leader = Leader::with_workers(2, 4);
        leader.submit(0, 1, cached());
        let (holder, _, tasks) = runs(&leader.respond(0, vec![key(7)], None))[0];
        leader.slow = true;
        leader.finish(if is_holder { holder } else { 3 - holder }, attempt(number), 0, tasks);
        let proposed = std::mem::take(&mut leader.proposed);
        let effects = leader.apply(proposed);
        let is_published =
            effects.iter().any(|effect| matches!(effect, Effect::PublishToCache { .. }));
        let counts = effects.iter().any(|effect| matches!(effect, Effect::TasksEnded { .. }));
        told.push((is_published, counts));
    }
    assert_eq!(told, [(true, true), (false, true), (false, true)]);
}

#[test]
fn result_that_contains_task_handles_is_not_cached() {
    let mut leader = Leader::new();
    leader.attach(&[]);
    leader.open_job(0);
    leader.open(JobId(0), 0, cached());
    leader.append(0, range(0, 3));
    let dependencies = vec![names(1, task(7, 0), DependencyKind::Handle)];
    let published = published_with(&mut leader, range(0, 3), dependencies);
    assert_eq!(published, [range(0, 1), range(2, 3)]);
}

#[test]
fn result_of_a_call_started_before_the_cache_was_cleared_is_not_cached() {
    for (which, is_theirs) in [
        (CacheSelection::All, true),
        (CacheSelection::Function { namespace: String::new(), function: "f".into() }, true),
        (CacheSelection::Function { namespace: String::new(), function: "g".into() }, false),
        (CacheSelection::Namespace("fx".into()), false),
    ] {
        for (limits, owner) in [
            (CacheLimits::NONE, "ann"),
            (CacheLimits::NONE, "bob"),
            (CacheLimits::default(), "ann"),
        ] {
            let mut leader = Leader::new();
            leader.attach(&[]);
            leader.open_job(0);
            leader.submit(0, 2, cached());
            let owner = Some(owner.to_owned());
            let selection = which.clone();
            let clears =
                is_theirs && limits == CacheLimits::NONE && owner.as_deref() == Some("ann");
            leader.apply(vec![Command::ReduceCache { owner, selection, limits, request_id: 0 }]);
            assert_eq!(published(&mut leader, range(0, 2)).is_empty(), clears);
        }
    }
}

#[test]
fn call_made_after_clearing_the_cache_does_not_share_an_older_computation() {
    let one = |number| {
        let namespace = String::new();
        let function = "f".to_owned();
        CacheSelection::Call { namespace, function, key: key(number).unwrap() }
    };
    for (selection, owner, waits) in [
        (CacheSelection::All, "ann", false),
        (CacheSelection::All, "bob", true),
        (CacheSelection::Namespace("fx".into()), "ann", true),
        (one(8), "ann", true),
        (one(7), "ann", false),
    ] {
        let mut leader = Leader::with_workers(1, 4);
        leader.submit(0, 1, cached());
        leader.respond(0, vec![key(7)], None);
        let owner = Some(owner.to_owned());
        let limits = CacheLimits::NONE;
        let cleared =
            leader.apply(vec![Command::ReduceCache { owner, selection, limits, request_id: 0 }]);
        leader.step(Event::Applied(cleared));
        leader.submit(1, 1, cached());
        assert_eq!(runs(&leader.respond(1, vec![key(7)], None)).is_empty(), waits);
    }
}

#[test]
fn results_of_a_cancelled_batch_are_not_cached() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 2, cached());
    leader.cancel(0);
    assert!(matches!(
        leader.state.batches[&batch(0)].stop_reason().unwrap().failure.cause,
        Cause::Cancelled { .. }
    ));
    assert_eq!(published(&mut leader, range(0, 2)), []);
}

#[test]
fn batch_cancelled_right_after_submission_skips_the_cache_lookup() {
    let mut leader = Leader::with_workers(1, 2);
    leader.slow = true;
    leader.submit(0, 2, Policy { n_jobs: 1, ..cached() });
    leader.cancel(0);
    // `commit` also checks the dispatcher's invariants, which this sequence must not break.
    assert_eq!(looked_for(&leader.commit()), []);
}

#[test]
fn urgent_call_does_not_wait_for_a_low_priority_duplicate() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 1, Policy::default());
    let later = Policy { priority: -1, ..cached() };
    leader.submit(1, 2, later);
    leader.respond(1, vec![key(7), key(8)], None);
    leader.submit(2, 1, cached());
    leader.respond(2, vec![key(8)], None);
    let explained = leader.dispatcher.explain(leader.now, &leader.state, task(1, 1));
    assert_eq!(explained, Explanation::SharesComputation { computing_task: task(2, 0) });
    let given: Vec<_> = full_runs(&leader.finish(1, attempt(0), 0, range(0, 1)));
    let next = given
        .iter()
        .map(|(_, run)| run)
        .next()
        .expect("a task should be assigned to the free slot");
    assert_eq!(next.batch, batch(2), "the urgent call should get the free slot: {next:?}");
    let ended = leader.finish(1, next.attempt, 2, range(0, 1));
    assert_eq!(shared(&ended), [(task(2, 0), vec![task(1, 1)])]);
}

#[test]
fn cached_call_does_not_wait_for_an_identical_call_queued_far_back_in_a_batch() {
    let mut leader = Leader::with_workers(1, 1);
    leader.submit(0, 1, Policy::default());
    leader.submit(1, 5, cached());
    leader.respond(1, (1..=5).map(key).collect(), None);
    let mut explained = |sequence, keys: &[u8], of| {
        leader.submit(sequence, keys.len() as u32, cached());
        leader.respond(sequence, keys.iter().copied().map(key).collect(), None);
        leader.dispatcher.explain(leader.now, &leader.state, of)
    };
    assert_eq!(
        explained(2, &[5], task(1, 4)),
        Explanation::SharesComputation { computing_task: task(2, 0) }
    );
    // If both calls are equally far back in their batches, the earlier one computes the result.
    assert_eq!(
        explained(3, &[9, 2], task(3, 1)),
        Explanation::SharesComputation { computing_task: task(1, 1) }
    );
}

#[test]
fn cached_call_does_not_wait_for_an_identical_call_delayed_by_an_n_jobs_limit() {
    let mut leader = Leader::with_workers(1, 4);
    leader.submit(0, 2, Policy { n_jobs: 1, ..cached() });
    let given = runs(&leader.respond(0, vec![key(1), key(2)], None));
    assert_eq!(given.iter().map(|(_, _, range)| *range).collect::<Vec<_>>(), [range(0, 1)]);
    leader.submit(1, 1, cached());
    let given = full_runs(&leader.respond(1, vec![key(2)], None));
    assert!(
        given.iter().any(|(_, run)| run.batch == batch(1)),
        "the second call should run at once: {given:?}"
    );
}

/// Two tasks compute one cache key each, and each calls a child that needs the other's key.
#[test]
fn cached_calls_that_would_deadlock_are_computed_separately() {
    let mut leader = Leader::with_workers(1, 8);
    for (sequence, number) in [(0, 1), (1, 2)] {
        leader.submit(sequence, 1, cached());
        leader.respond(sequence, vec![key(number)], None);
    }
    let mut call_of = |caller: u32, number| {
        let parent = task(caller, 0);
        let attempt = attempt(caller.into());
        let call = ChildCall { spec: spec(cached()).into(), ..call(parent, attempt, 0) };
        let called = TaskId { batch: call.batch, index: 0 };
        leader.call(1, vec![call]);
        leader.tell(1, attempt, parent, blocked(&[called]));
        let batch = called.batch;
        let keys = vec![key(number)];
        let hits = RangeSet::new();
        let looked_up = Event::CacheResponse { batch, range: range(0, 1), keys, hits };
        let given = full_runs(&leader.step(looked_up)).into_iter();
        given.map(|(_, run)| run.batch == called.batch).collect::<Vec<_>>()
    };
    assert_eq!(
        call_of(0, 2),
        [],
        "the first child call should wait for the task that computes its key"
    );
    assert_eq!(
        call_of(1, 1).len(),
        1,
        "the second child call should run, because waiting would deadlock"
    );
}
