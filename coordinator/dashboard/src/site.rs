//! The state that all requests share, and the loading of runs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use allhands_common::id::JobId;
use allhands_common::net::identity::Identity;
use allhands_common::wire::admin::{Answer, Question};
use allhands_common::wire::history::Summary;
use allhands_coordinator::{Observer, Secrets};
use allhands_history::Run;
use axum::http::StatusCode;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::layout::Problem;

/// Limit on runs loaded at once. The longest takes 200 MB, and a core for a second.
const RUNS_MAX: usize = 2;

/// How long a page waits for the history to catch up with the leader's.
const CATCH_UP: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) observer: Observer,
    pub(crate) identity: Identity,
    pub(crate) address: SocketAddr,
    /// Whether anybody may look without a login.
    pub(crate) is_open: bool,
    pub(crate) logins: Secrets,
    readers: Arc<Semaphore>,
}

/// The user behind a request.
#[derive(Debug, Clone)]
pub(crate) enum Viewer {
    /// Anybody on this machine: sees all, cancels nothing.
    Local,
    /// With the identity of programs: sees and cancels the jobs of that name.
    Owner(String),
    /// Sees and cancels all.
    Operator(String),
}

impl Viewer {
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Local => "",
            Self::Owner(name) | Self::Operator(name) => name,
        }
    }

    pub(crate) fn sees(&self, job: &Summary) -> bool {
        !matches!(self, Self::Owner(name) if *name != job.owner)
    }

    /// Whether this viewer may cancel the jobs that it sees.
    pub(crate) const fn cancels(&self) -> bool {
        !matches!(self, Self::Local)
    }
}

impl Site {
    pub(crate) fn new(
        observer: Observer,
        identity: Identity,
        address: SocketAddr,
        needs_login: bool,
    ) -> Self {
        let is_open = address.ip().is_loopback() && !needs_login;
        let readers = Arc::new(Semaphore::new(RUNS_MAX));
        Self { observer, identity, address, is_open, logins: Secrets::default(), readers }
    }

    /// Asks the leader on behalf of `viewer`.
    pub(crate) async fn ask(&self, viewer: &Viewer, question: Question) -> Result<Answer, Problem> {
        self.observer.ask_leader(viewer.name(), question).await.ok_or_else(Problem::no_leader)
    }

    /// Copies the leader's newest history. Call it after asking the leader, so that the history has what the leader has
    /// dropped.
    pub(crate) async fn catch_up(&self) {
        _ = timeout(CATCH_UP, self.observer.catch_up()).await;
    }

    /// Loads a run and calls `make` on it, on a blocking thread, so that the core loop is not delayed.
    pub(crate) async fn with_run<T: Send + 'static>(
        &self,
        viewer: Viewer,
        job: JobId,
        make: impl FnOnce(&Run, &Viewer) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let permit = Arc::clone(&self.readers).acquire_owned().await;
        let answer = self.ask(&viewer, Question::Live(job)).await;
        let missing = answer.as_ref().err().cloned().unwrap_or_else(|| {
            Problem::not_found(format!("There is no job {job}, or it is older than the history."))
        });
        if answer.is_ok() {
            self.catch_up().await;
        }
        let stored = self.observer.history().stored(job).await;
        let made = spawn_blocking(move || {
            let _permit = permit;
            let run = stored.run(answer.ok().and_then(Answer::into_live));
            run.filter(|run| viewer.sees(&run.summary))
                .map(|run| make(&run, &viewer))
                .ok_or(missing)
        });
        made.await.map_err(|error| Problem {
            status: StatusCode::INTERNAL_SERVER_ERROR,
            text: format!("Cannot render this page: {error}."),
        })?
    }
}
