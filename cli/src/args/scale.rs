//! Arguments of `allhands scale`.

use std::time::Duration;

use allhands_common::trust::is_valid_name;
use clap::Args;

use super::{QueryArgs, Resource, SpotProvider, units};

/// The longest name of a pool. Its workers' names are nine bytes longer, and must be valid identity
/// names.
const POOL_NAME_BYTES_MAX: usize = 50;

#[derive(Debug, Args)]
pub(crate) struct ScaleArgs {
    /// The maximum number of workers in this pool, counting those that are starting
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) max: u32,
    /// The name of this pool of workers, used as the prefix of their names. --max applies to each
    /// pool separately
    #[arg(long, value_name = "NAME", default_value = "scale", value_parser = parse_pool_name)]
    pub(crate) pool: String,
    /// A worker exits after this long without a task
    #[arg(long, value_name = "TIME", default_value = "5min", value_parser = units::parse_nonzero_duration)]
    pub(crate) idle_timeout: Duration,
    /// Each worker's time limit; it stops taking tasks shortly before [default: the limit of its
    /// Slurm job]
    #[arg(long, value_name = "TIME", value_parser = units::parse_nonzero_duration)]
    pub(crate) wall_time: Option<Duration>,
    /// How long to wait for a new worker to join, including its time in a batch queue [default: 1h;
    /// with --cloud 10min]
    #[arg(long, value_name = "TIME", value_parser = units::parse_nonzero_duration)]
    pub(crate) start_timeout: Option<Duration>,
    /// How many tasks each worker runs at once [default: its number of cores; to learn that number,
    /// the pool starts with a single worker]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) slots: Option<u32>,
    /// A resource that each worker offers to tasks besides cores, as in `gpu=1`; repeatable
    #[arg(long = "resource", value_name = "NAME=COUNT", value_parser = checked_resource)]
    pub(crate) resources: Vec<String>,
    /// The workers' CPU architecture. The pool then grows only for tasks that can run on this
    /// architecture, and those tasks wait for the pool
    #[arg(long, value_name = "ARCH", value_parser = ["x86_64", "aarch64"])]
    pub(crate) arch: Option<String>,
    /// Generate the worker's start script as cloud user-data: it installs the worker as a service,
    /// and powers the machine off when the worker exits
    #[arg(long)]
    pub(crate) cloud: bool,
    /// The URL of the release archive (built by `just dist`), for machines whose image lacks
    /// allhands
    #[arg(long, value_name = "URL", requires = "cloud")]
    pub(crate) archive: Option<String>,
    /// The cloud provider of spot machines; each machine polls it for notice that the machine will
    /// be terminated
    #[arg(long, value_enum, value_name = "CLOUD", requires = "cloud")]
    pub(crate) spot: Option<SpotProvider>,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
    /// The command that starts one worker, such as `sbatch`. It receives the worker's start script
    /// on standard input; {script} in its arguments is replaced with the script's path, and
    /// ALLHANDS_WORKER_NAME is set to the worker's name [default: on a cluster of `allhands up
    /// --cloud`, create a machine like its workers]
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<String>,
}

impl ScaleArgs {
    pub(crate) fn start_timeout(&self) -> Duration {
        let usual = Duration::from_mins(if self.cloud { 10 } else { 60 });
        self.start_timeout.unwrap_or(usual)
    }
}

fn parse_pool_name(text: &str) -> Result<String, String> {
    match is_valid_name(text) && text.len() <= POOL_NAME_BYTES_MAX {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "expected 1 to {POOL_NAME_BYTES_MAX} lower-case letters, digits and hyphens, not starting \
             with a hyphen"
        )),
    }
}

/// Validates a `--resource` value early, since every worker would reject an invalid one.
fn checked_resource(text: &str) -> Result<String, String> {
    text.parse::<Resource>().map(|_| text.to_owned()).map_err(|error| error.to_string())
}
