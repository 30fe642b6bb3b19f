//! Forks executors from a *template*: an interpreter process that has loaded only allhands' task
//! runner. Forking is ten times as fast as starting a new interpreter.
//!
//! The template gets a socket as its standard input, and sends 0 when it is ready. Then it answers
//! each request with an `i32`:
//!
//! | request | answer |
//! |---|---|
//! | `f`, the path of the executor's socket, and for each variable of its own a zero byte and `NAME=VALUE`; its standard output and error as files | the id of the fork |
//! | `w`, the id of a fork that has ended | its wait status. Until then the id is not reused |

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::rc::{Rc, Weak};
use std::time::Duration;

use allhands_agent::SpawnParams;
use allhands_common::id::ExecutorId;
use allhands_common::options::BatchOptions;
use allhands_common::options::variables::Variables;
use allhands_os::fd_passing;
use allhands_os::proc::Stat;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::escaped;
use super::spawner::Spawner;
use crate::workspace::Workspace;

/// The environment variable by which a program says that it can act as a template. Its value is a
/// comma-separated list of the variables that the program reads only after the fork. Executors that
/// differ only in those variables share a template. In the template itself, the worker sets the
/// value to `serve`.
const TEMPLATE_VARIABLE: &str = "ALLHANDS_TEMPLATE";

/// How long a template that is ready may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The templates of a pool. Each lives as long as an executor of its kind does.
#[derive(Debug, Default)]
pub(super) struct Templates(Vec<(SpawnParams, Weak<Template>)>);

/// An executor's reference to its template. The reference keeps the template process alive.
#[derive(Debug)]
pub(super) struct TemplateRef {
    pub(super) template: Rc<Template>,
    /// Whether other executors of this kind exist. For a single one, a template is not worth the
    /// extra process.
    pub(super) should_fork: bool,
}

#[derive(Debug, Default)]
pub(super) struct Template(Mutex<State>);

#[derive(Debug, Default)]
enum State {
    #[default]
    Unstarted,
    Running(TemplateProcess),
    /// The template has failed. Executors are started without it, and report the cause if they fail
    /// too.
    Failed,
}

#[derive(Debug)]
struct TemplateProcess {
    child: Option<Child>,
    socket: AsyncFd<OwnedFd>,
    is_ready: bool,
    /// The socket path in the template's environment. Descendants that have not called `exec` still
    /// show this path, so they can be found and killed.
    marker_socket: PathBuf,
    /// The private directory through which the template sees the program's Python environment. Each
    /// fork gets a directory of its own.
    workspace: Box<Workspace>,
}

/// A process that a template has forked, with its standard output and error.
pub(super) type ForkedProcess = (Pid, [OwnedFd; 2]);

impl Templates {
    /// Returns the template for this kind of executor, or `None` if the program cannot act as a
    /// template.
    pub(super) fn get_or_create(&mut self, spawn: &SpawnParams) -> Option<TemplateRef> {
        spawn.options.env_value(TEMPLATE_VARIABLE)?;
        self.0.retain(|(_, template)| template.strong_count() > 0);
        let kind = template_params(spawn);
        let existing = self.0.iter().find(|(other, _)| *other == kind);
        if let Some(template) = existing.and_then(|(_, template)| template.upgrade()) {
            return Some(TemplateRef { template, should_fork: true });
        }
        let template = Rc::default();
        self.0.push((kind, Rc::downgrade(&template)));
        Some(TemplateRef { template, should_fork: false })
    }
}

/// Splits an executor's environment variables into those that are set after the fork, and those
/// that the template starts with.
fn split_variables(spawn: &SpawnParams) -> (Variables, Variables) {
    let list = spawn.options.env_value(TEMPLATE_VARIABLE).unwrap_or_default();
    spawn.options.env.iter().cloned().partition(|(name, _)| list.split(',').any(|own| own == name))
}

/// Returns the start parameters that an executor shares with its template.
pub(super) fn template_params(spawn: &SpawnParams) -> SpawnParams {
    let options = BatchOptions { env: split_variables(spawn).1, ..spawn.options.clone() };
    SpawnParams { executor: ExecutorId(0), options, ..spawn.clone() }
}

impl Template {
    /// Starts the template with `command` unless it runs, and waits until it is ready. May be
    /// cancelled.
    pub(super) async fn ensure_ready(
        &self,
        spawner: &Spawner,
        command: impl AsyncFnOnce(&Path) -> io::Result<(Command, Workspace)>,
        mark: PathBuf,
    ) {
        let mut state = self.0.lock().await;
        if let State::Unstarted = *state {
            let started =
                async { TemplateProcess::start(spawner, command(&mark).await?, mark).await }.await;
            *state = started.map_or(State::Failed, State::Running);
        }
        if let State::Running(server @ TemplateProcess { is_ready: false, .. }) = &mut *state {
            match server.read_response().await {
                Ok(_) => server.is_ready = true,
                Err(_) => *state = State::Failed,
            }
        }
    }

    /// Forks an executor that is to connect to `socket`. `None` if the template is not ready, or
    /// has failed.
    pub(super) async fn fork(
        &self,
        spawn: &SpawnParams,
        workspace: &Workspace,
        socket: &Path,
    ) -> Option<ForkedProcess> {
        // A fork stays in its template's namespace, and so reaches no other mount.
        if !matches!(&*self.0.lock().await, State::Running(it) if it.workspace.is_like(workspace)) {
            return None;
        }
        let (out, their_out) = io::pipe().ok()?;
        let (err, their_err) = io::pipe().ok()?;
        let mut request = [b"f", socket.as_os_str().as_bytes()].concat();
        for (name, value) in split_variables(spawn).0.iter().chain(workspace.variables()) {
            request.extend(format!("\0{name}={value}").bytes());
        }
        let (fork, parent) =
            self.request(&request, &[their_out.as_fd(), their_err.as_fd()]).await?;
        // Check that the process is the template's child, because the worker will later kill it.
        let fork = Pid::from_raw(fork.max(0)).filter(|fork| parent_of(*fork) == Some(parent))?;
        Some((fork, [out.into(), err.into()]))
    }

    /// Reaps a fork that has ended.
    pub(super) async fn reap(&self, fork: Pid) -> Option<ExitStatus> {
        let (status, _) = self.request(format!("w{fork}").as_bytes(), &[]).await?;
        Some(ExitStatus::from_raw(status))
    }

    /// Sends a request. Returns the response and the template's process id.
    async fn request(&self, request: &[u8], files: &[BorrowedFd<'_>]) -> Option<(i32, u32)> {
        let mut state = self.0.lock().await;
        let State::Running(server @ TemplateProcess { is_ready: true, .. }) = &*state else {
            return None;
        };
        let process = server.child.as_ref()?.id();
        let response = match fd_passing::try_send(&server.socket, request, files) {
            Ok(_) => {
                timeout(RESPONSE_TIMEOUT, server.read_response()).await.ok().and_then(Result::ok)
            }
            Err(_) => None,
        };
        if response.is_none() {
            *state = State::Failed;
        }
        Some((response?, process))
    }
}

impl TemplateProcess {
    async fn start(
        spawner: &Spawner,
        (mut command, workspace): (Command, Workspace),
        marker_socket: PathBuf,
    ) -> io::Result<Self> {
        let (socket, theirs) = fd_passing::pair()?;
        rustix::io::ioctl_fionbio(&socket, true)?;
        #[expect(deprecated, reason = "its successor is unsafe, for types that are not an OwnedFd")]
        let socket = AsyncFd::with_interest(socket, Interest::READABLE)?;
        command
            .env(TEMPLATE_VARIABLE, "serve")
            .stdin(theirs)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        Ok(Self {
            child: Some(spawner.spawn(command).await?),
            socket,
            is_ready: false,
            marker_socket,
            workspace: workspace.into(),
        })
    }

    async fn read_response(&self) -> io::Result<i32> {
        let receive = |socket: &OwnedFd| fd_passing::receive(socket, size_of::<i32>());
        let (bytes, _) = self.socket.async_io(Interest::READABLE, receive).await?;
        Ok(i32::from_le_bytes(bytes.try_into().map_err(|_| io::ErrorKind::UnexpectedEof)?))
    }
}

impl Drop for TemplateProcess {
    fn drop(&mut self) {
        let (Some(mut child), mark) = (self.child.take(), self.marker_socket.clone()) else {
            return;
        };
        _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        // Use a plain thread, because the tokio runtime may be shutting down.
        _ = std::thread::Builder::new().name("allhands-template".into()).spawn(move || {
            _ = child.wait();
            escaped::kill_descendants(&mark);
        });
    }
}

fn parent_of(process: Pid) -> Option<u32> {
    Stat::read(process.as_raw_pid())?.parent_pid.try_into().ok()
}
