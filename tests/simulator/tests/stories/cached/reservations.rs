//! Tests cached calls that the calling task computes itself, after reserving their key.

use allhands_common::id::AttemptId;
use allhands_common::options::CacheStep;

use super::*;

/// A leader with two running tasks, which both use the cache for the same key.
struct Callers {
    leader: Leader,
    attempts: Vec<AttemptId>,
    steps: u32,
}

impl Callers {
    fn new() -> Self {
        let mut leader = Leader::with_workers(1, 4);
        let run = |sequence| runs(&leader.submit(sequence, 1, Policy::default()))[0].1;
        let attempts = (0..2).map(run).collect();
        Self { leader, attempts, steps: 0 }
    }

    /// Lets a caller send a cache request. Returns the request's task, and the actions that follow
    /// when the lookup misses.
    fn step(&mut self, caller: u32, step: CacheStep) -> (TaskId, Vec<Action>) {
        self.steps += 1;
        let parent = task(caller, 0);
        let attempt = self.attempts[caller as usize];
        let spec = spec_with(cached(), |it| it.cache_step = Some(step)).into();
        self.leader.call(1, vec![ChildCall { spec, ..call(parent, attempt, self.steps) }]);
        let step = child(parent, self.steps);
        (step, self.miss(step))
    }

    fn miss(&mut self, step: TaskId) -> Vec<Action> {
        let keys = vec![key(7)];
        let hits = RangeSet::new();
        self.leader.step(Event::CacheResponse { batch: step.batch, range: range(0, 1), keys, hits })
    }

    /// Lets the first caller reserve the key and the second try the same. Returns the second
    /// caller's request, which now waits.
    fn contend(&mut self) -> TaskId {
        let (first, actions) = self.step(0, CacheStep::Reserve);
        assert_eq!((echoed(&actions), runs(&actions)), (vec![(first, false)], vec![]));
        let (second, actions) = self.step(1, CacheStep::Reserve);
        assert_eq!((echoed(&actions), runs(&actions)), (vec![], vec![]));
        second
    }
}

pub(super) fn echoed(actions: &[Action]) -> Vec<(TaskId, bool)> {
    let echoes = actions.iter().filter_map(|action| match action {
        Action::FinishWithArgument { task, is_cached } => Some((*task, *is_cached)),
        _ => None,
    });
    echoes.collect()
}

#[test]
fn result_that_a_caller_stores_in_the_cache_wakes_the_other_callers_waiting_for_it() {
    let mut callers = Callers::new();
    let second = callers.contend();
    let (find, actions) = callers.step(1, CacheStep::Find);
    assert_eq!(echoed(&actions), [(find, false)]);
    let (store, actions) = callers.step(0, CacheStep::Store { task_us: 1 });
    assert_eq!((echoed(&actions), runs(&actions)), (vec![(store, true)], vec![]));
    assert_eq!(looked_for(&actions), [(second, range(0, 1))]);
}

#[test]
fn waiting_caller_gets_the_result_that_another_caller_uploads() {
    let mut callers = Callers::new();
    let second = callers.contend();
    let (upload, actions) = callers.step(0, CacheStep::Upload { task_us: 1 });
    assert_eq!(echoed(&callers.miss(second)), []);
    let ended = callers.leader.done(1, runs(&actions)[0].1, upload);
    assert_eq!(shared(&ended), [(upload, vec![second])]);
}

#[test]
fn only_the_caller_that_reserved_a_cache_key_can_release_it() {
    let mut callers = Callers::new();
    let second = callers.contend();
    assert_eq!(looked_for(&callers.step(1, CacheStep::Release).1), []);
    assert_eq!(looked_for(&callers.step(0, CacheStep::Release).1), [(second, range(0, 1))]);
    assert_eq!(echoed(&callers.miss(second)), [(second, false)]);
}

#[test]
fn reserved_cache_key_is_released_when_the_task_that_reserved_it_is_cancelled() {
    let mut callers = Callers::new();
    let second = callers.contend();
    let (again, actions) = callers.step(0, CacheStep::Reserve);
    assert_eq!(
        echoed(&actions),
        [(again, false)],
        "a caller that runs again should get its reservation back"
    );
    callers.leader.cancel(0);
    assert_eq!(looked_for(&callers.leader.wait(600)), [(second, range(0, 1))]);
}
