//! Eviction: the most recently used results stay.
//!
//! Last use is recorded by the hour. A first pass totals the results of each hour to find a cutoff,
//! and a second pass evicts the results last used before the cutoff. So no list of all results is
//! needed.

use allhands_common::caching::CacheLimits;
use allhands_common::id::BlobId;
use allhands_common::sorted::SortedMap;

use super::Config;
use super::entry::ResultHeader;
use super::table::Table;

/// Eviction goes down to this percentage of the limit. Otherwise every new result would cause a
/// full scan.
const EVICTION_TARGET_PERCENT: u64 = 90;

/// Size limit for one result. A larger one would be evicted at once, along with all others.
pub(super) fn result_bytes_max(config: &Config) -> u64 {
    config.bytes_max.min(config.namespace_bytes_max) / 100 * EVICTION_TARGET_PERCENT
}

/// Evicts the least recently used results from namespaces over their limit, then from the whole
/// cache. Returns the blobs that are no longer needed. Calls `between_steps` every few
/// milliseconds.
pub(super) fn evict_to_limits(
    table: &Table,
    config: &Config,
    between_steps: &mut dyn FnMut(),
) -> Result<Vec<BlobId>, heed::Error> {
    let functions = table.functions()?;
    let mut spaces: SortedMap<(&str, &str), u64> = SortedMap::new();
    for function in functions.values() {
        *spaces.entry((&function.owner, &function.namespace)).or_default() += function.bytes;
    }
    let room = |most: u64| {
        let bytes = most / 100 * EVICTION_TARGET_PERCENT;
        CacheLimits { bytes: Some(bytes), ..CacheLimits::default() }
    };
    let mut total_bytes = spaces.values().sum::<u64>();
    let mut released = Vec::new();
    let most = config.namespace_bytes_max;
    for (space, bytes) in spaces.into_iter().filter(|(_, bytes)| *bytes > most) {
        let is_in_namespace = |id| {
            let function = functions.get(&id);
            function.is_some_and(|f| (&*f.owner, &*f.namespace) == space)
        };
        released.extend(
            table.reduce_to_limits(is_in_namespace, room(most), 0, between_steps)?.released_blobs,
        );
        total_bytes -= bytes - most;
    }
    if total_bytes > config.bytes_max {
        released.extend(
            table
                .reduce_to_limits(|_| true, room(config.bytes_max), 0, between_steps)?
                .released_blobs,
        );
    }
    Ok(released)
}

/// Number and bytes of results, by hour of last use.
#[derive(Debug, Default)]
pub(super) struct UsageByHour(SortedMap<u32, (u64, u64)>);

/// Decides which results stay.
#[derive(Debug)]
pub(super) struct EvictionPlan {
    /// Results computed before this time are evicted.
    computed_cutoff_ms: u64,
    /// Results last used after this hour stay. Those used before it are evicted.
    cutoff_hour: u32,
    /// Remaining budget for results last used in `cutoff_hour`, in results and in bytes.
    results_left: u64,
    bytes_left: u64,
}

impl UsageByHour {
    /// Counts a result of this size.
    pub(super) fn add(&mut self, head: &ResultHeader, bytes: u64) {
        let hour = self.0.entry(head.last_used_hour).or_default();
        *hour = (hour.0 + 1, hour.1 + bytes);
    }

    /// Plans an eviction after which the remaining results fit `limits`.
    pub(super) fn plan(self, limits: CacheLimits, now_ms: u64) -> EvictionPlan {
        let mut plan = EvictionPlan {
            computed_cutoff_ms: limits.age_ms.map_or(0, |age| now_ms.saturating_sub(age)),
            cutoff_hour: 0,
            results_left: limits.results.unwrap_or(u64::MAX),
            bytes_left: limits.bytes.unwrap_or(u64::MAX),
        };
        for (hour, (results, bytes)) in self.0.into_iter().rev() {
            plan.cutoff_hour = hour;
            if results > plan.results_left || bytes > plan.bytes_left {
                return plan;
            }
            plan.results_left -= results;
            plan.bytes_left -= bytes;
        }
        // All results fit the limits on count and size.
        EvictionPlan { cutoff_hour: 0, results_left: u64::MAX, bytes_left: u64::MAX, ..plan }
    }
}

impl EvictionPlan {
    /// Whether a result survives the eviction. A surviving result of the cutoff hour is charged to
    /// the remaining budget.
    pub(super) fn keeps(&mut self, head: &ResultHeader, bytes: u64) -> bool {
        if head.computed_at_ms < self.computed_cutoff_ms || head.last_used_hour < self.cutoff_hour {
            return false;
        }
        if head.last_used_hour > self.cutoff_hour {
            return true;
        }
        let fits = self.results_left > 0 && bytes <= self.bytes_left;
        if fits {
            self.results_left -= 1;
            self.bytes_left -= bytes;
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn head(last_used_hour: u32, computed_at_ms: u64) -> ResultHeader {
        ResultHeader { computed_at_ms, function_id: 0, last_used_hour, task_us: 0 }
    }

    fn kept(there: &[(u32, u64)], room: CacheLimits) -> Vec<(u32, u64)> {
        let mut hours = UsageByHour::default();
        for (hour, bytes) in there {
            hours.add(&head(*hour, 0), *bytes);
        }
        let mut plan = hours.plan(room, 0);
        there.iter().copied().filter(|(hour, bytes)| plan.keeps(&head(*hour, 0), *bytes)).collect()
    }

    #[test]
    fn cache_eviction_keeps_the_most_recently_used_entries() {
        let there = [(3, 10), (1, 10), (2, 10), (3, 10), (2, 10)];
        let room = |results, bytes| CacheLimits { results, bytes, age_ms: None };
        assert_eq!(kept(&there, room(Some(3), None)), [(3, 10), (2, 10), (3, 10)]);
        assert_eq!(kept(&there, room(None, Some(25))), [(3, 10), (3, 10)]);
        assert_eq!(kept(&there, CacheLimits::default()), there);
        assert_eq!(kept(&there, CacheLimits::NONE), []);
    }

    #[test]
    fn expired_entries_are_evicted_even_if_recently_used() {
        let mut plan = UsageByHour::default()
            .plan(CacheLimits { age_ms: Some(100), ..CacheLimits::default() }, 1000);
        assert!(!plan.keeps(&head(9, 899), 1) && plan.keeps(&head(0, 900), 1));
    }

    proptest! {
        #[test]
        fn cache_eviction_removes_the_oldest_entries_until_the_cache_is_within_its_limits(
            there in prop::collection::vec((0u32..5, 1u64..20), 0..60),
            results in prop::option::of(0u64..60),
            bytes in prop::option::of(0u64..600),
        ) {
            let kept = kept(&there, CacheLimits { results, bytes, age_ms: None });
            prop_assert!(results.is_none_or(|most| kept.len() as u64 <= most));
            prop_assert!(bytes.is_none_or(|most| kept.iter().map(|(_, b)| b).sum::<u64>() <= most));
            let of = |list: &[(u32, u64)], hour| list.iter().filter(|(h, _)| *h == hour).count();
            let hours = 0..5u32;
            let first = hours.clone().find(|hour| of(&kept, *hour) > 0).unwrap_or(5);
            prop_assert!(hours.filter(|h| *h > first).all(|h| of(&kept, h) == of(&there, h)));
        }
    }
}
