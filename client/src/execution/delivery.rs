//! An execution's outcome is delivered by the session in a program, and by the executor in a task.
//!
//! This module chooses between the two for the rest of [`execution`](super).

use std::sync::{Arc, LazyLock};

use allhands_calls::promise::{OutcomeSource, Promise, ResultReference, Settled};
use allhands_calls::running::TaskCallError;
use allhands_common::execution::Awaited;
use allhands_common::id::{ClusterId, TaskId};

use crate::backend::{Link, link, task};
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use crate::init_check;

/// The source of outcomes for a handle that was decoded while this process had no session with the
/// handle's cluster. Each use checks again whether such a session exists.
#[derive(Debug)]
struct SessionlessSource;

impl OutcomeSource for SessionlessSource {
    fn request_outcome(&self, promise: &Arc<Promise>) {
        match Cluster::by_id(promise.cluster()) {
            Some(cluster) => cluster.link().caller().request_outcome(promise),
            None => promise.settle(Settled::NoSession),
        }
    }

    fn find_promise(&self, _: Awaited) -> Result<Arc<Promise>, bool> {
        Err(false)
    }

    fn withdraw_request(&self, _: &Promise) {}

    fn release(&self, _: TaskId) {}

    fn cancel(&self, promise: &Promise) -> bool {
        Cluster::by_id(promise.cluster())
            .is_some_and(|cluster| cluster.link().caller().cancel(promise))
    }

    fn fetch_large_result(&self, promise: &Arc<Promise>, reference: ResultReference) {
        link::fetch_large_result(promise, reference);
    }

    fn is_outdated(&self, promise: &Promise) -> bool {
        Cluster::by_id(promise.cluster())
            .is_some_and(|cluster| cluster.link().caller().is_outdated(promise))
    }

    fn mark_read(&self, promise: &Arc<Promise>) -> bool {
        Cluster::by_id(promise.cluster())
            .is_none_or(|cluster| cluster.link().caller().mark_read(promise))
    }
}

/// The source of outcomes for executions without a session.
pub(super) fn sessionless_source() -> Arc<dyn OutcomeSource> {
    static SOURCE: LazyLock<Arc<dyn OutcomeSource>> = LazyLock::new(|| Arc::new(SessionlessSource));
    Arc::clone(&SOURCE)
}

/// Keeps an execution's session open, so that its outcome can arrive. A session ends with its last
/// `Cluster` handle.
#[derive(Debug, Clone)]
pub(crate) struct ClusterKeepAlive(Option<Cluster>);

impl ClusterKeepAlive {
    /// Keeps `cluster` alive.
    pub(crate) const fn new(cluster: Cluster) -> Self {
        Self(Some(cluster))
    }

    /// Keeps `source` alive, if it is a session.
    pub(super) fn of_source(source: &Arc<dyn OutcomeSource>) -> Self {
        Self(Cluster::by_source(source))
    }

    /// Keeps nothing alive.
    pub(crate) const fn none() -> Self {
        Self(None)
    }

    pub(crate) const fn cluster(&self) -> Option<&Cluster> {
        self.0.as_ref()
    }
}

/// The source of outcomes for a decoded handle that names `cluster`. A zero id means that the
/// cluster is not known.
pub(crate) fn source_for_handle(cluster: ClusterId) -> (Arc<dyn OutcomeSource>, ClusterKeepAlive) {
    if task::is_running() {
        return (task::caller(), ClusterKeepAlive::none());
    }
    match Cluster::by_id(cluster) {
        Some(running) => (running.link().caller(), ClusterKeepAlive::new(running)),
        None => (sessionless_source(), ClusterKeepAlive::none()),
    }
}

/// The error for a task that cannot submit a call or wait for an outcome.
pub(super) fn in_task_error(error: TaskCallError) -> Error {
    Error::new(ErrorKind::InTask(error.to_string()))
}

/// The error for an execution when this process has no session with the execution's cluster.
pub(super) fn no_session_error(cluster: ClusterId) -> Error {
    match init_check::executor_arguments() {
        Err(error) => error,
        Ok(_) => Error::new(ErrorKind::NoSession { cluster, others: Link::exists_any() }),
    }
}
