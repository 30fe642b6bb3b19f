//! How an executor is started: which file, which arguments, which environment.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::fchown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use allhands_agent::SpawnParams;
use allhands_common::options::Placement;
use allhands_common::options::process::{self, Startup};
use allhands_common::path::PathBytes;
use allhands_common::wire::measurement::PathMode;
use allhands_os::env_snapshot::SnapshotId;
use allhands_os::executor_mark::Mark;
use allhands_os::proc::OWN_EXECUTABLE;
use allhands_os::{account, env_snapshot, open_files, view};
use allhands_store::scratch::Directory;
use allhands_variables::ALLHANDS_START_SECONDS;

use super::{PoolConfig, gpus};
use crate::directories;
use crate::folder::mount::{Mounter, Serve};
use crate::helper;
use crate::login::Login;
use crate::users::Users;
use crate::workspace::{self, Workspace};

/// Environment variables that tell libraries how many threads to start. They are set to the task's
/// number of CPUs; otherwise every executor would start a thread per core.
pub const THREAD_VARIABLES: [&str; 10] = [
    "RAYON_NUM_THREADS",
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "NUMBA_NUM_THREADS",
    "POLARS_MAX_THREADS",
    "TOKIO_WORKER_THREADS",
];

/// How long a program may take from its start to `init()`.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// How long this executor may take to reach `init()`.
pub(super) fn start_timeout(spawn: &SpawnParams) -> Duration {
    let setting = spawn.options.surroundings.variable(ALLHANDS_START_SECONDS);
    let seconds = setting.and_then(|text| text.parse::<u16>().ok());
    seconds.map_or(START_TIMEOUT, |seconds| Duration::from_secs(seconds.into()))
}

/// The variables in which one executor may differ from another.
pub(super) fn own_variables(startup: Startup, workspace: &Workspace) -> process::Environment {
    let mut variables = process::environment(startup.into_variables());
    variables.extend(workspace.home().map(|home| ("HOME".into(), home.into())));
    variables
}

/// How programs are started.
#[derive(Debug, Clone)]
pub enum Launch {
    /// Embedded cluster: always this command, which runs the client's own program.
    Embedded(ExecutorCommand),
    /// A worker daemon starts executables from its program store, through a helper process that
    /// prepares their mounts and limits.
    Daemon(DaemonLaunch),
}

/// A program, its arguments and its environment.
#[derive(Debug, Clone)]
pub struct ExecutorCommand {
    pub exe: PathBuf,
    pub args: Vec<OsString>,
    pub environment: Environment,
    /// Whether the cluster records a job history, for which executors describe their calls.
    pub has_history: bool,
    /// The directory of the result cache, where executors find their
    /// [spools](allhands_store::spool).
    pub cache: Option<PathBuf>,
}

impl ExecutorCommand {
    /// A command that runs this program with `args`, for the executors of an embedded cluster.
    pub fn for_this_program(args: impl IntoIterator<Item: Into<OsString>>) -> Self {
        let args = args.into_iter().map(Into::into).collect();
        Self {
            exe: OWN_EXECUTABLE.into(),
            args,
            environment: Environment::Inherited,
            has_history: false,
            cache: None,
        }
    }
}

/// The base environment of an executor, to which the job's and the pool's variables are added.
#[derive(Debug, Clone)]
pub enum Environment {
    /// The executor inherits this process's environment as it was when the task was submitted. Test
    /// runners and `LD_LIBRARY_PATH` rely on that.
    Inherited,
    /// Only these variables.
    Cleared(Vec<(OsString, OsString)>),
}

impl Environment {
    fn has(&self, name: &str) -> bool {
        match self {
            Self::Inherited => std::env::var_os(name).is_some(),
            Self::Cleared(variables) => variables.iter().any(|(other, _)| other == name),
        }
    }
}

/// How a worker daemon starts programs from its store.
#[derive(Debug, Clone)]
pub struct DaemonLaunch {
    /// The program store's directory, as an absolute path.
    pub programs_dir: PathBuf,
    /// The executable whose hidden subcommand is [`helper::executor_helper`].
    pub helper: PathBuf,
    /// The path of the worker's own executable, for tasks.
    pub executable: Option<PathBuf>,
    /// The Unix users that tasks run as, if the worker is root.
    pub users: Users,
    /// Whether the files of programs keep their original paths. See
    /// [`DaemonLaunch::probe_path_mode`].
    pub path_mode: PathMode,
    /// How to mount the files of programs, or why they are copied. See
    /// [`DaemonLaunch::probe_mounter`].
    pub mounter: Result<Mounter, String>,
    /// The home of the tasks' user, if tasks can write to it. Otherwise the worker makes one.
    pub home: Option<PathBuf>,
    /// Environment variables that every executor gets.
    pub variables: Vec<(OsString, OsString)>,
}

impl PoolConfig {
    /// What the executor of `spawn` is told at its start.
    pub(super) fn startup(&self, spawn: &SpawnParams, workspace: &Workspace) -> Startup {
        let mut placement = workspace.placement().clone();
        placement.store = Some(PathBytes::new(self.blobs.dir()));
        placement.open_files_max = open_files::original_limit();

        match &self.launch {
            Launch::Embedded(own) => {
                placement.is_embedded = true;
                placement.cache = own.cache.as_ref().map(PathBytes::new);
            }
            Launch::Daemon(daemon) => {
                let path = daemon.variables.iter().find(|(name, _)| name == "PATH");
                placement.worker_path = path.map(|(_, value)| PathBytes::new(value));
                placement.worker_command = daemon.executable.as_ref().map(PathBytes::new);
            }
        }
        Startup { options: spawn.options.clone(), placement }
    }

    /// Builds the command for an executor that connects to `socket`, and gets the `variables` of
    /// [`own_variables`]. Without `tmpdir`, the executor uses this process's temporary directory.
    pub(super) fn command(
        &self,
        spawn: &SpawnParams,
        variables: &process::Environment,
        socket: &Path,
        tmpdir: Option<&Path>,
    ) -> io::Result<Command> {
        let mut is_restored = false;
        let mut command = match &self.launch {
            Launch::Embedded(own) => {
                let mut command = Command::new(&own.exe);
                command.args(&own.args);
                if own.exe == Path::new(OWN_EXECUTABLE) {
                    command.arg0(std::env::args_os().next().unwrap_or_default());
                }
                match &own.environment {
                    Environment::Inherited => {
                        is_restored = spawn.options.surroundings.snapshot.is_some_and(|number| {
                            env_snapshot::apply_to_command(SnapshotId(number), &mut command)
                        });
                    }
                    Environment::Cleared(variables) => {
                        command.env_clear().envs(variables.iter().cloned());
                    }
                }
                command
            }
            Launch::Daemon(daemon) => daemon.command(spawn, tmpdir)?,
        };

        let cpus = spawn.cpus.max(1).to_string();
        for variable in THREAD_VARIABLES {
            // A setting for the whole program or worker takes precedence.
            let is_set = match &self.launch {
                _ if is_restored => command.get_envs().any(|(name, _)| name == variable),
                Launch::Embedded(own) => own.environment.has(variable),
                Launch::Daemon(daemon) => daemon.variables.iter().any(|(name, _)| name == variable),
            };
            if !is_set && !spawn.options.is_driver {
                command.env(variable, &cpus);
            }
        }

        command
            .envs(gpus::restricting_variables(&spawn.gpus))
            // Only the worker may notify systemd.
            .env_remove("NOTIFY_SOCKET")
            .envs(tmpdir.map(|tmpdir| ("TMPDIR", tmpdir)))
            .envs(variables)
            .envs([Mark::new(std::process::id(), socket).into_variable()])
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Ok(command)
    }

    /// Gives an executor's output pipes to its user, who could not open `/dev/stderr` otherwise.
    pub(super) fn chown_pipes(&self, spawn: &SpawnParams, pipes: &[OwnedFd]) {
        if let Launch::Daemon(daemon) = &self.launch
            && let Ok(Some((user, group))) = daemon.users.for_owner(&spawn.owner)
        {
            for pipe in pipes {
                _ = fchown(pipe, Some(user), Some(group));
            }
        }
    }
}

impl DaemonLaunch {
    /// The directory of the executors' workspaces.
    pub fn workspaces_dir(&self) -> PathBuf {
        self.programs_dir.with_file_name("work")
    }

    pub(super) fn login(&self, owner: &str) -> io::Result<Login> {
        let homes = self.programs_dir.with_file_name("home");
        Login::new(&self.users, owner, self.home.as_deref(), &homes)
    }

    /// Finds out whether executors can have a mount namespace, by starting a process that enters
    /// one. Blocks.
    pub fn probe_path_mode(&self) -> PathMode {
        let directory = self.workspaces_dir().join("probe");
        let probe = || {
            let _removed_on_drop = self.probe_directory(&directory)?;
            workspace::write_identity_mounts(&directory)?;
            let view = Some(PathBytes::new(&directory));
            let placement = Placement { view, ..Placement::default() };
            let startup = Startup { placement, ..Startup::default() };

            let mut command = Command::new(&self.helper);
            command
                .arg(helper::SUBCOMMAND)
                .env_clear()
                .envs(process::environment(startup.into_variables()))
                .current_dir("/");
            if let Some(user) = self.users.least_privileged() {
                account::run_as(&mut command, user);
            }
            command.output()
        };
        match probe() {
            Ok(ended) if ended.status.success() => PathMode::Same,
            Ok(_) if view::is_restricted_by_apparmor() => PathMode::Relocated(
                "AppArmor denies it user namespaces; root can allow them with \
                 `sysctl kernel.apparmor_restrict_unprivileged_userns=0`"
                    .into(),
            ),
            Ok(ended) => {
                let said = String::from_utf8_lossy(&ended.stderr);
                PathMode::Relocated(format!("it {}", said.trim()))
            }
            Err(error) => PathMode::Relocated(format!("it cannot try a mount namespace: {error}")),
        }
    }

    /// Finds out whether the tasks' user may mount a file system, by starting a process that does.
    /// Blocks.
    ///
    /// # Errors
    /// Returns why not.
    pub fn probe_mounter(&self, serve: Serve) -> Result<Mounter, String> {
        if let PathMode::Relocated(why) = &self.path_mode {
            return Err(why.clone());
        }
        let mounter = Mounter { helper: self.helper.clone(), serve };
        let probed =
            self.probe_directory(&self.workspaces_dir().join("probe")).and_then(|directory| {
                mounter
                    .start_holder(&directory.path().join("mount"), self.users.least_privileged())
                    .map(drop)
            });
        probed.map(|()| mounter).map_err(|error| format!("it {error}"))
    }

    fn probe_directory(&self, path: &Path) -> io::Result<Directory> {
        let directory = directories::create(path.into())?;
        directories::admit(path, self.users.least_privileged()).map(|()| directory)
    }

    fn command(
        &self,
        SpawnParams { program, owner, .. }: &SpawnParams,
        tmpdir: Option<&Path>,
    ) -> io::Result<Command> {
        let file = allhands_store::program::path(&self.programs_dir, program.id);
        let mut command = Command::new(&self.helper);
        command.args(helper::arguments(&file, &program.name));
        // Change the directory, so that a task's files do not end up in the worker's own working
        // directory.
        command.current_dir(tmpdir.unwrap_or_else(|| "/".as_ref()));
        command.env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin");
        let Login { user, name, home, .. } = self.login(owner)?;
        command.envs([("USER", &name), ("LOGNAME", &name)]).env("HOME", home);
        command.envs(gpus::worker_variables()).envs(self.variables.iter().cloned());
        if let Some(user) = user {
            account::run_as(&mut command, user);
        }
        Ok(command)
    }
}
