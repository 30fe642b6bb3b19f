//! Forks executors from a *template*: an interpreter process that has loaded allhands' task runner,
//! and the packages that its program has chosen. Its forks share those, and need not import them.
//!
//! The template gets a socket as its standard input. Before each import, it sends the package's
//! number as an `i32`, and then 0 when it is ready. If forks cannot share a package, it sends the
//! reason as text and exits. It is then started again without that package. Once it is ready, it
//! answers each request with an `i32`:
//!
//! | request | answer |
//! |---|---|
//! | `f`, the path of the executor's socket, and for each variable of its own a zero byte and `NAME=VALUE`; its standard output and error as files | the id of the fork |
//! | `w`, the id of a fork that has ended | its wait status. Until then the id is not reused |

use std::cell::Cell;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::rc::Rc;
use std::time::Duration;

use allhands_agent::SpawnParams;
use allhands_common::id::{ExecutorId, JobId};
use allhands_common::options::BatchOptions;
use allhands_common::options::Inputs;
use allhands_common::options::process::Environment;
use allhands_common::options::surroundings::PythonProcess;
use allhands_os::fd_passing;
use allhands_os::proc::Stat;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::spawner::Spawner;
use super::{Launch, escaped};
use crate::workspace::Workspace;

/// How long a template that is ready may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Each start repeats the imports before the package that has failed. After this many, executors
/// start without a template.
const STARTS_MAX: usize = 4;

/// How many templates without executors stay for each job. Each holds its packages in memory.
const IDLE_MAX: usize = 4;

/// The first bytes of the two requests.
const FORK: u8 = b'f';
const WAIT: u8 = b'w';

/// What a template sends in place of a package's number, once it has imported them all.
const READY: i32 = 0;

/// The longest reason that a template gives.
const REASON_BYTES_MAX: usize = 1024;

/// The templates of a pool, the most recently used first. Each stays until its job ends.
#[derive(Debug, Default)]
pub(super) struct Templates(Vec<(SpawnParams, Rc<Template>)>);

/// An executor's reference to its template. The reference keeps the template process alive.
#[derive(Debug)]
pub(super) struct TemplateRef {
    pub(super) template: Rc<Template>,
    /// Without packages, a template is not worth the extra process for the first executor.
    pub(super) should_fork: bool,
}

#[derive(Debug, Default)]
pub(super) struct Template {
    state: Mutex<State>,
    /// When the first executor has asked for it.
    asked_at: Cell<Option<Instant>>,
}

#[derive(Debug)]
enum State {
    /// It is to start without the packages that have these numbers.
    Unstarted(Vec<i32>),
    Running(TemplateProcess),
    /// The template has failed. Executors are started without it, and report the cause if they fail
    /// too.
    Failed,
}

impl Default for State {
    fn default() -> Self {
        Self::Unstarted(Vec::new())
    }
}

#[derive(Debug)]
struct TemplateProcess {
    child: Option<Child>,
    socket: AsyncFd<OwnedFd>,
    is_ready: bool,
    left_out: Vec<i32>,
    /// The number of the package that it has begun to import last.
    importing: Option<i32>,
    /// The socket path in the template's environment. Descendants that have not called `exec` still
    /// show this path, so they can be found and killed.
    marker_socket: PathBuf,
    /// The variables that its forks inherit, unless they are sent others.
    variables: Environment,
    /// The private directory through which the template sees the program's Python environment. Each
    /// fork gets a directory of its own.
    workspace: Box<Workspace>,
}

/// A template that is ready to be started.
pub(super) struct PreparedTemplate {
    pub(super) command: Command,
    pub(super) variables: Environment,
    pub(super) workspace: Workspace,
}

/// A process that a template has forked, with its standard output and error.
pub(super) type ForkedProcess = (Pid, [OwnedFd; 2]);

impl Templates {
    /// Returns the template for this kind of executor, or `None` if it is to start without one.
    pub(super) fn get_or_create(
        &mut self,
        spawn: &SpawnParams,
        launch: &Launch,
    ) -> Option<TemplateRef> {
        if !spawn.options.surroundings.python.has_template {
            return None;
        }
        // An embedded executor inherits from the program, which is worth more than a quick start.
        if !has_packages(spawn) && matches!(launch, Launch::Embedded(_)) {
            return None;
        }
        let kind = template_params(spawn);
        let existing = self.0.iter().position(|(other, _)| *other == kind);
        let template = existing.map_or_else(Rc::default, |at| self.0.remove(at).1);
        self.0.insert(0, (kind, Rc::clone(&template)));
        let mut idle_count = 0;
        self.0.retain(|(other, template)| {
            let is_idle = other.first_job == spawn.first_job && Rc::strong_count(template) == 1;
            idle_count += usize::from(is_idle);
            !is_idle || idle_count <= IDLE_MAX
        });
        Some(TemplateRef { template, should_fork: existing.is_some() || has_packages(spawn) })
    }

    /// Ends the templates of the jobs that are not in `jobs`, once their executors have ended.
    pub(super) fn retain(&mut self, jobs: &[JobId]) {
        self.0.retain(|(kind, _)| jobs.contains(&kind.first_job));
    }
}

pub(super) fn has_packages(spawn: &SpawnParams) -> bool {
    spawn.options.surroundings.python.template_imports.is_some()
}

/// Returns the start parameters that an executor shares with its template.
pub(super) fn template_params(spawn: &SpawnParams) -> SpawnParams {
    let mut options =
        BatchOptions { affinity: None, inputs: Inputs::default(), ..spawn.options.clone() };
    options.surroundings.python.process = PythonProcess::default();
    SpawnParams { executor: ExecutorId(0), options, ..spawn.clone() }
}

impl Template {
    /// Until when executors wait for this template, if each would wait for `patience`. So an import
    /// that hangs delays only the first ones.
    pub(super) fn deadline(&self, patience: Duration) -> Instant {
        let asked_at = self.asked_at.get().unwrap_or_else(Instant::now);
        self.asked_at.set(Some(asked_at));
        asked_at + patience
    }

    /// Starts the template unless it runs, and waits until it is ready or has failed. `prepare`
    /// gets the packages to leave out, and the template's `mark`. May be cancelled.
    pub(super) async fn ensure_ready(
        &self,
        spawner: &Spawner,
        prepare: impl AsyncFn(&[i32], &Path) -> io::Result<PreparedTemplate>,
        mark: &Path,
    ) {
        let mut state = self.state.lock().await;
        loop {
            match &mut *state {
                State::Unstarted(left_out) if left_out.len() < STARTS_MAX => {
                    let mark = mark.with_extension(left_out.len().to_string());
                    let start = async {
                        let prepared = prepare(left_out, &mark).await?;
                        TemplateProcess::start(spawner, prepared, mark.clone(), left_out).await
                    };
                    *state = start.await.map_or(State::Failed, State::Running);
                }
                State::Running(server @ TemplateProcess { is_ready: false, .. }) => {
                    match (server.read_response().await, server.importing) {
                        (Ok(READY), _) => server.is_ready = true,
                        (Ok(package), _) => server.importing = Some(package),
                        (Err(why), Some(package)) => {
                            tracing::info!(%why, "a package stays out of the template");
                            *state = State::Unstarted([&server.left_out[..], &[package]].concat());
                        }
                        (Err(_), None) => *state = State::Failed,
                    }
                }
                State::Unstarted(_) | State::Running(_) | State::Failed => return,
            }
        }
    }

    /// Forks an executor that is to connect to `socket`. `None` if the template is not ready, or
    /// has failed.
    pub(super) async fn fork(
        &self,
        workspace: &Workspace,
        variables: &Environment,
        socket: &Path,
    ) -> Option<ForkedProcess> {
        let request = match &*self.state.lock().await {
            // A fork stays in its template's namespace, and so reaches no other mount.
            State::Running(server) if server.workspace.is_like(workspace) => {
                server.fork_request(variables, socket)
            }
            State::Running(_) | State::Unstarted(_) | State::Failed => return None,
        };

        let (out, their_out) = io::pipe().ok()?;
        let (err, their_err) = io::pipe().ok()?;
        let (fork, parent) =
            self.request(&request, &[their_out.as_fd(), their_err.as_fd()]).await?;

        // Check that the process is the template's child, because the worker will later kill it.
        let fork = Pid::from_raw(fork.max(0)).filter(|fork| parent_of(*fork) == Some(parent))?;
        Some((fork, [out.into(), err.into()]))
    }

    /// Reaps a fork that has ended.
    pub(super) async fn reap(&self, fork: Pid) -> Option<ExitStatus> {
        let (status, _) =
            self.request(&[&[WAIT], fork.to_string().as_bytes()].concat(), &[]).await?;
        Some(ExitStatus::from_raw(status))
    }

    /// Sends a request. Returns the response and the template's process id.
    async fn request(&self, request: &[u8], files: &[BorrowedFd<'_>]) -> Option<(i32, u32)> {
        let mut state = self.state.lock().await;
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
        PreparedTemplate { mut command, variables, workspace }: PreparedTemplate,
        marker_socket: PathBuf,
        left_out: &[i32],
    ) -> io::Result<Self> {
        let (socket, theirs) = fd_passing::pair()?;
        rustix::io::ioctl_fionbio(&socket, true)?;
        #[expect(deprecated, reason = "its successor is unsafe, for types that are not an OwnedFd")]
        let socket = AsyncFd::with_interest(socket, Interest::READABLE)?;
        command.stdin(theirs).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self {
            child: Some(spawner.spawn(command).await?),
            socket,
            is_ready: false,
            left_out: left_out.into(),
            importing: None,
            marker_socket,
            variables,
            workspace: workspace.into(),
        })
    }

    fn fork_request(&self, variables: &Environment, socket: &Path) -> Vec<u8> {
        let mut request = [&[FORK], socket.as_os_str().as_bytes()].concat();

        // The template has changed some of its variables since its start, as an executor would.
        // Only those that differ are sent, so that those changes stay.
        for (name, value) in variables {
            if self.variables.get(name) != Some(value) {
                request.extend([b"\0", name.as_bytes(), b"=", value.as_bytes()].concat());
            }
        }
        request
    }

    async fn read_response(&self) -> io::Result<i32> {
        let receive = |socket: &OwnedFd| fd_passing::receive(socket, REASON_BYTES_MAX);
        let (bytes, _) = self.socket.async_io(Interest::READABLE, receive).await?;
        match bytes.try_into() {
            Ok(number) => Ok(i32::from_le_bytes(number)),
            Err::<_, Vec<u8>>(reason) if reason.is_empty() => {
                Err(io::ErrorKind::UnexpectedEof.into())
            }
            Err(reason) => Err(io::Error::other(String::from_utf8_lossy(&reason))),
        }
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
