//! Statistics of the cache, as shown to users.

use std::cmp::Reverse;

use allhands_common::caching::{
    CacheResponse, CachedFunction, CachedNamespace, FUNCTIONS_SHOWN_MAX,
};
use allhands_common::sorted::SortedMap;

/// Lists the largest functions and namespaces. A namespace's totals include all of its functions.
pub(super) fn summarize(
    functions: impl Iterator<Item = CachedFunction>,
    now_ms: u64,
) -> CacheResponse {
    let mut listed = Vec::new();
    let mut spaces = SortedMap::new();
    for function in functions {
        let CachedFunction { owner, namespace, .. } = &function;
        let space = spaces.entry((owner.clone(), namespace.clone())).or_insert_with(|| {
            let owner = owner.clone();
            let namespace = namespace.clone();
            CachedNamespace { owner, namespace, ..CachedNamespace::default() }
        });
        space.results += function.results;
        space.bytes += function.bytes;
        space.hits += function.hits;
        space.misses += function.misses;
        space.saved_us = space.saved_us.saturating_add(function.saved_us);
        // A function without a name holds the totals of functions that have no results left.
        if !function.function.is_empty() {
            space.functions += 1;
            listed.push(function);
        }
    }
    let mut namespaces: Vec<CachedNamespace> = spaces.into_values().collect();
    listed.sort_by_key(|function| Reverse(function.bytes));
    namespaces.sort_by_key(|space| Reverse(space.bytes));
    let more = truncate(&mut listed);
    let more_namespaces = truncate(&mut namespaces);
    CacheResponse::Functions { functions: listed, more, namespaces, more_namespaces, now_ms }
}

/// Truncates a list to the length that is shown. Returns how many items were cut.
fn truncate<T>(all: &mut Vec<T>) -> u64 {
    let more = all.len().saturating_sub(FUNCTIONS_SHOWN_MAX);
    all.truncate(FUNCTIONS_SHOWN_MAX);
    more as u64
}
