//! A program's handle on its pool, which is an embedded cluster whose cache is always empty.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use allhands_calls::arrays::handles::ReferencedArray;
use allhands_calls::arrays::mapping::{Mapping, Origin};
use allhands_calls::caller::Caller;
use allhands_calls::error::{Error, ErrorKind, Result};
use allhands_calls::keep_alive::KeepAlive;
use allhands_calls::promise::{Outcome, OutcomeSource, Promise, ResultReference};
use allhands_common::blob::BlobRef;
use allhands_common::caching::{CacheKey, CacheRequest, CacheResponse, Caching};
use allhands_common::id::{ClusterId, TaskId, WorkerId};
use allhands_common::wire::note::Note;
use allhands_threads::Pool;
use allhands_threads::ending::Owner;
use allhands_variables::ALLHANDS_CLUSTER;

use crate::backend::{Embedded, Remote};

/// Nothing waits for a leader here.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::ZERO;

/// Stands for the pool of an array that all pools may use.
pub(super) const ANY_POOL: ClusterId = ClusterId([0; 16]);

pub(super) fn beyond_threads(what: impl Into<String>) -> Error {
    Error::new(ErrorKind::BeyondThreads(what.into()))
}

pub(crate) fn locate(cluster: Option<OsString>, _: Option<PathBuf>) -> Result<Option<Remote>> {
    match cluster {
        Some(_) => Err(beyond_threads(format!("the cluster that {ALLHANDS_CLUSTER} names"))),
        None => Ok(None),
    }
}

pub(crate) const fn is_embedded_owner(_: &str) -> bool {
    true
}

pub(crate) fn fetch_large_result(_: &Arc<Promise>, _: ResultReference) {
    unreachable!("a pool's outcomes hold their results");
}

/// No status shows a pool's progress.
#[derive(Debug)]
pub(crate) struct Plan;

impl Plan {
    pub(crate) const fn set(&mut self, _: Option<u64>) {}
}

#[derive(Debug, Clone)]
pub(crate) struct Link(Arc<Owner>);

// Opening and finding a pool.
impl Link {
    pub(crate) fn embedded(settings: Embedded, _: Vec<OsString>) -> Result<Self> {
        // Who has turned the feature off wants no call to run on this machine.
        if !cfg!(feature = "embedded") {
            return Err(Error::no_embedded());
        }

        let cores = || std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32);
        Owner::start(settings.slots.unwrap_or_else(cores)).map(Self).map_err(Error::thread)
    }

    pub(crate) fn connect(remote: Remote) -> Result<Self> {
        Err(beyond_threads(format!("the cluster at {}", remote.addresses)))
    }

    pub(crate) fn by_id(id: ClusterId) -> Option<Self> {
        Owner::by_id(id).map(Self)
    }

    pub(crate) fn by_source(source: &Arc<dyn OutcomeSource>) -> Option<Self> {
        Self::by_id(Pool::of_source(&**source)?.id())
    }

    pub(crate) fn exists_any() -> bool {
        !Owner::all().is_empty()
    }

    pub(crate) fn for_named_runs(&self) -> Result<Self> {
        Ok(self.clone())
    }

    fn pool(&self) -> &Arc<Pool> {
        self.0.pool()
    }
}

// The pool.
impl Link {
    pub(crate) fn id(&self) -> ClusterId {
        self.pool().id()
    }

    pub(crate) const fn is_embedded(&self) -> bool {
        true
    }

    pub(crate) fn slots(&self) -> u32 {
        self.pool().slots()
    }

    pub(crate) fn check_ready(&self, _: Duration) -> Result<u32> {
        self.check_open().map(|()| self.slots())
    }

    fn check_open(&self) -> Result<()> {
        if self.has_ended() { Err(Error::new(ErrorKind::Closed)) } else { Ok(()) }
    }

    pub(crate) const fn round_trip(&self) -> Duration {
        Duration::ZERO
    }

    pub(crate) const fn worker_name(&self, _: WorkerId) -> Option<String> {
        None
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.pool().has_ended()
    }

    pub(crate) fn end(&self) {
        self.pool().end();
    }
}

// Calls.
impl Link {
    pub(crate) fn caller(&self) -> Arc<dyn Caller> {
        self.pool().caller()
    }

    pub(crate) const fn check_may_submit(&self) -> Result<()> {
        Ok(())
    }

    pub(crate) const fn plan(&self) -> Plan {
        Plan
    }

    /// The pool sees the dependencies of each call.
    pub(crate) const fn note_passed_on(&self, _: TaskId) {}

    /// Tasks could read the array of another pool, but not that of another cluster.
    pub(crate) fn share_array(&self, mapping: &Mapping) -> Result<()> {
        match mapping.origin() {
            Origin::Put(stored) if ![self.id(), ANY_POOL].contains(&stored.cluster()) => {
                Err(Error::new(ErrorKind::OtherCluster))
            }
            Origin::Put(_) | Origin::Remote(_) | Origin::InPlace { .. } | Origin::Lent(_) => Ok(()),
        }
    }

    pub(crate) const fn persist_blobs(
        &self,
        _: &[ReferencedArray],
        _: (&[BlobRef], &[KeepAlive]),
    ) -> Result<()> {
        Ok(())
    }

    pub(crate) fn listen(&self, callback: impl FnMut(Note) + Send + 'static) -> Result<()> {
        self.pool().listen(callback).map_err(Error::thread)
    }

    pub(crate) fn wait_all(&self) -> Result<()> {
        self.pool().wait_all();
        self.check_open()
    }

    pub(crate) fn cancel_job(&self, reason: &str) {
        self.pool().cancel(None, reason);
    }

    pub(crate) fn cancel_group(&self, name: &str) {
        self.pool().cancel(Some(name), &format!("its group {name} was cancelled"));
    }
}

// The cache.
impl Link {
    pub(crate) fn query_cache(&self, request: CacheRequest, _: Duration) -> Result<CacheResponse> {
        Ok(match request {
            CacheRequest::Find(keys) => CacheResponse::Found(vec![None; keys.len()]),
            CacheRequest::Reduce { .. } => CacheResponse::Evicted(0),
            CacheRequest::Functions => CacheResponse::Functions {
                functions: Vec::new(),
                more: 0,
                namespaces: Vec::new(),
                more_namespaces: 0,
                now_ms: 0,
            },
        })
    }

    pub(crate) const fn find_cached(&self, _: &Caching, _: &CacheKey) -> Option<Outcome> {
        None
    }

    pub(crate) const fn record_cache_hits(&self) {}

    pub(crate) const fn warn_if_cache_unusable(&self) {}
}
