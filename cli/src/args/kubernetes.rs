//! Arguments of `allhands kubernetes`.

use std::path::PathBuf;
use std::time::Duration;

use allhands_common::net::validity::IDENTITY_VALID_DAYS;
use allhands_common::trust::is_valid_name;
use allhands_variables::ALLHANDS_WORKER_NAME;
use clap::{Args, Subcommand};

use super::{parse_coordinator_count, units, validity_days_parser};

/// The longest name of a Helm release. Pod names start with the names of the release and the pool,
/// and must be valid identity names.
const RELEASE_NAME_BYTES_MAX: usize = 20;

#[derive(Debug, Subcommand)]
pub(crate) enum KubernetesCommand {
    /// Create a cluster's directory on this machine, and its Secrets with `kubectl`; run it again
    /// to restore the Secrets
    Init(InitKubernetes),
    /// Replace the certificates of the coordinators, the client and the admin, and restart the
    /// coordinators one at a time
    Renew {
        /// The directory that `allhands kubernetes init` made
        dir: PathBuf,
        /// How many days the identities are valid
        #[arg(long, value_name = "N", default_value_t = IDENTITY_VALID_DAYS, value_parser = validity_days_parser())]
        days: u32,
    },
    /// Internal: prepare a coordinator's pod
    #[command(hide = true)]
    Prepare(PreparePodArgs),
    /// Internal: start a worker's pod for `allhands scale`
    #[command(hide = true)]
    Start(StartPodArgs),
}

#[derive(Debug, Args)]
pub(crate) struct InitKubernetes {
    /// The directory to create, for use as ALLHANDS_CLUSTER
    pub(crate) dir: PathBuf,
    /// The name that you give to `helm install` [default: allhands]
    #[arg(long, value_name = "NAME", value_parser = parse_release_name)]
    pub(crate) release: Option<String>,
    /// The namespace, which must exist [default: that of the context]
    #[arg(long, short, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
    /// The context in your kubeconfig [default: the current one]
    #[arg(long, value_name = "NAME")]
    pub(crate) context: Option<String>,
    /// How many coordinators: 1, 3 or 5 [default: 3]
    #[arg(long, value_name = "N", value_parser = parse_coordinator_count)]
    pub(crate) coordinators: Option<u32>,
    /// How many days the identities are valid
    #[arg(long, value_name = "N", default_value_t = IDENTITY_VALID_DAYS, value_parser = validity_days_parser())]
    pub(crate) days: u32,
}

#[derive(Debug, Args)]
pub(crate) struct PreparePodArgs {
    /// The coordinator's mounted Secret
    #[arg(long)]
    pub(crate) secret: PathBuf,
    /// The writable directory into which the Secret is copied
    #[arg(long)]
    pub(crate) identity: PathBuf,
    /// The coordinator's data directory
    #[arg(long)]
    pub(crate) dir: PathBuf,
    /// The name of the Secret that records each coordinator's first volume
    #[arg(long)]
    pub(crate) volumes: String,
}

#[derive(Debug, Args)]
pub(crate) struct StartPodArgs {
    /// The name of the pool's PodTemplate
    pub(crate) template: String,
    /// The worker's name
    #[arg(long, env = ALLHANDS_WORKER_NAME)]
    pub(crate) name: String,
    /// How long the worker may take to join, as given to `allhands scale`
    #[arg(long, value_parser = units::parse_nonzero_duration)]
    pub(crate) start_timeout: Duration,
}

fn parse_release_name(text: &str) -> Result<String, String> {
    let fits = text.len() <= RELEASE_NAME_BYTES_MAX
        && text.starts_with(char::is_alphabetic)
        && !text.ends_with('-');
    let wrong = || {
        format!(
            "expected up to {RELEASE_NAME_BYTES_MAX} lower-case letters, digits and inner hyphens, starting with a letter"
        )
    };
    (is_valid_name(text) && fits).then(|| text.to_owned()).ok_or_else(wrong)
}
