//! `allhands scale`: starts more workers while tasks are waiting, by running the user's command
//! once per worker. Idle workers exit by themselves.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::stderr;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use allhands_common::id::TokenId;
use allhands_common::net::join::JoinToken;
use allhands_common::net::random;
use allhands_common::resources::Resources;
use allhands_common::role::Role;
use allhands_common::trust::{Token, TrustChange};
use allhands_common::wire::admin::{AdminRequest, AdminResponse, Demand, InspectRequest};
use allhands_os::shell::quote_lossy;
use allhands_store::scratch::Directory;
use allhands_variables::ALLHANDS_WORKER_NAME;
use anyhow::{Context, anyhow};
use humantime::format_duration;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use crate::args::{Resource, ScaleArgs};
use crate::invocation::Invocation;
use crate::launch::cloud::boot::BootScripts;
use crate::launch::cloud::fleet::Fleet;
use crate::operator::{AdminClient, AdminError};
use crate::output::notice;
use crate::query::{add_token, apply_trust_change, expiry_after, unix_now, with_admin_client};
use crate::{directory, join, shutdown};

mod census;
mod error_tail;
mod machines;

use census::{PoolCensus, SUFFIX_DIGITS};
use error_tail::ErrorTail;
pub(crate) use machines::create_worker;

/// In the user's start command, this text is replaced with the path of the worker's start script.
const SCRIPT_PLACEHOLDER: &str = "{script}";

/// The interval between two polls of the cluster. Tasks count as demand only if they are waiting at
/// two consecutive polls.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The first and the longest backoff after failed starts.
const BACKOFF_BOUNDS: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(600));

/// The cluster is considered gone after this time without a leader.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(600);

/// How many days the workers' certificates are valid. The cluster keeps a record of each
/// certificate until it expires. Running workers renew their certificates.
const IDENTITY_DAYS: u32 = 2;

pub(crate) fn run(mut command: ScaleArgs, invocation: &Invocation) -> anyhow::Result<()> {
    let fleet = command
        .command
        .is_empty()
        .then(|| machines::complete_arguments(&mut command, invocation))
        .transpose()?;
    let command = &command;
    let scripts_dir =
        Directory::temporary().context("cannot make a directory for the workers' start scripts")?;
    with_admin_client(&command.query, async |operator| {
        let shutdown = shutdown::shutdown_signal()?;
        let pool = Pool {
            command,
            operator,
            fleet,
            scripts_dir,
            start_commands: BTreeMap::new(),
            worker_capacity: (u32::MAX, u64::MAX),
            last_demand: Demand::default(),
            paused_until: Instant::now(),
            backoff: BACKOFF_BOUNDS.0,
            last_failure: None,
        };
        tokio::select! {
            () = shutdown => Ok(()),
            failed = pool.serve() => failed,
        }
    })
}

struct Pool<'a> {
    command: &'a ScaleArgs,
    operator: &'a AdminClient,
    /// Set if the pool creates machines itself, instead of running a command of the user.
    fleet: Option<(Fleet, BootScripts)>,
    scripts_dir: Directory,
    /// The start commands that are still running, by worker name.
    start_commands: BTreeMap<String, StartCommand>,
    /// The slots and the memory of one worker. Both count as unlimited until a worker has joined,
    /// so the pool first starts a single worker.
    worker_capacity: (u32, u64),
    /// The demand at the last poll.
    last_demand: Demand,
    paused_until: Instant,
    /// How long to pause after the next failed start.
    backoff: Duration,
    /// Why a start has failed, unless one has succeeded since. The leader tells the waiting users.
    last_failure: Option<String>,
}

struct StartCommand {
    process: Child,
    /// The worker's join token, until the worker has joined.
    token: Option<TokenId>,
    errors: ErrorTail,
}

impl Pool<'_> {
    async fn serve(mut self) -> anyhow::Result<()> {
        let ScaleArgs { pool, max, .. } = self.command;
        let workers = if self.command.max == 1 { "worker" } else { "workers" };
        notice(format_args!(
            "pool {pool} has {} of at most {max} {workers}",
            self.take_census().await?.size()
        ));
        let mut leaderless_since = None;
        loop {
            sleep(POLL_INTERVAL).await;
            match self.poll().await {
                Ok(ControlFlow::Continue(())) => leaderless_since = None,
                Ok(ControlFlow::Break(())) => {
                    notice(format_args!(
                        "pool {pool} is stopping because its cluster is shutting down"
                    ));
                    return Ok(());
                }
                Err(error)
                    if !matches!(error.downcast_ref(), Some(AdminError::NoLeader { .. })) =>
                {
                    return Err(error);
                }
                Err(error) => {
                    let since = leaderless_since.get_or_insert_with(|| {
                        notice(format_args!("{error:#}"));
                        Instant::now()
                    });
                    if since.elapsed() > NO_LEADER_TIMEOUT {
                        return Err(error);
                    }
                }
            }
        }
    }

    async fn take_census(&self) -> anyhow::Result<PoolCensus> {
        let tokens = self.operator.request(&AdminRequest::Tokens).await?;
        let (AdminResponse::Tokens(tokens), AdminResponse::Status(status)) =
            (tokens, self.operator.request(&AdminRequest::Status).await?)
        else {
            return Err(AdminError::Unexpected.into());
        };
        Ok(PoolCensus::take(
            &self.command.pool,
            self.command.idle_timeout,
            tokens,
            &status,
            unix_now(),
        ))
    }

    async fn poll(&mut self) -> anyhow::Result<ControlFlow<()>> {
        let census = self.take_census().await?;
        for (id, name) in &census.joined_starts {
            self.revoke_start_token(*id, name).await?;
            notice(format_args!("{name} has joined"));
            self.backoff = BACKOFF_BOUNDS.0;
            self.last_failure = None;
        }
        for (id, name, was_used) in &census.expired_starts {
            self.revoke_start_token(*id, name).await?;
            if let Some(command) = self.start_commands.get_mut(name) {
                // The start command hangs or is still queued, although its worker can no longer
                // join. The signal fails if the command has just exited.
                _ = kill_process(Pid::from_child(&command.process), Signal::TERM);
            }
            if let Some((fleet, _)) = &self.fleet {
                machines::show_console(fleet, name);
            }
            let within = format_duration(self.command.start_timeout());
            let what = if *was_used {
                "has used its join token, but has not connected"
            } else {
                "has not joined"
            };
            self.back_off(
                name,
                &format!(
                    "the worker {what} within {within}; read its log, or raise --start-timeout"
                ),
            );
        }
        self.reap_start_commands().await?;
        self.worker_capacity = census.largest_capacity.unwrap_or(self.worker_capacity);
        let offer = self.worker_resources();
        let selection = InspectRequest {
            pool_resources: Some(offer.clone()),
            pool_arch: self.command.arch.clone(),
            pool_failure: self.last_failure.clone(),
            ..InspectRequest::default()
        };
        let inspection = self.operator.inspect(selection).await?;
        if inspection.is_dismissed == Some(true) {
            return Ok(ControlFlow::Break(()));
        }
        let demand = inspection.demand.ok_or(AdminError::Unexpected)?;
        let before = std::mem::replace(&mut self.last_demand, demand);
        let unmet = self.last_demand.unmet.as_ref().filter(|_| before.unmet.is_none());
        if let Some((what, need, has)) = unmet.and_then(|need| need.missing(&offer)) {
            let (need, has) = match what == "memory" {
                true => (
                    format!("{} of", bytesize::ByteSize(need)),
                    bytesize::ByteSize(has).to_string(),
                ),
                false => (need.to_string(), has.to_string()),
            };
            notice(format_args!(
                "cannot start a worker for tasks that need {need} {what}: this pool's workers \
                 have {has}; raise that with --resource or --slots, or run another pool"
            ));
        }
        // Only one start command is pending at a time, so that a failure prevents further starts.
        let is_free = self.start_commands.values().all(|command| command.token.is_none());
        let may_start = is_free && Instant::now() >= self.paused_until;
        let wanted = before.workers.min(self.last_demand.workers);
        if may_start && census.needs_another_worker(wanted, self.command.max.into()) {
            self.start_worker(self.last_demand.tasks).await?;
        }
        Ok(ControlFlow::Continue(()))
    }

    /// The resources that each worker of the pool offers.
    fn worker_resources(&self) -> Resources {
        let found = Resources::cpus(self.command.slots.unwrap_or(self.worker_capacity.0))
            .memory(self.worker_capacity.1);
        let given = self.command.resources.iter().filter_map(|text| text.parse::<Resource>().ok());
        given.fold(found, |all, one| one.apply_to(all))
    }

    /// Removes the join token of a starting worker. The token can then no longer be used, and no
    /// longer counts towards the pool's size.
    async fn revoke_start_token(&mut self, id: TokenId, name: &str) -> anyhow::Result<()> {
        if let Err(error) = apply_trust_change(self.operator, TrustChange::RemoveToken { id }).await
            && !matches!(error.downcast_ref(), Some(AdminError::NotFound { .. }))
        {
            return Err(error);
        }
        if let Some(command) = self.start_commands.get_mut(name) {
            command.token = None;
        }
        Ok(())
    }

    async fn reap_start_commands(&mut self) -> anyhow::Result<()> {
        let ended = self.start_commands.iter_mut().filter_map(|(name, command)| {
            Some((name.clone(), command.process.try_wait().ok()??, command.token))
        });
        for (name, status, token) in ended.collect::<Vec<_>>() {
            let failed_start = token.filter(|_| !status.success());
            if let Some(id) = failed_start {
                // This comes first, because users will see the output, which may quote the token.
                self.revoke_start_token(id, &name).await?;
            }
            let Some(mut command) = self.start_commands.remove(&name) else { continue };
            if failed_start.is_some() {
                let program = &self.command.command[0];
                let cause = match command.errors.text().await.as_str() {
                    "" => format!("`{program}` has failed ({status})"),
                    text => format!("`{program}` has failed ({status}): {text}"),
                };
                self.back_off(&name, &cause);
            } else if token.is_some() {
                self.last_failure = None;
            }
            // A failure is harmless, because the whole directory is removed at exit.
            _ = fs::remove_file(self.script_path(&name));
        }
        Ok(())
    }

    fn back_off(&mut self, name: &str, cause: &str) {
        notice(format_args!(
            "cannot start {name}: {cause}. Trying another worker in {}",
            format_duration(self.backoff)
        ));
        let pool = &self.command.pool;
        self.last_failure = Some(format!("pool {pool} could not start a worker: {cause}"));
        self.paused_until = Instant::now() + self.backoff;
        self.backoff = (2 * self.backoff).min(BACKOFF_BOUNDS.1);
    }

    async fn start_worker(&mut self, waiting: u64) -> anyhow::Result<()> {
        let ScaleArgs { pool, max, .. } = self.command;
        let name = format!("{pool}-{:0SUFFIX_DIGITS$x}", u32::from_le_bytes(random::bytes()?));
        let role = Role::Worker;
        let expires_at = expiry_after(self.command.start_timeout());
        let validity_days = IDENTITY_DAYS;
        let token = Token { role, name: Some(name.clone()), uses: 1, expires_at, validity_days };
        let token = add_token(self.operator, token).await?;
        // Count again, because another `allhands scale` may have started a worker in the same pool.
        let size = self.take_census().await?.size();
        if size > u64::from(*max) {
            return self.revoke_start_token(token.id(), &name).await;
        }
        notice(format_args!(
            "starting worker {name}, which brings the pool to {size} of at most {max} workers; \
             waiting tasks: {waiting}"
        ));
        match self.spawn_start_command(&name, &token) {
            Ok(command) => _ = self.start_commands.insert(name, command),
            Err(error) => {
                self.revoke_start_token(token.id(), &name).await?;
                return Err(error);
            }
        }
        Ok(())
    }

    fn script_path(&self, name: &str) -> PathBuf {
        self.scripts_dir.path().join(name)
    }

    fn spawn_start_command(&self, name: &str, token: &JoinToken) -> anyhow::Result<StartCommand> {
        let path = self.script_path(name);
        let words = &self.command.command;
        directory::write_private(&path, self.start_script(name, token)?.as_bytes())?;
        let arguments =
            words[1..].iter().map(|word| word.replace(SCRIPT_PLACEHOLDER, &path.to_string_lossy()));
        let (errors, error_pipe) = ErrorTail::start().context("cannot run `tee` in /bin/sh")?;
        let mut command = Command::new(&words[0]);
        command
            .args(arguments)
            .env(ALLHANDS_WORKER_NAME, name)
            .stdin(File::open(&path)?)
            .stdout(stderr())
            .stderr(error_pipe);
        let process = command.spawn().map_err(|error| {
            anyhow!("cannot run `{}`: {error}; correct the command after `--`", words[0])
        })?;
        Ok(StartCommand { process, token: Some(token.id()), errors })
    }

    fn start_script(&self, name: &str, token: &JoinToken) -> anyhow::Result<String> {
        let ScaleArgs { idle_timeout, wall_time, slots, resources, cloud, archive, spot, .. } =
            self.command;
        let time = |time: &Duration| toml::Value::from(format_duration(*time).to_string());
        let flags = [
            ("name", Some(name.into())),
            ("idle-timeout", Some(time(idle_timeout))),
            ("wall-time", wall_time.as_ref().map(time)),
            ("slots", slots.map(Into::into)),
            ("resource", (!resources.is_empty()).then(|| resources.clone().into())),
        ];
        let flags = flags.into_iter().filter_map(|(flag, value)| Some((flag.to_owned(), value?)));
        let coordinators = self.operator.addresses();
        let mut flags = toml::Table::from_iter(flags);
        if let Some((fleet, scripts)) = &self.fleet {
            return scripts.for_worker(fleet, fleet.worker_lifetime(), &coordinators, token, flags);
        }
        if *cloud {
            let script =
                join::cloud_init_script(&coordinators, token, archive.as_deref(), *spot, flags);
            return Ok(script.replacen('\n', concat!("\n", include_str!("scale/cloud.sh")), 1));
        }
        flags.insert("coordinators".into(), coordinators.into());
        flags.insert("token".into(), token.to_string().into());
        let command = std::env::current_exe().context("cannot find the path of this executable")?;
        let command = quote_lossy(command);
        let configuration = quote_lossy(flags.to_string());
        let script = include_str!("scale/batch.sh");
        Ok(format!("#!/bin/sh\ncommand={command}\nconfiguration={configuration}\n{script}"))
    }
}
