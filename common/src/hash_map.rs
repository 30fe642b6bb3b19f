//! A hash map without a random seed, for maps that grow with the number of calls that tasks make.
//!
//! Batch ids are random, so a `BTreeMap` with thousands of them would miss the CPU cache at each
//! level. This map's iteration order differs between architectures, so deterministic code must not
//! depend on the order.

pub use hashbrown::hash_map::Entry;

pub type HashMap<K, V> = hashbrown::HashMap<K, V, rustc_hash::FxBuildHasher>;
pub type HashSet<K> = hashbrown::HashSet<K, rustc_hash::FxBuildHasher>;
