//! Equal calls of different identities, in a namespace that an admin opens and closes.

use allhands_common::frame::PROTOCOL_VERSION;
use allhands_common::id::{BatchId, RequestId, SessionId};
use allhands_common::options::CacheStep;
use allhands_common::teams::{Members, TeamChange};
use allhands_common::trust::TrustChange;
use allhands_scheduler::State;

use super::reservations::echoed;
use super::*;

const NAMESPACE: &str = "features";

/// Ann's call. She has job 0, as in all stories.
fn of_ann() -> TaskId {
    task(0, 0)
}

const OF_BOB: TaskId = TaskId { batch: BatchId([99; 16]), index: 0 };

fn in_namespace() -> Policy {
    let mut policy = cached();
    policy.caching.as_mut().unwrap().namespace = NAMESPACE.into();
    policy
}

fn names(names: &[&str]) -> Members {
    names.iter().map(|name| (*name).into()).collect()
}

fn open(members: &[&str]) -> Command {
    Command::ChangeTeam(TeamChange::Open { namespace: NAMESPACE.into(), members: names(members) })
}

fn close(member: &str) -> Command {
    let members = Some(names(&[member]));
    Command::ChangeTeam(TeamChange::Close { namespace: NAMESPACE.into(), members })
}

fn again(task: TaskId) -> [(TaskId, TaskRange); 1] {
    [(task, range(0, 1))]
}

impl Leader {
    fn with_team(members: &[&str]) -> Self {
        let mut leader = Self::with_workers(0, 0);
        leader.register(1, Resources::cpus(4).with("gpu", 1), Vec::new());
        leader.decide(open(members));
        leader
    }

    fn decide(&mut self, command: Command) -> Vec<Action> {
        self.proposed.push(command);
        self.commit()
    }

    /// Makes the call [`OF_BOB`] in job 1.
    fn bob_calls(&mut self, policy: Policy, step: Option<CacheStep>) {
        let (session, request) = (SessionId([99; 16]), RequestId(0));
        let (program, name) = (program(), "job".into());
        for message in [
            FromClient::Attach { session, low_water_mark: request, batches: Vec::new() },
            FromClient::OpenJob { request, program, name, detached_retention_ms: None },
            FromClient::OpenBatch {
                batch: OF_BOB.batch,
                sequence: 0,
                call_sequence: 0,
                job: JobId(1),
                spec: spec_with(policy, |it| it.cache_step = step).into(),
                context: Default::default(),
                tasks: 1,
                segment: arguments(range(0, 1)).into(),
                sealed: true,
                keeps_outcomes: false,
                dependencies: Vec::new(),
            },
        ] {
            self.step(Event::Client { session, owner: "bob".into(), message });
        }
    }

    /// The lookup of a call misses. As in the table, its key begins with its owner.
    fn misses(&mut self, task: TaskId) -> Vec<Action> {
        let mut key = CacheKey([7; 32]);
        key.0[0] = u8::from(task == OF_BOB);
        let (keys, hits) = (vec![Some(key)], RangeSet::new());
        self.step(Event::CacheResponse { batch: task.batch, range: range(0, 1), keys, hits })
    }

    /// Ann's call starts, and Bob makes an equal one. Returns the actions for both.
    fn both_call(&mut self) -> [Vec<Action>; 2] {
        self.submit(0, 1, in_namespace());
        let of_ann = self.misses(of_ann());
        self.bob_calls(in_namespace(), None);
        [of_ann, self.misses(OF_BOB)]
    }
}

#[test]
fn teammate_waits_for_an_equal_call_and_gets_its_result_only_from_the_cache() {
    let mut leader = Leader::with_team(&["ann", "bob"]);
    let [of_ann, of_bob] = leader.both_call();
    assert_eq!(runs(&of_bob), []);
    let explained = leader.dispatcher.explain(leader.now, &leader.state, OF_BOB);
    assert_eq!(explained, Explanation::AwaitsTeammate);

    let ended = leader.finish(1, runs(&of_ann)[0].1, 0, range(0, 1));
    assert_eq!((shared(&ended), looked_for(&ended)), (vec![], again(OF_BOB).into()));

    // That is what follows a failure.
    assert_eq!(runs(&leader.misses(OF_BOB)).len(), 1);
}

#[test]
fn equal_calls_do_not_meet_unless_both_owners_are_members() {
    for members in [["ann", "cat"], ["bob", "cat"]] {
        let [_, of_bob] = Leader::with_team(&members).both_call();
        assert_eq!(runs(&of_bob).len(), 1, "{members:?}");
    }
}

#[test]
fn waiter_computes_as_soon_as_either_owner_leaves_the_team() {
    for member in ["ann", "bob"] {
        let mut leader = Leader::with_team(&["ann", "bob"]);
        leader.both_call();
        assert_eq!(looked_for(&leader.decide(open(&["cat"]))), []);

        assert_eq!(looked_for(&leader.decide(close(member))), again(OF_BOB));
        assert_eq!(runs(&leader.misses(OF_BOB)).len(), 1, "{member}");
    }
}

#[test]
fn reservation_holds_a_teammate_back_until_its_owner_leaves() {
    let mut leader = Leader::with_team(&["ann", "bob"]);
    let reserve = Some(CacheStep::Reserve);
    leader.submit_with(0, 1, spec_with(in_namespace(), |it| it.cache_step = reserve));
    assert_eq!(echoed(&leader.misses(of_ann())), [(of_ann(), false)]);
    leader.bob_calls(in_namespace(), reserve);
    assert_eq!(echoed(&leader.misses(OF_BOB)), []);

    assert_eq!(looked_for(&leader.decide(close("ann"))), again(OF_BOB));
    assert_eq!(echoed(&leader.misses(OF_BOB)), [(OF_BOB, false)]);
}

#[test]
fn clearing_by_a_member_keeps_out_the_results_of_the_teams_running_calls() {
    for (member, is_cleared) in [("bob", true), ("eve", false)] {
        let mut leader = Leader::with_team(&["ann", "bob"]);
        leader.submit(0, 1, in_namespace());
        leader.misses(of_ann());

        leader.decide(Command::ReduceTeamCache {
            member: member.into(),
            selection: CacheSelection::Namespace(NAMESPACE.into()),
            limits: CacheLimits::NONE,
            request_id: 0,
        });
        leader.bob_calls(in_namespace(), None);
        assert_eq!(runs(&leader.misses(OF_BOB)).len(), usize::from(is_cleared));
        assert_eq!(published(&mut leader, range(0, 1)).is_empty(), is_cleared);
    }
}

#[test]
fn deadlock_of_one_member_fails_no_call_of_another() {
    let gpu = Resources::cpus(1).with("gpu", 1);
    let with_gpu = || Policy { resources: gpu.clone(), ..in_namespace() };
    let mut leader = Leader::with_team(&["ann", "bob"]);

    // Ann's task holds the only GPU, and then waits for the call that Bob has made first.
    let (parent, holder) = (of_ann(), Policy { resources: gpu.clone(), ..Policy::default() });
    let attempt = runs(&leader.submit(0, 1, holder))[0].1;
    leader.bob_calls(Policy { priority: 1, ..with_gpu() }, None);
    leader.misses(OF_BOB);
    leader.call(1, vec![ChildCall { spec: spec(with_gpu()).into(), ..call(parent, attempt, 0) }]);
    let waiter = child(parent, 0);
    leader.misses(waiter);
    let explained = leader.dispatcher.explain(leader.now, &leader.state, waiter);
    assert_eq!(explained, Explanation::AwaitsTeammate);

    leader.tell(1, attempt, parent, blocked(&[waiter]));
    leader.live(&[1], 3000);
    let has_ended = |task: TaskId| leader.state.batches[&task.batch].has_ended(0);
    assert_eq!([waiter, OF_BOB].map(has_ended), [true, false]);
}

#[test]
fn snapshot_keeps_a_team_and_a_revoked_name_leaves_it_for_good() {
    let mut leader = Leader::new();
    leader.apply(vec![Command::RaiseProtocol { protocol: PROTOCOL_VERSION }]);
    let mut members_after = |command| {
        leader.apply(vec![command]);
        let restored = State::from_snapshot(&leader.state.to_snapshot()).unwrap();
        restored.teams().members(NAMESPACE).cloned()
    };

    assert_eq!(members_after(open(&["ann", "bob"])), Some(names(&["ann", "bob"])));
    let revocation = Command::Trust(TrustChange::Revoke { name: "bob".into() });
    assert_eq!(members_after(revocation), Some(names(&["ann"])));
    assert_eq!(members_after(open(&["bob"])), Some(names(&["ann"])));
    assert_eq!(members_after(close("ann")), None);
}
