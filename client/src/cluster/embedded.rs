//! Options for the embedded cluster.

use std::path::PathBuf;

use super::{Cluster, DefaultCluster};
use crate::backend::{Embedded, Link};
use crate::error::Result;
use crate::init_check;

/// Options for an embedded cluster. [`start`](Self::start) starts it.
#[derive(Debug, Clone, Default)]
#[must_use = "the builder does nothing until `start` is called"]
pub struct EmbeddedBuilder {
    slots: Option<u32>,
    cache: Option<PathBuf>,
    cache_bytes: Option<u64>,
}

impl EmbeddedBuilder {
    /// Sets how many tasks run at once. The default is the number of cores that this process may
    /// use.
    pub fn slots(mut self, slots: u32) -> Self {
        self.slots = Some(slots.max(1));
        self
    }

    /// Sets the directory of the result cache, which later programs use too. It must be on a local
    /// disk.
    ///
    /// The default is `ALLHANDS_CACHE`, or else `allhands` in the user's cache directory. In a
    /// [test](macro@crate::test), it is an empty cache that ends with the cluster.
    pub fn cache(mut self, directory: impl Into<PathBuf>) -> Self {
        self.cache = Some(directory.into());
        self
    }

    /// Limits the size of the result cache. The default is 10 GiB. The least recently used results
    /// are evicted first.
    ///
    /// The limit applies to the whole directory. A program that wants a smaller limit than other
    /// programs needs its own directory.
    pub fn cache_bytes(mut self, bytes: u64) -> Self {
        self.cache_bytes = Some(bytes);
        self
    }

    /// Starts the cluster. Executors start with the first call.
    ///
    /// # Errors
    /// The cluster cannot be started, or `init()` was not called.
    pub fn start(self) -> Result<Cluster> {
        let executor_arguments = init_check::executor_arguments()?;
        let settings = Embedded {
            slots: self.slots,
            cache_directory: self.cache,
            is_cache_lasting: !DefaultCluster::current().is_isolated(),
            cache_bytes: self.cache_bytes,
        };
        Ok(Cluster(Link::embedded(settings, executor_arguments)?))
    }
}
