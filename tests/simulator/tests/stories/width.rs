//! In a large cluster the leader's work follows the number of workers, and not that of their slots.

use allhands_common::policy::Policy;

use crate::support::*;

/// The ranges with which 32 workers start a large batch.
fn first_ranges(slots: u32, policy: Policy) -> usize {
    runs(&Leader::with_workers(32, slots).submit(0, 20_000, policy)).len()
}

#[test]
fn slots_of_a_large_cluster_share_ranges_unless_the_caller_sizes_them() {
    let narrow = first_ranges(16, Policy::default());
    let wide = first_ranges(64, Policy::default());
    assert!(wide <= narrow * 5 / 4, "{wide} and {narrow}");
    assert!(first_ranges(64, Policy { batch_size: Some(1), ..Policy::default() }) >= 32 * 64);
}
