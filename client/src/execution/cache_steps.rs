//! Reads and writes bytes of the library's own in the cluster's cache. The leader does both without
//! a worker.

use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_common::options::{BatchOptions, CacheStep};
use allhands_common::segment::DONE;

use super::UntypedExecution;
use super::send::send;
use crate::cluster::Cluster;
use crate::function::call::{Call, CallOptions, ParallelOptions};
use crate::function::entry;
use crate::function::registry::CacheSettings;
use crate::payload::{Arguments, Codec};

/// The size limit of a value. A much larger one would become a blob, which the leader cannot read.
pub(crate) const VALUE_BYTES_MAX: usize = 512 << 10;

const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn find(cluster: &Cluster, cached: &Arc<CacheSettings>, name: &str) -> Option<Vec<u8>> {
    take_step(cluster, cached, name, CacheStep::Find, &[]).filter(|value| !value.is_empty())
}

pub(crate) fn store(
    cluster: &Cluster,
    cached: &Arc<CacheSettings>,
    name: &str,
    value: &[u8],
) -> Option<()> {
    take_step(cluster, cached, name, CacheStep::Store { task_us: 0 }, value).map(drop)
}

fn take_step(
    cluster: &Cluster,
    cached: &Arc<CacheSettings>,
    name: &str,
    step: CacheStep,
    value: &[u8],
) -> Option<Vec<u8>> {
    let arguments = Arguments::from_encoded(Codec::Bincode, value).ok()?;
    let mut call = Call::with_arguments(entry::identity(), arguments);
    call.set_key_digest(cached.cache_key(name.as_bytes()));
    let options = BatchOptions { cache_step: Some(step), ..BatchOptions::default() };
    let patch = call.overrides_mut();
    patch.cache_settings = Some(Arc::clone(cached));
    patch.refresh = step != CacheStep::Find;
    patch.parallel_options = Some(ParallelOptions::new(CallOptions::UNSET, options, None).into());
    let execution = UntypedExecution::from_promise(&send(&call, Some(cluster)).ok()?);
    let (tag, _, value) = execution.wait_outcome(Some(Instant::now() + TIMEOUT))?.ok()?;
    (tag == DONE).then(|| value.bytes().to_vec())
}
