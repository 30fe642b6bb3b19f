//! Builds the loop, for an embedded cluster or for a coordinator.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_common::id::CoordinatorId;
use allhands_common::net::identity::Identity;
use allhands_common::net::join::Certifier;
use allhands_common::net::spawn::BoxFuture;
use allhands_common::wire::members::Members;
use allhands_scheduler::{Features, State};
use allhands_store::scratch::reserved_bytes;
use tokio::sync::{mpsc, oneshot, watch};

use crate::cache::{self, Cache};
use crate::handle::ServerHandle;
use crate::log::{CoreRequest, Leadership, ReplicatedLog};
use crate::peers::OtherCoordinators;
use crate::segments::{AppendError, CACHE_BYTES, OpenSegmentsError, SEGMENT_FILE_BYTES, Segments};
use crate::shell::catch_up::CatchUp;
use crate::shell::history::Recorder;
use crate::shell::programs::Programs;
use crate::shell::relay::Relay;
use crate::shell::trust::Credentials;
use crate::shell::{Channels, LINK_EVENTS_MAX, Log, Shell};

/// Why the core loop cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The segment files cannot be opened.
    #[error(transparent)]
    Segments(#[from] OpenSegmentsError),
    /// The directory of stored programs cannot be read.
    #[error("cannot open the folder of stored executables at {dir}")]
    Programs { dir: PathBuf, source: std::io::Error },
    /// A segment of an entry was not stored.
    #[error("the coordinator failed")]
    Store(#[from] AppendError),
}

/// Builds the core loop of an embedded cluster, which has one coordinator, no durable state, and
/// in-process channels. The returned future runs the loop, and ends by itself only on failure.
/// Segments that do not fit into memory go to the directory `scratch`, which the caller removes.
/// The `cache` outlives the cluster.
///
/// # Errors
/// When `scratch` cannot be written.
pub fn embedded(
    scratch: &Path,
    cache: cache::Config,
    recorder: Option<Box<dyn Recorder>>,
) -> Result<(ServerHandle, BoxFuture<'static, Result<(), StartError>>), StartError> {
    let unusable = |source| StartError::Programs { dir: scratch.to_owned(), source };
    // The blob store leaves this much of the disk free. Size the segment files to fit into that
    // reserve, even on a small disk.
    let room = reserved_bytes(scratch).map_err(unusable)?;
    let segments = Segments::temporary(scratch, CACHE_BYTES, SEGMENT_FILE_BYTES.min(room / 4))?;
    let programs = Programs::open(None, None).map_err(unusable)?;
    let (link_events, link_events_received) = mpsc::channel(LINK_EVENTS_MAX);
    let (_, log_requests) = mpsc::channel(1);
    let (_, leadership) = watch::channel(Leadership::NONE);
    let (_, members) = watch::channel(Members::default());
    let mut shell =
        Shell::new(CoordinatorId(1), segments, programs, Cache::new(cache), Log::Direct);
    shell.state = State::with_features(Features::EMBEDDED);
    shell.recording.recorder = recorder;
    shell.lead_alone(room / 4);
    let channels =
        Channels { link_events: link_events_received, log_requests, leadership, members };
    Ok((ServerHandle::new(link_events), Box::pin(async { Ok(shell.run(channels).await?) })))
}

/// The components and settings of a coordinator's loop.
#[derive(Debug)]
pub struct ClusteredConfig {
    pub id: CoordinatorId,
    /// The store of the segments that the replicated state refers to.
    pub segments: Segments,
    /// The directory of stored programs.
    pub programs_dir: PathBuf,
    /// The other coordinators.
    pub others: OtherCoordinators,
    /// The certificate and key that all of this coordinator's endpoints use.
    pub identity: Identity,
    /// Issues certificates to joining nodes, if this coordinator can.
    pub issuer: Option<Arc<dyn Certifier>>,
    /// The address on which the relay listens. Port 0 means any free port.
    pub data_listen: SocketAddr,
    /// Where others reach this machine.
    pub advertised_ip: watch::Receiver<IpAddr>,
    /// The settings of the result cache.
    pub cache: cache::Config,
    /// Writes the history of jobs.
    pub recorder: Box<dyn Recorder>,
}

/// Builds the core loop of a coordinator, and returns it as a future. Until the log arrives on
/// `log_ready`, the loop serves only `core`, over which the log restores the state.
///
/// # Errors
/// The directory of programs cannot be read.
pub fn clustered(
    parts: ClusteredConfig,
    core: mpsc::Receiver<CoreRequest>,
    log_ready: oneshot::Receiver<Arc<dyn ReplicatedLog>>,
) -> Result<(ServerHandle, BoxFuture<'static, ()>), StartError> {
    let ClusteredConfig { id, segments, programs_dir, others, identity, issuer, .. } = parts;
    let opened = Programs::open(Some(programs_dir.clone()), Some(others.clone()));
    let opened =
        opened.map_err(|source| StartError::Programs { dir: programs_dir.clone(), source })?;
    let mut shell = Shell::new(id, segments, opened, Cache::new(parts.cache), Log::Direct);
    shell.relay =
        Some(Relay::new(identity.clone(), parts.data_listen, parts.advertised_ip, programs_dir));
    shell.catch_up = Some(CatchUp::new(others));
    shell.recording.recorder = Some(parts.recorder);
    shell.credentials = Some(Credentials { identity, issuer });
    let (link_events, link_events_received) = mpsc::channel(LINK_EVENTS_MAX);
    Ok((
        ServerHandle::new(link_events),
        Box::pin(shell.run_in_cluster(core, link_events_received, log_ready)),
    ))
}
