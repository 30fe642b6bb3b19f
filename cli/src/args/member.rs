//! Arguments of the commands that change or check the set of coordinators.

use std::path::PathBuf;

use allhands_common::id::CoordinatorId;
use clap::{Args, Subcommand};

use super::{QueryArgs, parse_coordinator_id, parse_member};

#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// Add a coordinator that is already running and waiting to be added
    Add {
        #[arg(value_name = "ID=HOST:PORT", value_parser = parse_member)]
        new: (CoordinatorId, String),
        #[command(flatten)]
        query: QueryArgs,
    },
    /// Remove a coordinator, which then exits; its number is never used again
    Remove {
        #[arg(value_name = "ID", value_parser = parse_coordinator_id)]
        old: CoordinatorId,
        #[command(flatten)]
        query: QueryArgs,
    },
    /// Replace a coordinator with a new one, for example after a machine or disk is lost
    Replace {
        #[arg(value_name = "ID", value_parser = parse_coordinator_id)]
        old: CoordinatorId,
        #[arg(value_name = "ID=HOST:PORT", value_parser = parse_member)]
        new: (CoordinatorId, String),
        #[command(flatten)]
        query: QueryArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    /// The worker's name or id, as `allhands status` shows them
    pub(crate) worker: String,
    /// Stop it at once; its running tasks start again on other workers, as after a crash
    #[arg(long)]
    pub(crate) now: bool,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct SafeToStopArgs {
    /// The nodes that will stop at the same time, such as all on one machine: `coordinator-2`, and
    /// workers as `allhands status` names them
    #[arg(value_name = "NAME", required = true)]
    pub(crate) names: Vec<String>,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// The --dir of a surviving coordinator, which must be stopped
    #[arg(long, value_name = "DIR")]
    pub(crate) from: PathBuf,
    /// That coordinator's identity directory
    #[arg(long, value_name = "DIR")]
    pub(crate) identity: PathBuf,
    /// The numbers of all coordinators except the survivor. Listing them confirms that they are
    /// removed from the cluster for good
    #[arg(long, value_name = "ID,…", value_delimiter = ',', value_parser = parse_coordinator_id)]
    pub(crate) without: Vec<CoordinatorId>,
}
