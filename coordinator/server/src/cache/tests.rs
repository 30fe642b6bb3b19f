//! Tests of the cache through the loop's handle: a published result is found by its owner only,
//! until it is evicted.

use std::path::Path;
use std::process::Command;
use std::sync::mpsc;

use allhands_common::caching::{
    CacheKey, CacheLimits, CacheResponse, CacheSelection, CachedFunction, Caching,
    FUNCTIONS_SHOWN_MAX,
};
use allhands_common::codec;
use allhands_common::id::{BatchId, WorkerId};
use allhands_common::range::TaskRange;
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::{DONE, FAILED, STORED, Segment, SegmentBuilder};

use super::*;

mod logged_values;
mod teams;
mod transfer;

const BATCH: BatchId = BatchId([1; 16]);

fn config(directory: &Path, bytes_max: u64) -> Config {
    let directory = directory.to_owned();
    Config { directory, bytes_max, namespace_bytes_max: u64::MAX, local_store: None }
}

/// Waits for the cache's next lookup result.
fn next(cache: &mut Cache) -> LookupResult {
    loop {
        if let ServiceEvent::LookedUp(response) = cache.events.blocking_recv().unwrap() {
            return response;
        }
    }
}

fn caching(function: &str) -> Caching {
    Caching {
        function: function.into(),
        version: "1".into(),
        namespace: String::new(),
        max_age_ms: None,
        refresh: false,
    }
}

fn key(number: u32) -> CacheKey {
    CacheKey(*blake3::hash(&number.to_le_bytes()).as_bytes())
}

/// Builds the arguments of one call for each number, with the cache key of that number.
fn arguments(numbers: &[u32]) -> Rows {
    let mut builder = SegmentBuilder::new(1);
    for n in numbers {
        builder.push(0, [&n.to_le_bytes()[..], &key(*n).0].into_iter());
    }
    rows(&mut builder)
}

fn rows(builder: &mut SegmentBuilder) -> Rows {
    let segment = Segment::parse(builder.finish()).unwrap();
    let rows = TaskRange::new(0, segment.task_count());
    Rows { segment, rows, first_task: 10 }
}

/// Publishes one result for each number. Its value is that number, repeated to fill `bytes` bytes.
fn publish(cache: &mut Cache, owner: &str, numbers: &[u32], bytes: usize, at_ms: u64) {
    let mut builder = SegmentBuilder::new(1);
    for n in numbers {
        builder.push(DONE, [&vec![*n as u8; bytes][..]].into_iter());
    }
    let arguments = arguments(numbers);
    let outcomes = rows(&mut builder);
    let owner = owner.to_owned();
    let caching = caching("f");
    let task_us = 1000;
    let held_blobs = cache.hold_blobs(&outcomes);
    cache.send(Request::Publish {
        teammates: Teammates::default(),
        extent: None,
        arguments,
        outcomes,
        held_blobs,
        pending_refresh: None,
        owner,
        caching,
        argument_segment: SegmentId(0),
        at_ms,
        task_us,
    });
}

/// Looks up calls with these keys, and returns the position and value of each hit.
fn look_up(
    cache: &mut Cache,
    owner: &str,
    numbers: &[u32],
    caching: Caching,
    now_ms: u64,
) -> Vec<(u32, u8)> {
    let batch = BATCH;
    let range = TaskRange::new(10, 10 + numbers.len() as u32);
    let arguments = vec![arguments(numbers)];
    let owner = owner.to_owned();
    cache.send(Request::LookUp {
        teammates: Teammates::default(),
        checked: Checked::default(),
        batch,
        range,
        arguments,
        owner,
        caching,
        now_ms,
    });
    let response = next(cache);
    assert_eq!((response.batch, response.range), (batch, range));
    assert!(response.keys.iter().all(Option::is_some));
    let mut found = Vec::new();
    for (range, bytes) in response.outcomes {
        let segment = Segment::parse(bytes).unwrap();
        assert_eq!(segment.task_count(), range.len());
        for (row, index) in (0..).zip(range.start..range.end) {
            assert!(response.hits.contains(index));
            found.push((index - 10, segment.tag_and_value(row).unwrap().1[0]));
        }
    }
    assert_eq!(found.len(), response.hits.len() as usize);
    found
}

fn ask(cache: &mut Cache, request: impl FnOnce(Responder) -> Request) -> CacheResponse {
    let (responder, responses) = mpsc::channel();
    cache.send(request(Responder::new(move |response| responder.send(response).unwrap())));
    responses.recv().unwrap()
}

fn functions(cache: &mut Cache) -> Vec<CachedFunction> {
    match ask(cache, |responder| Request::Statistics {
        teammates: Teammates::default(),
        owner: None,
        now_ms: 0,
        responder,
    }) {
        CacheResponse::Functions { functions, .. } => functions,
        other => panic!("unexpected {other:?}"),
    }
}

#[test]
fn cached_result_is_found_at_once_and_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    publish(&mut cache, "ann", &[1, 2, 5], 9, 100);
    let ask_for = [1, 2, 3, 5];
    let found = [(0, 1), (1, 2), (3, 5)];
    assert_eq!(look_up(&mut cache, "ann", &ask_for, caching("f"), 100), found);
    assert_eq!(
        look_up(&mut cache, "bob", &ask_for, caching("f"), 100),
        [],
        "Bob should not find Ann's results"
    );
    drop(cache);
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    assert_eq!(look_up(&mut cache, "ann", &ask_for, caching("f"), 100), found);
    let counted =
        functions(&mut cache).into_iter().find(|function| function.owner == "ann").unwrap();
    assert_eq!((counted.results, counted.hits, counted.misses, counted.saved_us), (3, 6, 2, 6000));
}

#[test]
fn lookup_with_a_max_age_ignores_results_that_are_too_old_or_far_in_the_future() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    publish(&mut cache, "ann", &[1], 1, 50_000);
    let young = || Caching { max_age_ms: Some(500), ..caching("f") };
    assert_eq!(look_up(&mut cache, "ann", &[1], young(), 50_500), [(0, 1)]);
    assert_eq!(look_up(&mut cache, "ann", &[1], young(), 50_501), []);
    assert_eq!(
        look_up(&mut cache, "ann", &[1], young(), 45_000),
        [(0, 1)],
        "a small clock skew should be tolerated"
    );
    assert_eq!(
        look_up(&mut cache, "ann", &[1], young(), 30_000),
        [],
        "a result from far in the future should be ignored"
    );
    assert_eq!(look_up(&mut cache, "ann", &[1], caching("f"), 30_000), [(0, 1)]);
}

#[test]
fn large_lookup_is_answered_in_parts() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    let numbers: Vec<u32> = (0..10).collect();
    publish(&mut cache, "ann", &numbers, 300 << 10, 0);
    let mut range = TaskRange::new(10, 20);
    let mut found = Vec::new();
    while !range.is_empty() {
        let rest = numbers[(range.start - 10) as usize..].to_vec();
        let arguments = vec![Rows { first_task: range.start, ..arguments(&rest) }];
        let batch = BATCH;
        let owner = "ann".to_owned();
        let caching = caching("f");
        cache.send(Request::LookUp {
            teammates: Teammates::default(),
            checked: Checked::default(),
            batch,
            range,
            arguments,
            owner,
            caching,
            now_ms: 0,
        });
        let response = next(&mut cache);
        assert_eq!(response.range, TaskRange::new(range.start, response.remaining.start));
        assert_eq!(response.keys.len(), response.range.len() as usize);
        found.push(response.hits.len());
        range = response.remaining;
    }
    assert_eq!(found, [4, 4, 2]);
}

#[test]
fn cache_lookup_for_non_adjacent_tasks_matches_each_result_to_the_right_task() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    publish(&mut cache, "ann", &[1, 2], 1, 0);
    // Tasks 10 and 12 have already ended, so the lookup has arguments only for tasks 11 and 13.
    let arguments =
        [(1, 11), (2, 13)].map(|(n, first_task)| Rows { first_task, ..arguments(&[n]) }).to_vec();
    let batch = BATCH;
    let range = TaskRange::new(10, 14);
    let owner = "ann".to_owned();
    let caching = caching("f");
    cache.send(Request::LookUp {
        teammates: Teammates::default(),
        checked: Checked::default(),
        batch,
        range,
        arguments,
        owner,
        caching,
        now_ms: 0,
    });
    let response = next(&mut cache);
    let found: Vec<_> =
        response.outcomes.iter().map(|(range, _)| (range.start, range.end)).collect();
    assert_eq!(found, [(11, 12), (13, 14)]);
    assert_eq!(
        response.keys.iter().map(Option::is_some).collect::<Vec<_>>(),
        [false, true, false, true]
    );
    let values = response.outcomes.into_iter().map(|(_, bytes)| Segment::parse(bytes).unwrap());
    assert!(values.zip([1, 2]).all(|(segment, n)| segment.tag_and_value(0).unwrap().1 == [n]));
}

#[test]
fn only_successful_results_are_cached() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    let mut builder = SegmentBuilder::new(1);
    builder.push(FAILED, [&b"err"[..]].into_iter());
    builder.push(DONE, [&b"value"[..], b"names arrays"].into_iter());
    let arguments = arguments(&[1, 2]);
    let outcomes = rows(&mut builder);
    let owner = "ann".to_owned();
    let caching_of = caching("f");
    cache.send(Request::Publish {
        teammates: Teammates::default(),
        extent: None,
        arguments,
        outcomes,
        held_blobs: Vec::new(),
        pending_refresh: None,
        owner,
        caching: caching_of,
        argument_segment: SegmentId(0),
        at_ms: 0,
        task_us: 0,
    });
    assert_eq!(look_up(&mut cache, "ann", &[1, 2], caching("f"), 0), []);
}

/// A reference to a blob, and the strings of an outcome that is stored in that blob.
fn large(number: u8, bytes: u64) -> (BlobRef, [Vec<u8>; 2]) {
    let blob = BlobRef { id: BlobId([number; 32]), bytes };
    let mut names = Vec::new();
    let worker = Some(WorkerId(9));
    codec::encode(
        &ResultRefs { worker, referenced_data: Vec::new(), has_called_tasks: false },
        &mut names,
    )
    .unwrap();
    (blob, [blob.to_bytes().to_vec(), names])
}

/// The blobs that workers are told to keep, and those that they are told to release.
fn needed(cache: &mut Cache) -> (Vec<u8>, Vec<u8>) {
    functions(cache);
    let mut all = Vec::new();
    let mut none = Vec::new();
    while let Ok(response) = cache.events.try_recv() {
        if let ServiceEvent::BlobsChanged { blobs, released } = response {
            all.extend(blobs.iter().map(|blob| blob.id.0[0]));
            none.extend(released.iter().map(|blob| blob.0[0]));
        }
    }
    (all, none)
}

#[test]
fn workers_are_told_to_store_large_results_for_as_long_as_they_are_cached() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), 800 << 20));
    let publish = |cache: &mut Cache, key: u32, blob: u8, at_ms: u64| {
        let (_, strings) = large(blob, 300 << 20);
        let mut builder = SegmentBuilder::new(1);
        builder.push(STORED, strings.iter().map(Vec::as_slice));
        let arguments = arguments(&[key]);
        let outcomes = rows(&mut builder);
        let held_blobs = Vec::new();
        let owner = "ann".to_owned();
        let caching = caching("f");
        let task_us = 0;
        cache.send(Request::Publish {
            teammates: Teammates::default(),
            extent: None,
            arguments,
            outcomes,
            held_blobs,
            pending_refresh: None,
            owner,
            caching,
            argument_segment: SegmentId(0),
            at_ms,
            task_us,
        });
        needed(cache)
    };
    const HOUR: u64 = 3_600_000;
    assert_eq!(publish(&mut cache, 1, 1, 0), (vec![1], vec![]));
    assert_eq!(
        publish(&mut cache, 2, 1, HOUR),
        (vec![1], vec![]),
        "a second result with the same blob should release nothing"
    );
    // Key 1 gets a new blob. The third blob then exceeds the limit, so key 2 is evicted and its
    // blob is released.
    assert_eq!(publish(&mut cache, 1, 2, 2 * HOUR), (vec![2], vec![]));
    assert_eq!(publish(&mut cache, 3, 3, 3 * HOUR), (vec![3], vec![1]));
    let batch = BATCH;
    let range = TaskRange::new(10, 13);
    let arguments = vec![arguments(&[1, 2, 3])];
    let owner = "ann".to_owned();
    let caching = caching("f");
    cache.send(Request::LookUp {
        teammates: Teammates::default(),
        checked: Checked::default(),
        batch,
        range,
        arguments,
        owner,
        caching,
        now_ms: 0,
    });
    let response = next(&mut cache);
    let needs = [(10, vec![BlobId([2; 32])]), (12, vec![BlobId([3; 32])])];
    assert_eq!((response.hits.len(), response.needed_blobs), (2, needs.to_vec()));
    let segment = Segment::parse(response.outcomes[0].1.clone()).unwrap();
    assert_eq!(segment.tag_and_value(0), Some((STORED, &large(2, 300 << 20).1[0][..])));
    assert_eq!(ResultRefs::decode(segment.result_refs(0).unwrap()).unwrap().worker, None);
    drop(cache);
    // The next leader can list the needed blobs again.
    let mut cache = Cache::new(config(dir.path(), 800 << 20));
    cache.send(Request::ListNeededBlobs);
    assert_eq!(needed(&mut cache), (vec![2, 3], vec![]));
}

#[test]
fn full_cache_evicts_the_least_recently_used() {
    const HOUR: u64 = 3_600_000;
    let dir = tempfile::tempdir().unwrap();
    // The cache has room for about fifteen results of a thousand bytes.
    let mut cache = Cache::new(config(dir.path(), 16_384));
    for hour in 0..10 {
        publish(&mut cache, "ann", &[hour], 1000, u64::from(hour) * HOUR);
    }
    // Use the oldest result again, so that it is not evicted.
    assert_eq!(look_up(&mut cache, "ann", &[0], caching("f"), 10 * HOUR), [(0, 0)]);
    functions(&mut cache);
    for hour in 11..20 {
        publish(&mut cache, "ann", &[hour], 1000, u64::from(hour) * HOUR);
    }
    let counted = functions(&mut cache);
    assert!(
        counted[0].bytes <= 16_384 && counted[0].results >= 10,
        "the cache should fit its limit and keep at least ten results: {counted:?}"
    );
    let left = look_up(&mut cache, "ann", &[0, 1, 2, 3, 18, 19], caching("f"), 20 * HOUR);
    assert_eq!(left, [(0, 0), (4, 18), (5, 19)]);
}

#[test]
fn cached_results_can_be_removed_by_key_or_by_function_or_by_owner() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    publish(&mut cache, "ann", &[1, 2, 3], 1, 0);
    publish(&mut cache, "bob", &[1], 1, 0);
    let reduce = |selection, limits| {
        move |responder| Request::Reduce {
            teammates: Teammates::default(),
            owner: Some("ann".into()),
            selection,
            limits,
            now_ms: 0,
            next_segment: SegmentId(1),
            responder: Some(responder),
        }
    };
    let namespace = String::new();
    let function = "f".to_owned();
    let one = CacheSelection::Call {
        namespace: namespace.clone(),
        function: function.clone(),
        key: Owner::from_name("ann").table_key(&key(2)),
    };
    assert_eq!(ask(&mut cache, reduce(one, CacheLimits::NONE)), CacheResponse::Evicted(1));
    assert_eq!(look_up(&mut cache, "ann", &[1, 2, 3], caching("f"), 0), [(0, 1), (2, 3)]);
    let other = CacheSelection::Function { namespace: namespace.clone(), function: "g".into() };
    assert_eq!(ask(&mut cache, reduce(other, CacheLimits::NONE)), CacheResponse::Evicted(0));
    let room = CacheLimits { results: Some(1), ..CacheLimits::default() };
    assert_eq!(
        ask(&mut cache, reduce(CacheSelection::Function { namespace, function }, room)),
        CacheResponse::Evicted(1)
    );
    assert_eq!(
        ask(&mut cache, reduce(CacheSelection::All, CacheLimits::NONE)),
        CacheResponse::Evicted(1)
    );
    assert_eq!(
        look_up(&mut cache, "bob", &[1], caching("f"), 0),
        [(0, 1)],
        "another owner's results should stay"
    );
}

/// Publishes a recomputed outcome for a key, as a row with this tag.
fn refresh(cache: &mut Cache, number: u32, tag: u16, strings: &[&[u8]]) {
    let mut builder = SegmentBuilder::new(1);
    builder.push(tag, strings.iter().copied());
    let arguments = arguments(&[number]);
    let outcomes = rows(&mut builder);
    let owner = "ann".to_owned();
    let caching = Caching { refresh: true, ..caching("f") };
    let pending_refresh = cache.mark_pending_refresh(&arguments, &owner, &caching);
    cache.send(Request::Publish {
        teammates: Teammates::default(),
        extent: None,
        arguments,
        outcomes,
        held_blobs: Vec::new(),
        pending_refresh,
        owner,
        caching,
        argument_segment: SegmentId(1),
        at_ms: 0,
        task_us: 0,
    });
}

#[test]
fn lookup_never_returns_a_result_that_is_being_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let local_store = LocalStore::new(|| None);
    let config = Config { local_store: Some(local_store.clone()), ..config(dir.path(), u64::MAX) };
    let mut cache = Cache::new(config);
    let lookup = Lookup::new(dir.path().to_owned(), "ann", local_store);
    let find = || lookup.find(&caching("f"), &key(1)).map(|found| found.value.to_vec());
    publish(&mut cache, "ann", &[1], 1, 0);
    functions(&mut cache);
    assert_eq!(find(), Some(vec![1]));
    let caching = Caching { refresh: true, ..caching("f") };
    let pending_refresh = cache.mark_pending_refresh(&arguments(&[1, 2]), "ann", &caching);
    assert_eq!(find(), None);
    drop(pending_refresh);
    assert_eq!(find(), Some(vec![1]), "an abandoned refresh should leave the old result");
    refresh(&mut cache, 1, DONE, &[&[9]]);
    assert_ne!(find(), Some(vec![1]));
    functions(&mut cache);
    assert_eq!(find(), Some(vec![9]));
}

#[test]
fn old_cached_result_is_removed_if_its_replacement_cannot_be_stored() {
    let (_, too_long) = large(1, 790 << 20);
    for lost in ["by the disk", "by the disk, which goes on refusing", "too long", "too much"] {
        let dir = tempfile::tempdir().unwrap();
        let mut cache = Cache::new(config(dir.path(), 800 << 20));
        publish(&mut cache, "ann", &[1, 2], 1, 0);
        functions(&mut cache);
        let table = Table::open(dir.path()).unwrap();
        match lost {
            "too long" => refresh(&mut cache, 1, STORED, &too_long.each_ref().map(|s| &s[..])),
            "too much" => {
                cache.unpublished_bytes.store(UNPUBLISHED_BYTES_MAX, Ordering::Relaxed);
                refresh(&mut cache, 1, DONE, &[&[9]]);
                cache.unpublished_bytes.store(0, Ordering::Relaxed);
            }
            _ => {
                let times = if lost == "by the disk" { 1 } else { 2 };
                table.writes_to_fail.store(times, Ordering::Relaxed);
                refresh(&mut cache, 1, DONE, &[&[9]]);
            }
        }
        drop(table);
        let find = |cache: &mut Cache| look_up(cache, "ann", &[1, 2], caching("f"), 0);
        functions(&mut cache);
        assert_eq!(find(&mut cache), [(1, 2)], "the old result should be gone (case: {lost})");
        drop(cache);
        let mut cache = Cache::new(config(dir.path(), 800 << 20));
        assert_eq!(
            find(&mut cache),
            [(1, 2)],
            "the old result should stay gone after a restart (case: {lost})"
        );
    }
}

#[test]
fn clearing_the_cache_reports_a_disk_failure() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    publish(&mut cache, "ann", &[1], 1, 0);
    functions(&mut cache);
    let clear = |responder| Request::Reduce {
        teammates: Teammates::default(),
        owner: Some("ann".into()),
        selection: CacheSelection::All,
        limits: CacheLimits::NONE,
        now_ms: 0,
        next_segment: SegmentId(1),
        responder: Some(responder),
    };
    Table::open(dir.path()).unwrap().writes_to_fail.store(1, Ordering::Relaxed);
    let CacheResponse::Failed { cause } = ask(&mut cache, clear) else {
        panic!("clearing the cache should fail when the write fails")
    };
    assert!(!cause.is_empty());
    assert_eq!(look_up(&mut cache, "ann", &[1], caching("f"), 0), [(0, 1)]);
    assert_eq!(ask(&mut cache, clear), CacheResponse::Evicted(1));
}

#[test]
fn lookup_is_answered_while_the_cache_is_being_cleared() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    publish(&mut cache, "ann", &(0..100).collect::<Vec<_>>(), 1, 0);
    // Block the cache's thread, so that both requests are queued before it takes the first.
    let (gate, wait) = mpsc::channel::<()>();
    let responder = Responder::new(move |_| _ = wait.recv());
    cache.send(Request::Statistics {
        teammates: Teammates::default(),
        owner: None,
        now_ms: 0,
        responder,
    });
    let (told, tells) = mpsc::channel();
    let responder = || {
        let told = told.clone();
        Responder::new(move |response| told.send(response).unwrap())
    };
    let selection = CacheSelection::All;
    let limits = CacheLimits::NONE;
    let next_segment = SegmentId(0);
    let now_ms = 0;
    cache.send(Request::Reduce {
        teammates: Teammates::default(),
        owner: None,
        selection,
        limits,
        now_ms,
        next_segment,
        responder: Some(responder()),
    });
    let owner = "ann".to_owned();
    let keys = vec![key(1)];
    cache.send(Request::Find {
        teammates: Teammates::default(),
        owner,
        keys,
        now_ms,
        responder: responder(),
    });
    drop(gate);
    assert!(matches!(tells.recv().unwrap(), CacheResponse::Found(_)));
    assert_eq!(tells.recv().unwrap(), CacheResponse::Evicted(100));
}

#[test]
fn cache_totals_include_functions_omitted_from_the_listing() {
    const FUNCTIONS: u64 = FUNCTIONS_SHOWN_MAX as u64 + 50;
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    for number in 0..FUNCTIONS {
        // Each lookup is a miss.
        let caching = caching(&format!("f{number}"));
        assert_eq!(look_up(&mut cache, "ann", &[number as u32], caching, 0), []);
    }
    publish(&mut cache, "ann", &[1, 2], 1, 0);
    let count = |cache: &mut Cache| match ask(cache, |responder| Request::Statistics {
        teammates: Teammates::default(),
        owner: None,
        now_ms: 0,
        responder,
    }) {
        CacheResponse::Functions { functions, more, namespaces, .. } => {
            (functions.len(), more, namespaces)
        }
        other => panic!("unexpected {other:?}"),
    };
    let (listed, more, namespaces) = count(&mut cache);
    assert_eq!((listed, more, namespaces.len()), (FUNCTIONS_SHOWN_MAX, 51, 1));
    let all = &namespaces[0];
    assert_eq!((all.functions, all.results, all.misses), (FUNCTIONS + 1, 2, FUNCTIONS));
    let selection = CacheSelection::All;
    let limits = CacheLimits::NONE;
    let next_segment = SegmentId(0);
    let clear = |responder| Request::Reduce {
        teammates: Teammates::default(),
        owner: None,
        selection,
        limits,
        now_ms: 0,
        next_segment,
        responder: Some(responder),
    };
    assert_eq!(ask(&mut cache, clear), CacheResponse::Evicted(2));
    // No function is left to list, but the count of misses stays.
    let (listed, _, namespaces) = count(&mut cache);
    assert_eq!((listed, namespaces[0].misses, namespaces[0].results), (0, FUNCTIONS, 0));
}

#[test]
fn panic_in_one_cache_request_does_not_affect_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    publish(&mut cache, "ann", &[1], 1, 0);
    let responder = Responder::new(|_| panic!("a deliberate panic in a responder"));
    cache.send(Request::Statistics {
        teammates: Teammates::default(),
        owner: None,
        now_ms: 0,
        responder,
    });
    assert_eq!(look_up(&mut cache, "ann", &[1, 2], caching("f"), 0), [(0, 1)]);
}

/// The key after which the cache wants to copy results from another, if it asks for a copy.
fn lacks(cache: &mut Cache) -> Option<Bound<CacheKey>> {
    functions(cache);
    let responses = std::iter::from_fn(|| cache.events.try_recv().ok());
    responses
        .filter_map(
            |response| {
                if let ServiceEvent::CatchUpFrom(from) = response { Some(from) } else { None }
            },
        )
        .last()
}

/// Copies the page of results that follows `start_after` from one cache to another.
fn copy(source: &mut Cache, to: &mut Cache, start_after: Bound<CacheKey>) {
    let (show, shown) = oneshot::channel();
    source.send(Request::Export { applied: LogIndex(7), to: show });
    let (applied_index, table) = shown.blocking_recv().unwrap();
    to.send(Request::ImportPage(CopiedPage {
        start_after,
        applied_index,
        page: table.page(start_after).unwrap(),
    }));
}

#[test]
fn coordinator_copies_the_result_cache_from_another_coordinator_in_pages() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let open = |place: usize| Cache::new(config(dirs[place].path(), u64::MAX));
    let mut one = open(0);
    let mut other = open(1);
    let numbers: Vec<u32> = (0..10).collect();
    publish(&mut one, "ann", &numbers, 300 << 10, 100);
    // The other cache already has a newer result for this key, from the log.
    publish(&mut other, "ann", &[3], 1, 200);
    let ask = |cache: &mut Cache| {
        cache.send(Request::CatchUp { missed: false });
        lacks(cache)
    };
    let mut next = ask(&mut other);
    let mut pages = 0;
    assert_eq!(next, Some(Bound::Unbounded));
    while let Some(from) = next {
        copy(&mut one, &mut other, from);
        pages += 1;
        next = lacks(&mut other);
        // A page that arrives a second time is ignored.
        copy(&mut one, &mut other, from);
        assert_eq!(lacks(&mut other), None);
        // The copy continues after a restart.
        drop(other);
        other = open(1);
        assert_eq!(ask(&mut other), next);
    }
    assert_eq!(pages, 3);
    let found = |cache: &mut Cache, max_age_ms: Option<u64>| {
        let caching = Caching { max_age_ms, ..caching("f") };
        let mut found = Vec::new();
        for number in 0..10 {
            found.extend(look_up(cache, "ann", &[number], caching.clone(), 250));
        }
        found.len()
    };
    assert_eq!((found(&mut other, None), found(&mut other, Some(60))), (10, 1));
    assert_eq!(functions(&mut other)[0].results, 10);
    // Log entries that this cache has missed may have removed results, so it starts afresh.
    other.send(Request::CatchUp { missed: true });
    assert_eq!(lacks(&mut other), Some(Bound::Unbounded));
    assert_eq!(found(&mut other, None), 0);
}

#[test]
fn corrupt_cache_database_is_moved_aside_and_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().join("cache");
    std::fs::create_dir_all(place.join("results")).unwrap();
    std::fs::write(place.join("somebodys"), []).unwrap();
    std::fs::write(place.join("results/data.mdb"), vec![7; 1 << 16]).unwrap();
    let mut cache = Cache::new(config(&place, u64::MAX));
    publish(&mut cache, "ann", &[1], 1, 0);
    drop(cache);
    let mut cache = Cache::new(config(&place, u64::MAX));
    assert_eq!(look_up(&mut cache, "ann", &[1], caching("f"), 0), [(0, 1)]);
    assert!(place.join("results.damaged/data.mdb").exists() && place.join("somebodys").exists());
}

/// The environment variable that tells a child process of the test which cache directory to write
/// to.
const WRITTEN_BY_OTHERS: &str = "ALLHANDS_TEST_CACHE";

#[test]
fn results_cached_by_other_processes_in_the_same_directory_are_found() {
    let named = std::env::var_os(WRITTEN_BY_OTHERS);
    if let Some(dir) = named {
        let mut cache = Cache::new(config(Path::new(&dir), u64::MAX));
        for n in 0..200 {
            publish(&mut cache, "ann", &[n], 1, 0);
        }
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut cache = Cache::new(config(dir.path(), u64::MAX));
    publish(&mut cache, "ann", &[1000], 1, 0);
    let children: Vec<_> = (0..3)
        .map(|_| {
            let mut other = Command::new(std::env::current_exe().unwrap());
            other.args([
                "--exact",
                "cache::tests::results_cached_by_other_processes_in_the_same_directory_are_found",
            ]);
            other
                .env(WRITTEN_BY_OTHERS, dir.path())
                .stdout(std::process::Stdio::null())
                .spawn()
                .unwrap()
        })
        .collect();
    for mut other in children {
        assert!(other.wait().unwrap().success());
    }
    let all: Vec<u32> = (0..200).chain([1000]).collect();
    assert_eq!(look_up(&mut cache, "ann", &all, caching("f"), 0).len(), 201);
}
