//! The definition of the command line. Parsing resolves no host names, and reads no file except the
//! one that `--config` names (see `config_file`).

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allhands_common::id::{CoordinatorId, JobId};
use allhands_common::net::host_port::{self};
use allhands_common::net::join::JoinToken;
use allhands_common::net::validity::{AUTHORITY_VALID_DAYS, IDENTITY_VALID_DAYS};
use allhands_server::Durability;
use allhands_variables::{ALLHANDS_CLUSTER, ALLHANDS_INHERIT_ENV};
use clap::builder::{OsStringValueParser, RangedU64ValueParser, TypedValueParser as _};
use clap::{Args, CommandFactory as _, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;

use crate::{exit, output};

mod config_file;
mod kubernetes;
mod launch;
mod member;
mod originals;
pub(crate) mod parallel;
mod parallel_job;
#[cfg(test)]
mod reference;
mod run;
mod scale;
mod target;
mod teams;
mod trust;
mod units;

use config_file::ConfigFile;
pub(crate) use kubernetes::{InitKubernetes, KubernetesCommand, PreparePodArgs, StartPodArgs};
pub(crate) use launch::{
    CloudArgs, ClusterDirArgs, Destination, DownArgs, HostCommand, Provider, UpArgs,
};
pub(crate) use member::{DrainArgs, MemberCommand, RecoverArgs, SafeToStopArgs};
pub(crate) use originals::OriginalsArgs;
pub(crate) use parallel_job::ParallelArgs;
pub(crate) use run::{CollectArgs, ConnectArgs, LogsArgs, RunArgs};
pub(crate) use scale::ScaleArgs;
pub(crate) use target::{BatchSelector, CancelTarget, TaskSelector};
pub(crate) use teams::{CloseNamespaceArgs, OpenNamespaceArgs};
pub(crate) use trust::{
    CreateToken, IdentityCommand, JoinArgs, JoinScriptArgs, RevokeIdentity, RevokeToken,
    SpotProvider, TokenCommand,
};
pub(crate) use units::Resource;

/// The default of `--patience`, in seconds.
const DEFAULT_TIMEOUT: &str = "6";

/// All hands on deck: run Python and Rust functions on every core of every machine.
#[derive(Debug, Parser)]
#[command(name = "allhands", version, after_help = exit::CODES_HELP, max_term_width = 100)]
pub(crate) struct Arguments {
    /// What to log to standard error, as in `info` or `allhands_worker=debug,warn`
    #[arg(long, global = true, env = "RUST_LOG", value_name = "FILTER")]
    pub(crate) log: Option<String>,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create the certificate authority and the identities (certificates and keys) of a new cluster
    Init(InitArgs),
    /// Run a coordinator, which schedules the cluster's tasks, until SIGTERM or Ctrl-C
    Coordinator(CoordinatorArgs),
    /// Run this machine's worker; on SIGTERM or Ctrl-C it finishes its running tasks and exits
    Worker(WorkerArgs),
    /// Run a whole cluster on this machine, as separate processes, until SIGTERM or Ctrl-C
    Dev(DevArgs),
    /// Start a cluster on machines that `ssh` reaches, in a Slurm allocation, or on new machines in
    /// a cloud; run it again to add hosts or replace failed ones
    Up(UpArgs),
    /// Stop the cluster that `allhands up` started, and delete its results, its files and the
    /// machines that were created for it
    Down(DownArgs),
    /// Autoscale: start workers with a command such as `sbatch` while tasks are queued; idle
    /// workers exit
    Scale(ScaleArgs),
    /// Create and renew the identities of a cluster that the Helm chart runs
    #[command(subcommand)]
    Kubernetes(KubernetesCommand),
    /// Internal: manage this host's daemons for `allhands up`
    #[command(subcommand, hide = true)]
    Host(HostCommand),
    /// Internal: create one machine for `allhands scale`
    #[command(hide = true)]
    CreateWorker { dir: PathBuf },
    /// Internal: forward the UDP traffic of a program that connects through a gateway
    #[command(hide = true)]
    Tunnel,
    /// Run a whole program on the cluster, so that this machine may be turned off
    ///
    /// The command shows the program's output, fetches its files, and exits with its status. Ctrl-C
    /// and a lost connection only detach from it.
    Run(RunArgs),
    /// Print the output of a program that `allhands run` has started
    Logs(LogsArgs),
    /// Wait for a program that `allhands run` has started, fetch its files, and exit with its
    /// status
    Collect(CollectArgs),
    /// Remove finished detached jobs with their results, files and output, collected or not
    Discard(DiscardArgs),
    /// Run a shell command for each value, as GNU parallel does, on the cluster or on this machine
    ///
    /// The values follow `:::`, or are the lines of standard input or of the files after `::::`. In
    /// the command, {} stands for the value, {.} for it without its extension, {/} for its file
    /// name, {//} for its folder, {/.} for its bare name, {1} for the value of the first source,
    /// and {#} for the command's number. The exit status is the number of failed commands, up to
    /// 101, or 255 after any other error.
    Parallel(ParallelArgs),
    /// Internal: run the commands of `allhands parallel` on this machine
    #[command(hide = true)]
    ParallelExecutor,
    /// Show coordinators, workers and totals
    Status(StatusArgs),
    /// List running and finished jobs
    #[command(mut_arg("cluster", make_optional))]
    Jobs(QueryArgs),
    /// Show a job (one run of a program) and its batches (tasks submitted together)
    #[command(mut_arg("cluster", make_optional))]
    Job(JobArgs),
    /// Print the stack traces of a job's running tasks
    #[command(mut_arg("cluster", make_optional))]
    Stack(StackArgs),
    /// Explain why a task is not running, or how it ended
    #[command(mut_arg("cluster", make_optional))]
    Explain(ExplainArgs),
    /// Print a login link for the dashboard, and forward it to this machine if necessary
    #[command(mut_arg("cluster", make_optional))]
    Dashboard(QueryArgs),
    /// List the blobs (shared arrays and large values) that workers and programs hold
    Blobs(QueryArgs),
    /// List, remove, export, import or share cached results
    #[command(subcommand)]
    Cache(CacheCommand),
    /// List the files that tasks have changed on this machine, and put the originals back
    Originals(OriginalsArgs),
    /// Cancel a job, a batch, a group of tasks or a single task
    Cancel(CancelArgs),
    /// Create, list and revoke join tokens, which give machines and programs their identities
    #[command(subcommand)]
    Token(TokenCommand),
    /// List or revoke identities, the certificates with which machines and users connect
    #[command(subcommand)]
    Identity(IdentityCommand),
    /// Add, remove or replace a coordinator while the cluster runs
    #[command(subcommand)]
    Member(MemberCommand),
    /// Take a worker out of the cluster: it gets no new tasks, finishes its running ones and exits
    Drain(DrainArgs),
    /// Check whether coordinators and workers can be stopped now without stopping the cluster
    SafeToStop(SafeToStopArgs),
    /// Rebuild the cluster from one coordinator's data, after a majority is lost for good
    Recover(RecoverArgs),
    /// Use a token to get an identity for programs on this machine
    Join(JoinArgs),
    /// Print a cloud user-data script that makes new machines join as workers at first boot
    JoinScript(JoinScriptArgs),
    /// Print a shell completion script
    #[command(hide = true)]
    Completions { shell: Shell },
}

#[derive(Debug, Subcommand)]
pub(crate) enum CacheCommand {
    /// List each version of each cached function, with its size and the time it has saved
    Ls(CacheArgs),
    /// Show the cache's totals by owner and namespace
    Stat(CacheArgs),
    /// Remove your cached results, or only the least recently used ones until a limit is met
    ///
    /// If --namespace names one that is open to you, the results of its other members are removed
    /// too, unless --owner is given.
    ///
    /// The cache's database file does not shrink; its space is reused. To free the space, delete
    /// the cache's subdirectory `results` while no program or coordinator uses it.
    Clear(ClearCacheArgs),
    /// Save cached results and named runs in a file, with their arrays and output files
    ///
    /// Results that cannot be read are listed, and the exit code is 1. The file has all the others.
    Export(ExportCacheArgs),
    /// Add the results in an exported file to a cache, so that their calls do not run again
    ///
    /// An admin's import keeps the results' owners. Anybody else imports the results of one owner,
    /// as their own. Results that the cache cannot keep are listed, and the exit code is 1.
    Import(ImportCacheArgs),
    /// Let identities use each other's results in a namespace (for admins)
    ///
    /// This includes the results that they have there already. Members must trust each other: any
    /// of them can replace or remove these results, and so run code in the others' Python programs.
    Open(OpenNamespaceArgs),
    /// End the sharing of a namespace, for some members or for all (for admins)
    ///
    /// No result is removed. Each identity keeps those that it has computed.
    Close(CloseNamespaceArgs),
    /// List the open namespaces with their members: your own, or all if you are an admin
    Teams(QueryArgs),
}

#[derive(Debug, Args)]
pub(crate) struct DiscardArgs {
    /// The jobs' ids, as `allhands jobs` prints them
    #[arg(value_name = "JOB", required = true)]
    pub(crate) jobs: Vec<JobId>,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

/// Selects the cache to query: a cluster's cache, or the local cache of programs that run without a
/// cluster.
#[derive(Debug, Args)]
#[command(mut_arg("cluster", make_optional))]
pub(crate) struct CacheArgs {
    /// The directory in which programs cache results when they run without a cluster [default, if
    /// no cluster is named: ALLHANDS_CACHE, else `allhands` in the user's cache directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Only results of this user, as `allhands cache ls` names them [default: your own and
    /// those that are shared with you, or everybody's if you are an admin]
    #[arg(long, value_name = "NAME")]
    pub(crate) owner: Option<String>,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Debug, Args)]
#[command(mut_arg("owner", |it| it.help("Only results of this user, as `allhands cache ls` names them [default: your own, or everybody's if you are an admin]")))]
pub(crate) struct ExportCacheArgs {
    /// The file to write
    pub(crate) file: PathBuf,
    /// Only results in this cache namespace. That of a named run is `run:NAME`
    #[arg(long, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
    /// Replace the file if it exists
    #[arg(long)]
    pub(crate) overwrite: bool,
    #[command(flatten)]
    pub(crate) of: CacheArgs,
}

#[derive(Debug, Args)]
#[command(mut_arg("owner", |it| it.help("Only results that have this owner in the file")))]
pub(crate) struct ImportCacheArgs {
    /// A file that `allhands cache export` has written
    pub(crate) file: PathBuf,
    /// Only results in this cache namespace. That of a named run is `run:NAME`
    #[arg(long, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
    /// Give the results to this user; only an admin may name another
    #[arg(long, value_name = "NAME")]
    pub(crate) new_owner: Option<String>,
    #[command(flatten)]
    pub(crate) into: CacheArgs,
}

#[derive(Debug, Args)]
#[command(mut_arg("owner", |it| it.help("Only results of this user, as `allhands cache ls` names them [default: your own]")))]
pub(crate) struct ClearCacheArgs {
    /// The results of all users, which only an admin may remove
    #[arg(long, conflicts_with = "owner")]
    pub(crate) all_owners: bool,
    /// Only results of this function, in all versions, as `allhands cache ls` names it
    #[arg(long, value_name = "NAME")]
    pub(crate) function: Option<String>,
    /// Remove only results in this cache namespace. Required if --function names a function that is
    /// cached in a namespace
    #[arg(long, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
    /// Keep this many results
    #[arg(long, value_name = "N")]
    pub(crate) keep: Option<u64>,
    /// Keep this many bytes, as in `2GiB`
    #[arg(long, value_name = "BYTES", value_parser = units::parse_nonzero_bytes)]
    pub(crate) keep_bytes: Option<u64>,
    /// Remove only results that are older than this, as in `12h`
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub(crate) older_than: Option<Duration>,
    #[command(flatten)]
    pub(crate) of: CacheArgs,
}

impl Command {
    /// Whether the command is a daemon. Daemons log more by default.
    pub(crate) const fn is_daemon(&self) -> bool {
        matches!(self, Self::Coordinator(_) | Self::Worker(_))
    }
}

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// The directory to create; it must be new or empty, unless --add is given
    pub(crate) dir: PathBuf,
    /// How many coordinators: 1, 3 or 5
    #[arg(long, value_name = "N", default_value = "3", value_parser = parse_coordinator_count)]
    pub(crate) coordinators: u32,
    /// The addresses of coordinators 1, 2, …; written to DIR/cluster for programs and commands
    #[arg(
        long,
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        value_parser = parse_address,
        conflicts_with = "coordinators"
    )]
    pub(crate) at: Vec<String>,
    /// How many worker identities to create: worker-1, worker-2, …
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) workers: u32,
    /// Add an identity to the existing cluster in DIR, as in `worker:rack-7`; repeatable. `issuer`
    /// adds the signing key that coordinators need to accept join tokens
    #[arg(long, value_name = "ROLE:NAME|issuer", conflicts_with_all = ["coordinators", "at", "workers"])]
    pub(crate) add: Vec<String>,
    /// How many days the identities are valid
    #[arg(long, value_name = "N", default_value_t = IDENTITY_VALID_DAYS, value_parser = validity_days_parser())]
    pub(crate) days: u32,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CoordinatorArgs {
    /// This coordinator's number; its identity must be `coordinator-ID`
    #[arg(long, value_name = "ID", value_parser = parse_coordinator_id)]
    pub(crate) id: CoordinatorId,
    /// The identity directory, created by `allhands init`
    #[arg(long, value_name = "DIR")]
    pub(crate) identity: PathBuf,
    /// The UDP address to listen on
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub(crate) listen: SocketAddr,
    /// The data directory, for the Raft log, task data and programs
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// All coordinators, including this one. If none has run before, they form a new cluster. To
    /// add this coordinator to an existing cluster, also run `allhands member add`
    #[arg(
        long, value_name = "ID=HOST:PORT,…", value_delimiter = ',', required = true,
        value_parser = parse_member
    )]
    pub(crate) members: Vec<(CoordinatorId, String)>,
    /// The UDP address at which this coordinator relays data between programs and workers that
    /// cannot reach each other [default: the next port after --listen]
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub(crate) data_listen: Option<SocketAddr>,
    /// Confirm that this coordinator's data is lost for good, so that it starts with an empty --dir
    /// and copies the other coordinators' data
    #[arg(long)]
    pub(crate) data_lost: bool,
    /// Disk space for cached results, as in `40GiB`; the least recently used are evicted
    #[arg(long, value_name = "BYTES", default_value = "10GiB", value_parser = units::parse_nonzero_bytes)]
    pub(crate) cache_bytes: u64,
    /// The maximum cache space for one namespace [default: all of it]
    #[arg(long, value_name = "BYTES", value_parser = units::parse_nonzero_bytes)]
    pub(crate) cache_namespace_bytes: Option<u64>,
    /// How coordinators save the cluster's state: `disk` syncs each change to disk; `process`
    /// leaves it in the page cache, which survives a process crash but not a power cut
    #[arg(long, value_enum, default_value_t = DurabilityName::Disk)]
    pub(crate) durability: DurabilityName,
    /// How long finished jobs are kept; `0` keeps none
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = units::parse_duration)]
    pub(crate) history: Duration,
    /// Disk space for finished jobs; the oldest are removed first
    #[arg(long, value_name = "BYTES", default_value = "1GiB", value_parser = units::parse_nonzero_bytes)]
    pub(crate) history_bytes: u64,
    /// The maximum number of connected programs; further ones are refused, and retry
    #[arg(long, value_name = "COUNT", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) programs_max: u32,
    /// Serve the dashboard, /healthz and /metrics (Prometheus) here; a port alone means loopback.
    /// The dashboard needs a login, and on any other address also TLS
    #[arg(long, value_name = "[ADDRESS:]PORT", value_parser = parse_http_address)]
    pub(crate) http: Option<SocketAddr>,
    /// Let /metrics name users, functions and cache namespaces to anybody. Otherwise their series
    /// are merged, unless an admin has logged in
    #[arg(long)]
    pub(crate) metrics_names: bool,
    /// The configuration files that earlier packages and playbooks have installed set this.
    #[arg(long = "http-login", hide = true)]
    _http_login: bool,
    /// The TLS certificate for browsers, as PEM [default: the coordinator's own, which browsers
    /// warn about]
    #[arg(long, value_name = "FILE", requires_all = ["http", "http_key"])]
    pub(crate) http_cert: Option<PathBuf>,
    /// The private key for --http-cert
    #[arg(long, value_name = "FILE", requires = "http_cert")]
    pub(crate) http_key: Option<PathBuf>,
    #[command(flatten)]
    _file: ConfigFile,
    #[command(flatten)]
    pub(crate) tether: Tether,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct WorkerArgs {
    /// All coordinators of the cluster, or a command that prints them, as in `exec:cloud-tool list`
    #[arg(
        long, visible_alias = "join", value_name = "HOST:PORT,…", required = true,
        value_parser = parse_addresses
    )]
    pub(crate) coordinators: Vec<String>,
    /// The identity directory, created by `allhands init` [default: `identity` in --dir]
    #[arg(long, value_name = "DIR")]
    pub(crate) identity: Option<PathBuf>,
    /// A token from `allhands token create`, used to get the identity if there is none yet
    #[arg(long, value_name = "TOKEN")]
    pub(crate) token: Option<JoinToken>,
    /// The data directory, for programs and stored data (shared arrays and large values)
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// The UDP address on which this worker exchanges arrays and large values with other workers
    /// and programs [default: the address from which it reaches the coordinators, any port]
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub(crate) data_listen: Option<SocketAddr>,
    /// The address at which others reach --data-listen, if it differs, for example behind NAT;
    /// repeatable
    #[arg(long = "data-address", value_name = "HOST:PORT", value_parser = parse_address)]
    pub(crate) data_addresses: Vec<String>,
    /// Disk space in which this worker stores arrays and large values, as in `40GiB` [default: half
    /// of the disk space available to it]
    #[arg(long, value_name = "BYTES", value_parser = units::parse_nonzero_bytes)]
    pub(crate) store_bytes: Option<u64>,
    /// Exchange data only over the network, even with programs and workers on this machine, instead
    /// of sharing files
    #[arg(long)]
    pub(crate) apart: bool,
    /// Use no mount namespace, although the kernel allows one. A program's files then have other
    /// paths in its tasks
    #[arg(long)]
    pub(crate) relocate: bool,
    /// Copy all files that a program names before its first task, instead of mounting them and
    /// fetching those that tasks read
    #[arg(long)]
    pub(crate) copy_files: bool,
    /// How many tasks run at once [default: the cores that the worker may use]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) slots: Option<u32>,
    /// The worker's name [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// A resource that this worker offers to tasks besides cores, as in `gpu=1` or `memory=8GiB`;
    /// repeatable
    #[arg(long = "resource", value_name = "NAME=COUNT")]
    pub(crate) resources: Vec<Resource>,
    /// The user that tasks run as, if the worker runs as root; that user must be able to reach
    /// --dir
    #[arg(long, value_name = "NAME|UID:GID")]
    pub(crate) user: Option<User>,
    /// Instead of --user: isolate clients by running each client's tasks as a different Unix user
    /// and group, whose id comes from this range of unused ids
    #[arg(long, value_name = "FIRST-LAST", value_parser = parse_user_ids, conflicts_with = "user")]
    pub(crate) user_ids: Option<RangeInclusive<u32>>,
    /// Serve all identities as one Unix user, although their tasks can then read each other's
    /// files. Without this or --user-ids, the worker serves only the first identity that it gets a
    /// task of
    #[arg(long, conflicts_with = "user_ids")]
    pub(crate) mix_identities: bool,
    /// A variable for all tasks. Without a value, they get the worker's own; repeatable
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub(crate) env: Vec<String>,
    /// Give tasks all variables of the worker, such as those of its container, except `ALLHANDS_*`
    #[arg(long, env = ALLHANDS_INHERIT_ENV)]
    pub(crate) inherit_env: bool,
    /// How long a stopping worker keeps trying to deliver its results while no coordinator is
    /// reachable
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = units::parse_duration)]
    pub(crate) leave_after: Duration,
    /// Exit after this long without a task, once the worker's arrays and results have copies
    /// elsewhere [default: never]
    #[arg(long, value_name = "TIME", value_parser = units::parse_nonzero_duration)]
    pub(crate) idle_timeout: Option<Duration>,
    /// How long the worker may run. It stops taking tasks when 10 % of this time or ten minutes
    /// remain, whichever is less [default: its Slurm job's time limit, if --idle-timeout is given]
    #[arg(long, value_name = "TIME", value_parser = units::parse_nonzero_duration)]
    pub(crate) wall_time: Option<Duration>,
    /// Serve /healthz here, which succeeds once the worker has joined its cluster; a port alone
    /// means loopback
    #[arg(long, value_name = "[ADDRESS:]PORT", value_parser = parse_http_address)]
    pub(crate) http: Option<SocketAddr>,
    #[command(flatten)]
    _file: ConfigFile,
    #[command(flatten)]
    pub(crate) tether: Tether,
}

/// The flag of a process that must not outlive its parent: a child of `allhands dev`, or of a test.
#[derive(Debug, Clone, Args)]
pub(crate) struct Tether {
    /// Exit when the given process exits, or when standard input closes
    #[arg(long = "tether", value_name = "PID", hide = true)]
    pub(crate) parent: Option<u32>,
    /// Also write the error that ends a daemon to this file
    #[arg(long, value_name = "FILE", hide = true)]
    pub(crate) error_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// The directory for identities, data and logs; reuse a directory to restart its cluster
    #[arg(long, value_name = "DIR", default_value = "allhands-dev")]
    pub(crate) dir: PathBuf,
    /// How many coordinators: 1, 3 or 5 [default: 3, or as many as DIR has]
    #[arg(long, value_name = "N", value_parser = parse_coordinator_count)]
    pub(crate) coordinators: Option<u32>,
    /// How many workers [default: 2, or as many as last time]
    #[arg(long, value_name = "N")]
    pub(crate) workers: Option<u32>,
    /// How many tasks each worker runs at once [default: its share of the cores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) slots: Option<u32>,
    /// Workers share no files, as if each had its own machine
    #[arg(long)]
    pub(crate) apart: bool,
    /// Workers use no mount namespace, as on machines that allow none
    #[arg(long)]
    pub(crate) relocate: bool,
    /// Workers copy the files of programs, as on machines that allow no FUSE
    #[arg(long)]
    pub(crate) copy_files: bool,
    /// Workers serve all identities as one Unix user, and not only the first that each gets a task
    /// of
    #[arg(long)]
    pub(crate) mix_identities: bool,
    /// How coordinators save the cluster's state: `disk` syncs each change to disk; `process`
    /// leaves it in the page cache, which survives a process crash but not a power cut
    #[arg(long, value_enum, default_value_t = DurabilityName::Disk)]
    pub(crate) durability: DurabilityName,
    /// Print the address of each coordinator's /metrics (Prometheus), and fail if a coordinator
    /// cannot listen there. A coordinator uses the same port number for HTTP as for UDP
    #[arg(long)]
    pub(crate) http: bool,
    #[command(flatten)]
    pub(crate) tether: Tether,
}

/// The flags of every command that queries a cluster.
#[derive(Debug, Args)]
pub(crate) struct QueryArgs {
    /// The cluster: its coordinators' addresses, or `exec:COMMAND` for a command that prints them,
    /// or the directory that `allhands up`, `dev`, `init` or `join` made
    #[arg(
        long, env = ALLHANDS_CLUSTER, value_name = "HOST:PORT,…|DIR",
        value_parser = OsStringValueParser::new().try_map(parse_cluster), required = true
    )]
    pub(crate) cluster: Option<OsString>,
    /// The directory with the certificate and key to connect with; an admin can access all jobs, a
    /// client only its own jobs. By default, admin identities are tried first: CLUSTER_DIR/admin,
    /// $ALLHANDS_IDENTITY, $ALLHANDS_IDENTITY/../admin. Without one, $ALLHANDS_IDENTITY is used if
    /// set, else CLUSTER_DIR/client
    #[arg(long, value_name = "DIR")]
    pub(crate) identity: Option<PathBuf>,
    /// How long to keep trying to reach the cluster, in seconds; electing a leader takes up to 2
    /// seconds
    #[arg(long, value_name = "SECONDS", default_value = DEFAULT_TIMEOUT, value_parser = parse_seconds)]
    pub(crate) patience: Duration,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// Makes `--cluster` optional, for commands that can also query embedded clusters.
fn make_optional(cluster: clap::Arg) -> clap::Arg {
    cluster.required(false)
}

impl QueryArgs {
    /// Returns the flags as if the user had passed only `--cluster DIR`.
    pub(crate) fn for_directory(directory: &Path) -> Self {
        let timeout = parse_seconds(DEFAULT_TIMEOUT).unwrap_or_default();
        Self { cluster: Some(directory.into()), identity: None, patience: timeout, json: false }
    }
}

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Fail unless a worker accepts tasks, busy or not; waits for one as long as --patience says
    #[arg(long)]
    pub(crate) check: bool,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct JobArgs {
    /// The job's number, as `allhands jobs` lists it
    pub(crate) job: JobId,
    /// Draw a timeline of the job's tasks, also for a finished job; with --json, print the whole
    /// record
    #[arg(long)]
    pub(crate) timeline: bool,
    /// Print the job's tasks and their dependencies for Graphviz:
    /// `allhands job 3 --graph | dot -Tsvg`
    #[arg(long, conflicts_with = "timeline")]
    pub(crate) graph: bool,
    /// Print the latest log lines of the job's tasks, also for a finished job. Times count from the
    /// first line
    #[arg(long, conflicts_with_all = ["timeline", "graph"])]
    pub(crate) logs: bool,
    /// Print all recorded errors of the job's tasks, grouped by cause, also for a finished job
    #[arg(long, conflicts_with_all = ["timeline", "graph", "logs"])]
    pub(crate) errors: bool,
    /// Print the job's slowest calls with their arguments, also for a finished job
    #[arg(long, conflicts_with_all = ["timeline", "graph", "logs", "errors", "trace"])]
    pub(crate) slowest: bool,
    /// Write a trace of the job's tasks, retries included, to a file for Perfetto (ui.perfetto.dev)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["timeline", "graph", "logs", "errors"])]
    pub(crate) trace: Option<PathBuf>,
    /// Show the last N rows of the timeline
    #[arg(long, value_name = "N", default_value = "200", requires = "timeline")]
    pub(crate) rows: usize,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct StackArgs {
    /// The job's number, from `allhands jobs`
    pub(crate) job: JobId,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// The task, as BATCH:INDEX from the output of `allhands job`. Given BATCH:START..END, only the
    /// first task is explained
    pub(crate) task: TaskSelector,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct CancelArgs {
    /// What to cancel: a job, a batch, one task, or a range of tasks. `allhands job ID --timeline`
    /// shows their ids
    #[arg(value_name = "JOB|BATCH|BATCH:INDEX|BATCH:START..END")]
    pub(crate) target: CancelTarget,
    /// Cancel only the job's tasks in this group, which `allhands job` shows
    #[arg(long, value_name = "NAME")]
    pub(crate) group: Option<String>,
    /// How long the program of `allhands run` has between SIGTERM and SIGKILL [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration, conflicts_with = "group")]
    pub(crate) grace: Option<Duration>,
    /// Kill that program at once. Its files are still saved, unless you give this for the second
    /// time
    #[arg(long, conflicts_with_all = ["group", "grace"])]
    pub(crate) kill: bool,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

fn parse_user_ids(text: &str) -> Result<RangeInclusive<u32>, &'static str> {
    let range = text.split_once('-').and_then(|(a, b)| Some(a.parse().ok()?..=b.parse().ok()?));
    let is_valid = |ids: &RangeInclusive<u32>| {
        !(ids.is_empty() || ids.contains(&0) || ids.contains(&u32::MAX))
    };
    range
        .filter(is_valid)
        .ok_or("expected a range of user ids above 0, lowest first, as in 70000-79999")
}

/// The user that tasks run as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum User {
    /// A user id and a group id.
    Ids(u32, u32),
    /// A user name. The group is that user's primary group.
    Name(String),
}

impl std::str::FromStr for User {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let hint = "expected a user name or a numeric UID:GID, as in 65534:65534";
        let number = |text: &str| text.parse().map_err(|_| hint);
        match text.split_once(':') {
            Some((id, group)) => Ok(Self::Ids(number(id)?, number(group)?)),
            // A bare user id is rejected, because it does not say which group to use.
            None if text.parse::<u32>().is_ok() || text.is_empty() => Err(hint),
            None => Ok(Self::Name(text.to_owned())),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum DurabilityName {
    Disk,
    Process,
}

impl DurabilityName {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Process => "process",
        }
    }
}

impl From<DurabilityName> for Durability {
    fn from(name: DurabilityName) -> Self {
        match name {
            DurabilityName::Disk => Self::Disk,
            DurabilityName::Process => Self::Process,
        }
    }
}

fn parse_coordinator_count(text: &str) -> Result<u32, &'static str> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("a cluster has 1, 3 or 5 coordinators"),
    }
}

fn parse_member(text: &str) -> Result<(CoordinatorId, String), String> {
    let hint = || "expected ID=HOST:PORT, as in 1=10.0.0.1:7100".to_owned();
    let (id, at) = text.split_once('=').ok_or_else(hint)?;
    Ok((parse_coordinator_id(id).map_err(|why| format!("invalid ID: {why}"))?, parse_address(at)?))
}

fn parse_http_address(text: &str) -> Result<SocketAddr, &'static str> {
    let port = text.parse().map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    port.or_else(|_| text.parse())
        .map_err(|_| "expected PORT or IP:PORT (not a host name), as in 9100 or 10.0.0.1:9100")
}

fn parse_address(text: &str) -> Result<String, String> {
    let text = text.trim();
    host_port::split_host_port(text).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

/// Checks that `text` is a list of addresses or an `exec:` command that prints such a list, and
/// returns `text` unchanged.
fn parse_addresses(text: &str) -> Result<String, String> {
    host_port::check_list(text).map(|()| text.to_owned()).map_err(|error| error.to_string())
}

/// Returns the parser for how many days an identity is valid. An identity must not outlive its
/// certificate authority.
fn validity_days_parser() -> RangedU64ValueParser<u32> {
    RangedU64ValueParser::new().range(1..=u64::from(AUTHORITY_VALID_DAYS))
}

/// Rejects an empty value, such as an empty environment variable.
fn parse_cluster(text: OsString) -> Result<OsString, &'static str> {
    let hint = "no cluster is given: set --cluster or ALLHANDS_CLUSTER to HOST:PORT,…, \
                 exec:COMMAND, or the directory that `allhands up`, `dev`, `init` or `join` made";
    if text.to_string_lossy().trim().is_empty() { Err(hint) } else { Ok(text) }
}

/// Parses a coordinator's number. The range is limited because the number is packed into the low
/// half of the integer by which successive leaders are ordered.
fn parse_coordinator_id(text: &str) -> Result<CoordinatorId, &'static str> {
    let id: u16 = text.parse().map_err(|_| "expected a number from 1 to 65535")?;
    if id == 0 { Err("coordinators are numbered from 1") } else { Ok(CoordinatorId(id.into())) }
}

fn parse_seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let hint = "expected a number of seconds, such as 6 or 0.5, or a time as in 1min";
    seconds.or_else(|| units::parse_duration(text).ok()).ok_or(hint)
}

/// Prints the completion script for `shell`.
pub(crate) fn print_completions(shell: Shell) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "allhands", &mut script);
    output::print_raw(&script)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn command_line_definition_passes_the_checks_of_clap() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn user_flag_accepts_a_name_or_a_uid_gid_pair() {
        assert_eq!("tasks".parse(), Ok(User::Name("tasks".into())));
        assert_eq!("1:2".parse(), Ok(User::Ids(1, 2)));
        for hint in ["", "1", "1:", "tasks:1", "1:tasks"] {
            assert!(hint.parse::<User>().is_err(), "{hint}");
        }
    }

    #[test]
    fn port_without_a_host_parses_as_a_loopback_address() {
        assert_eq!(parse_http_address("9100"), Ok(SocketAddr::from((Ipv4Addr::LOCALHOST, 9100))));
        assert_eq!(
            parse_http_address("0.0.0.0:9100"),
            Ok(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 9100)))
        );
        assert!(parse_http_address("host").is_err() && parse_http_address("99999").is_err());
    }

    #[test]
    fn coordinator_list_entry_needs_an_id_and_an_address() {
        assert_eq!(parse_member("2=host:7100"), Ok((CoordinatorId(2), "host:7100".into())));
        for hint in ["host:7100", "a=host:7100", "0=host:7100", "1=host", "1=host:99999"] {
            assert!(parse_member(hint).is_err(), "{hint}");
        }
    }
}
