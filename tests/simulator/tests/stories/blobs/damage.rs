//! Tests that a replica stops counting when its worker finds chunks of it damaged.

use super::claims::{WHY, cache_needs, words};
use super::*;

/// A leader whose workers all keep the blob of a cached result.
fn with_cached_result(workers: u64) -> Leader {
    let mut leader = with_workers(workers);
    for worker in 1..=workers {
        have(&mut leader, worker, true);
    }
    cache_needs(&mut leader, true);
    assert!(is_hit(&leader));
    leader
}

fn is_hit(leader: &Leader) -> bool {
    leader.dispatcher.has_all_blobs(&[BLOB])
}

#[test]
fn cached_result_whose_only_copy_is_damaged_is_a_miss_until_it_is_computed_again() {
    let mut leader = with_cached_result(1);
    assert_eq!(words(&have(&mut leader, 1, false)), [(1, true)]);
    assert!(!is_hit(&leader));

    leader.worker(1, FromWorker::CannotKeep { blob: BLOB, reason: WHY.into() });
    assert!(!is_hit(&leader));

    have(&mut leader, 1, true);
    assert_eq!(words(&cache_needs(&mut leader, true)), [(1, true)]);
    assert!(is_hit(&leader));
}

#[test]
fn damaged_replica_is_told_once_to_fetch_what_it_lacks() {
    let mut leader = with_cached_result(2);
    assert_eq!(words(&have(&mut leader, 1, false)), [(1, true)]);
    assert_eq!(words(&have(&mut leader, 1, false)), []);
    assert!(is_hit(&leader), "the other replica is intact");

    have(&mut leader, 1, true);
    have(&mut leader, 2, false);
    assert!(is_hit(&leader), "the repaired replica should count again");
}

#[test]
fn replica_that_registers_with_a_part_of_its_blob_does_not_count() {
    let mut leader = with_cached_result(1);
    assert_eq!(words(&register(&mut leader, 1, &[(BLOB, false)])), [(1, true)]);
    assert!(!is_hit(&leader));
}
