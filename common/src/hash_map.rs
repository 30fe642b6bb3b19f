//! A hash map without a random seed, for maps with an entry for each nested call.
//!
//! Batch ids are random, so searching a tree of thousands would miss the CPU cache at each step.
//! The iteration order differs between processors, so no action may depend on it.

pub type HashMap<K, V> = hashbrown::HashMap<K, V, rustc_hash::FxBuildHasher>;
