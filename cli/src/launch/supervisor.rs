//! Starts, watches and stops the processes of `allhands dev`, and those on a host of `allhands up`.
//!
//! Each daemon has its own process group, so Ctrl-C reaches only the parent. The parent stops
//! workers first, while there is still a leader to take their results. Each daemon also exits if
//! the parent dies (see [`tether`](crate::launch::tether)).

use std::ffi::OsString;
use std::fmt;
use std::fs::OpenOptions;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use allhands_os::shell::quote_lossy;
use anyhow::Context;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use crate::invocation::Invocation;

/// How long a daemon may take to exit after SIGTERM before it is killed. A worker uses this time to
/// finish its tasks.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// How much of a failed process's log is shown.
const LOG_TAIL_BYTES: u64 = 2_000;

/// The kind of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    Coordinator,
    Worker,
}

impl Role {
    pub(crate) const fn subcommand(self) -> &'static str {
        match self {
            Self::Coordinator => "coordinator",
            Self::Worker => "worker",
        }
    }
}

/// The description of a process to start.
#[derive(Debug)]
pub(crate) struct DaemonSpec {
    pub(crate) role: Role,
    pub(crate) name: String,
    pub(crate) arguments: Vec<OsString>,
    pub(crate) log_path: PathBuf,
}

impl DaemonSpec {
    /// Where the daemon writes the error that ends it.
    fn error_path(&self) -> PathBuf {
        self.log_path.with_extension("error")
    }
}

/// A started process.
#[derive(Debug)]
pub(crate) struct RunningDaemon {
    daemon: DaemonSpec,
    executable: PathBuf,
    command_arguments: Vec<OsString>,
    child: Child,
    /// The offset in the log file at which this run begins.
    log_offset: u64,
}

/// The started processes that are not known to have exited.
#[derive(Debug)]
pub(crate) struct Supervisor {
    invocation: Invocation,
    processes: Vec<RunningDaemon>,
    sigchld: tokio::signal::unix::Signal,
}

impl Supervisor {
    /// Must be called inside a tokio runtime.
    pub(crate) fn new(invocation: Invocation) -> anyhow::Result<Self> {
        let sigchld = signal(SignalKind::child()).context("cannot install the SIGCHLD handler")?;
        Ok(Self { invocation, processes: Vec::new(), sigchld })
    }

    pub(crate) fn processes(&self) -> &[RunningDaemon] {
        &self.processes
    }

    pub(crate) fn contains(&self, process: Pid) -> bool {
        self.processes.iter().any(|one| Pid::from_child(&one.child) == process)
    }

    pub(crate) fn start(&mut self, daemon: DaemonSpec) -> anyhow::Result<()> {
        let (executable, command_arguments) = self.invocation.command_line(&daemon.arguments)?;
        let unusable = || format!("cannot write {}", daemon.log_path.display());
        let mut log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&daemon.log_path)
            .with_context(unusable)?;
        writeln!(log, "$ {}", shell_line(&executable, &command_arguments))
            .with_context(unusable)?;
        let log_offset = log.seek(SeekFrom::End(0)).with_context(unusable)?;

        // The error of an earlier run would be taken for this one's.
        _ = std::fs::remove_file(daemon.error_path());
        let child = Command::new(&executable)
            .args(&command_arguments)
            .args(["--tether", &std::process::id().to_string()])
            .arg("--error-file")
            .arg(daemon.error_path())
            // Only this process reports to systemd.
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::piped())
            .stdout(log.try_clone().with_context(unusable)?)
            .stderr(log)
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", daemon.name))?;
        self.processes.push(RunningDaemon {
            daemon,
            executable,
            command_arguments,
            child,
            log_offset,
        });
        Ok(())
    }

    /// Waits until one of the processes exits.
    pub(crate) async fn next_exit(&mut self) -> ExitedDaemon {
        loop {
            if let Some(ended) = self.take_exited() {
                return ended;
            }
            self.sigchld.recv().await;
        }
    }

    fn take_exited(&mut self) -> Option<ExitedDaemon> {
        let (place, status) =
            self.processes.iter_mut().enumerate().find_map(|(place, process)| {
                Some((place, process.child.try_wait().ok().flatten()?))
            })?;
        Some(ExitedDaemon { process: self.processes.swap_remove(place), status })
    }

    /// Stops all processes, workers first, and waits for them.
    pub(crate) async fn stop_all(&mut self) {
        for role in [Role::Worker, Role::Coordinator] {
            self.signal_all(role, Signal::TERM);
            if timeout(GRACE_PERIOD, self.wait_for_exit(role)).await.is_err() {
                self.signal_all(role, Signal::KILL);
                self.wait_for_exit(role).await;
            }
        }
    }

    async fn wait_for_exit(&mut self, role: Role) {
        while self.processes.iter().any(|process| process.daemon.role == role) {
            self.next_exit().await;
        }
    }

    fn signal_all(&self, role: Role, signal: Signal) {
        for process in self.processes.iter().filter(|process| process.daemon.role == role) {
            // This fails if the process has just exited. It is not reaped yet, so its pid cannot
            // have been reused.
            let _ = kill_process(Pid::from_child(&process.child), signal);
        }
    }

    pub(crate) fn process_list(&self) -> ProcessesView<'_> {
        let processes = self.processes.iter().map(|process| ProcessView {
            role: process.daemon.role,
            name: &process.daemon.name,
            pid: process.child.id(),
            command: process.command(),
            log: &process.daemon.log_path,
        });
        ProcessesView { pid: std::process::id(), processes: processes.collect() }
    }
}

/// The content of `DIR/processes.json`.
#[derive(Debug, Serialize)]
pub(crate) struct ProcessesView<'a> {
    /// The pid of `allhands dev` itself.
    pid: u32,
    processes: Vec<ProcessView<'a>>,
}

#[derive(Debug, Serialize)]
struct ProcessView<'a> {
    role: Role,
    name: &'a str,
    pid: u32,
    /// The command line with which a user can restart this process by hand.
    command: Vec<String>,
    log: &'a PathBuf,
}

impl RunningDaemon {
    fn command(&self) -> Vec<String> {
        let words = self.command_arguments.iter().map(|word| word.to_string_lossy().into());
        std::iter::once(self.executable.to_string_lossy().into()).chain(words).collect()
    }
}

impl fmt::Display for RunningDaemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}  pid {}  {}",
            self.daemon.name,
            self.child.id(),
            self.daemon.log_path.display()
        )
    }
}

/// A process that has exited.
#[derive(Debug)]
pub(crate) struct ExitedDaemon {
    process: RunningDaemon,
    status: ExitStatus,
}

impl ExitedDaemon {
    /// The daemon's error in one line, if it exited with a failure code.
    pub(crate) fn failure_message(&self) -> Option<String> {
        self.status.code().filter(|code| *code != 0)?;

        // A daemon writes no such file if it panics, is given a wrong flag, or has a full disk.
        let error = std::fs::read_to_string(self.process.daemon.error_path()).ok();
        let error = error.filter(|error| !error.is_empty()).unwrap_or_else(|| self.log_tail());
        let words: Vec<_> = error.split_whitespace().collect();
        Some(format!("the host's {} has failed: {}", self.process.daemon.name, words.join(" ")))
    }

    pub(crate) fn has_succeeded(&self) -> bool {
        self.status.success()
    }

    pub(crate) fn into_daemon(self) -> DaemonSpec {
        self.process.daemon
    }

    /// The end of this run's log.
    pub(crate) fn log_tail(&self) -> String {
        let read = || {
            let mut log = std::fs::File::open(&self.process.daemon.log_path)?;
            let end = log.seek(SeekFrom::End(0))?;
            let from = self.process.log_offset.max(end.saturating_sub(LOG_TAIL_BYTES));
            log.seek(SeekFrom::Start(from))?;
            let mut bytes = Vec::new();
            log.read_to_end(&mut bytes)?;
            Ok::<_, std::io::Error>(String::from_utf8_lossy(&bytes).trim_end().to_owned())
        };
        read().unwrap_or_else(|error| format!("(cannot read its log: {error})"))
    }
}

impl fmt::Display for ExitedDaemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let daemon = &self.process.daemon;
        let pid = self.process.child.id();
        write!(
            f,
            "{} (pid {pid}) has ended: {}; its log is {}; to start it again: {}",
            daemon.name,
            self.status,
            daemon.log_path.display(),
            shell_line(&self.process.executable, &self.process.command_arguments)
        )
    }
}

fn shell_line(executable: &std::path::Path, arguments: &[OsString]) -> String {
    let words = std::iter::once(executable.as_os_str()).chain(arguments.iter().map(AsRef::as_ref));
    words.map(quote_lossy).collect::<Vec<_>>().join(" ")
}
