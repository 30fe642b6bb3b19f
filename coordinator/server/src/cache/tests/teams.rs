//! Tests of an open namespace: its members find, replace and remove each other's results in it, and
//! in no other.

use allhands_common::teams::Members;

use super::*;

const OPEN: &str = "open";

/// An identity that calls `f` in one namespace.
#[derive(Clone, Copy)]
struct Caller {
    name: &'static str,
    namespace: &'static str,
}

const ANN: Caller = Caller { name: "ann", namespace: OPEN };
const BOB: Caller = Caller { name: "bob", namespace: OPEN };
/// Uses the namespace of that name without being a member.
const EVE: Caller = Caller { name: "eve", namespace: OPEN };
const ANN_IN_PRIVATE: Caller = Caller { name: "ann", namespace: "private" };

/// A result for the key of `call`.
#[derive(Clone, Copy, Default)]
struct Computed {
    call: u32,
    value: u8,
    at_ms: u64,
    argument_segment: u64,
    is_refresh: bool,
}

impl Caller {
    fn teammates(self) -> Teammates {
        let team = Members::from(["ann".into(), "bob".into()]);
        let is_member = self.namespace == OPEN && team.contains(self.name);
        Teammates::new(self.name, is_member.then_some((OPEN, &team)))
    }

    fn caching(self) -> Caching {
        Caching { namespace: self.namespace.into(), ..caching("f") }
    }

    fn publish(self, cache: &mut Cache, computed: Computed) {
        self.publish_with(cache, self.teammates(), computed);
    }

    fn publish_with(self, cache: &mut Cache, teammates: Teammates, computed: Computed) {
        let mut outcomes = SegmentBuilder::new(1);
        outcomes.push(DONE, [&[computed.value][..]].into_iter());
        cache.send(Request::Publish {
            arguments: arguments(&[computed.call]),
            outcomes: rows(&mut outcomes),
            extent: None,
            held_blobs: Vec::new(),
            pending_refresh: None,
            owner: self.name.into(),
            teammates,
            caching: Caching { refresh: computed.is_refresh, ..self.caching() },
            argument_segment: SegmentId(computed.argument_segment),
            at_ms: computed.at_ms,
            task_us: 0,
        });
    }

    fn look_up(self, cache: &mut Cache, call: u32) -> Option<u8> {
        cache.send(Request::LookUp {
            batch: BATCH,
            range: TaskRange::new(10, 11),
            arguments: vec![arguments(&[call])],
            owner: self.name.into(),
            teammates: self.teammates(),
            caching: self.caching(),
            checked: Checked::default(),
            now_ms: 0,
        });
        let (_, segment) = next(cache).outcomes.pop()?;
        Some(Segment::parse(segment).unwrap().tag_and_value(0)?.1[0])
    }

    fn finds(self, cache: &mut Cache, call: u32) -> bool {
        let response = ask(cache, |responder| Request::Find {
            owner: self.name.into(),
            teammates: self.teammates(),
            keys: vec![key(call)],
            now_ms: 0,
            responder,
        });
        response != CacheResponse::Found(vec![None])
    }

    fn forget(self, cache: &mut Cache, call: u32, next_segment: u64) -> CacheResponse {
        let key = Owner::from_name(self.name).table_key(&key(call));
        let (namespace, function) = (self.namespace.into(), "f".into());
        ask(cache, |responder| Request::Reduce {
            owner: Some(self.name.into()),
            teammates: self.teammates(),
            selection: CacheSelection::Call { namespace, function, key },
            limits: CacheLimits::NONE,
            now_ms: 0,
            next_segment: SegmentId(next_segment),
            responder: Some(responder),
        })
    }
}

#[test]
fn member_who_names_the_key_of_a_private_result_cannot_read_replace_or_remove_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    ANN.publish(&mut cache, Computed { call: 1, value: 7, ..Computed::default() });
    ANN_IN_PRIVATE.publish(&mut cache, Computed { call: 2, value: 8, ..Computed::default() });

    // After the restart, only the table knows the namespaces.
    for _ in 0..2 {
        assert_eq!([1, 2].map(|call| BOB.look_up(&mut cache, call)), [Some(7), None]);
        assert_eq!([1, 2].map(|call| BOB.finds(&mut cache, call)), [true, false]);
        assert_eq!(EVE.look_up(&mut cache, 1), None);
        drop(cache);
        cache = Cache::new(config(dir.path(), u64::MAX));
    }

    assert_eq!(BOB.forget(&mut cache, 2, 0), CacheResponse::Evicted(0));
    BOB.publish(&mut cache, Computed { call: 2, value: 9, at_ms: 5, ..Computed::default() });
    EVE.publish(&mut cache, Computed { call: 1, value: 9, at_ms: 5, ..Computed::default() });
    assert_eq!(ANN_IN_PRIVATE.look_up(&mut cache, 2), Some(8));
    assert_eq!(ANN.look_up(&mut cache, 1), Some(7));
}

#[test]
fn team_uses_the_newest_result_and_a_new_one_replaces_all() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));

    // Both are from before the namespace was opened.
    for (name, value, at_ms) in [("bob", 2, 200), ("ann", 1, 100)] {
        let computed = Computed { value, at_ms, ..Computed::default() };
        Caller { name, namespace: OPEN }.publish_with(&mut cache, Teammates::default(), computed);
    }
    assert_eq!([ANN, BOB].map(|it| it.look_up(&mut cache, 0)), [Some(2); 2]);

    // That holds even if a clock was set back.
    ANN.publish(&mut cache, Computed { value: 3, at_ms: 150, ..Computed::default() });
    assert_eq!([ANN, BOB].map(|it| it.look_up(&mut cache, 0)), [Some(3); 2]);

    assert_eq!(BOB.forget(&mut cache, 0, 0), CacheResponse::Evicted(1));
    assert_eq!([ANN, BOB].map(|it| it.look_up(&mut cache, 0)), [None; 2]);
}

#[test]
fn slow_call_of_a_teammate_does_not_undo_a_refresh_or_a_removal() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    let slow = |call| Computed { call, value: 1, at_ms: 9, argument_segment: 4, is_refresh: false };

    let refreshed = Computed { value: 2, at_ms: 8, argument_segment: 5, is_refresh: true, call: 1 };
    BOB.publish(&mut cache, refreshed);
    BOB.forget(&mut cache, 2, 5);
    for call in [1, 2] {
        ANN.publish(&mut cache, slow(call));
    }

    assert_eq!([1, 2].map(|call| ANN.look_up(&mut cache, call)), [Some(2), None]);
}
