//! A hash map without a random seed, for maps with an entry for each nested call.
//!
//! Ids of batches are random, so a search among thousands misses the cache at each step. The order of iteration differs between
//! processors, and must decide no action.

pub type HashMap<K, V> = hashbrown::HashMap<K, V, rustc_hash::FxBuildHasher>;
