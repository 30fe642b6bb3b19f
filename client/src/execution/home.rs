//! Who brings the outcomes of executions: the session of a client with its cluster.
//!
//! What the rest of [`execution`](super) asks of it is all here, so that there may be another.

use std::sync::{Arc, LazyLock};
use std::time::Instant;

use allhands_common::blob::BlobRef;
use allhands_common::execution::Awaited;
use allhands_common::id::{BatchId, ClusterId};
use allhands_executor as executor;
use allhands_executor::calls;
use allhands_executor::tasks::{self, Awaiting, TaskCallError};
use allhands_session::promise::once::Waiter;
use allhands_session::promise::signal::Signal;
use allhands_session::promise::{Home, Promise, Settled};
use allhands_session::session;
use allhands_session::session::thread::any_known;

use super::within;
use crate::cluster::Cluster;
use crate::entered;
use crate::error::{Error, ErrorKind, Result};
use crate::function::delayed::Encoded;

/// Nobody: a handle that was read where nothing is known of its cluster, which may have come since.
#[derive(Debug)]
struct Nowhere;

impl Home for Nowhere {
    fn ask(&self, promise: &Arc<Promise>) {
        match Cluster::known(promise.cluster()) {
            Some(cluster) => cluster.session().await_outcome(promise),
            None => promise.settle(Settled::Homeless),
        }
    }

    fn find(&self, _: Awaited) -> std::result::Result<Arc<Promise>, bool> {
        Err(false)
    }

    fn forget(&self, _: &Promise) {}

    fn let_go(&self, _: BatchId) {}

    fn cancel(&self, promise: &Promise) -> bool {
        Cluster::known(promise.cluster()).is_some_and(|cluster| cluster.session().cancel(promise))
    }

    fn fetch(&self, promise: &Arc<Promise>, reference: BlobRef) {
        session::home::fetch(promise, reference);
    }
}

/// Where nobody brings an outcome.
pub(super) fn nowhere() -> Arc<dyn Home> {
    static HOME: LazyLock<Arc<dyn Home>> = LazyLock::new(|| Arc::new(Nowhere));
    Arc::clone(&HOME)
}

/// What an execution holds so that its outcome can come: the cluster, which ends with the last of its handles.
#[derive(Debug, Clone)]
pub(crate) struct Ties(Option<Cluster>);

impl Ties {
    /// To this cluster.
    pub(crate) const fn to(cluster: Cluster) -> Self {
        Self(Some(cluster))
    }

    /// To nothing.
    pub(crate) const fn none() -> Self {
        Self(None)
    }

    pub(crate) const fn cluster(&self) -> Option<&Cluster> {
        self.0.as_ref()
    }
}

/// The home of executions that are read here and name `cluster`, or nobody (zero).
pub(crate) fn of_read(cluster: ClusterId) -> (Arc<dyn Home>, Ties) {
    if executor::is_executor() {
        return (calls::home(), Ties::none());
    }
    match Cluster::known(cluster) {
        Some(known) => (Arc::clone(known.session()) as _, Ties::to(known)),
        None => (nowhere(), Ties::none()),
    }
}

/// Sends a call: to `on`, or where calls go that say nothing.
///
/// # Errors
/// It cannot be sent, or there is nobody to send it to.
pub(crate) fn submit(call: &Encoded<'_>, on: Option<&Cluster>) -> Result<(Arc<Promise>, Ties)> {
    if executor::is_executor() {
        return Ok((within::submit(call)?, Ties::none()));
    }
    let cluster = cluster(on)?;
    let promise = cluster.send(call)?;
    Ok((promise, Ties::to(cluster)))
}

/// Where a call goes.
///
/// # Errors
/// Nobody says it, and what the environment names cannot be had.
pub(super) fn cluster(on: Option<&Cluster>) -> Result<Cluster> {
    on.map_or_else(Cluster::from_env, |cluster| Ok(cluster.clone()))
}

/// Waits in this thread until `signal` is given, for one of `on`, or until `deadline` has passed: `false`.
///
/// # Errors
/// The task of this thread cannot wait, or was cancelled.
pub(crate) fn park(
    signal: &Arc<Signal>,
    on: impl FnOnce() -> Vec<Awaited>,
    deadline: Option<Instant>,
) -> std::result::Result<bool, TaskCallError> {
    if executor::is_executor() {
        let on = on();
        // What is on its way already comes without a word.
        if !on.is_empty() {
            return calls::park(signal, on, deadline);
        }
    }
    Ok(signal.wait(deadline))
}

/// Notes that a future awaits the outcomes of `promises`, until what is returned is dropped: in a task, which lets go of its slot
/// for them.
pub(super) fn awaiting<'a>(promises: impl Iterator<Item = &'a Arc<Promise>>) -> Option<Awaiting> {
    let of = |promise: &'a Arc<Promise>| {
        promise.outer().into_iter().chain([promise]).map(|promise| promise.of())
    };
    executor::is_executor().then(|| tasks::awaiting(promises.flat_map(of).collect::<Vec<_>>()))
}

/// Whether what awaits an outcome on this thread, that is not here, is polled again when it is; else the thread is to
/// wait for it.
///
/// # Errors
/// It is a task that was cancelled, or, in an executor, no task.
pub(crate) fn is_polled() -> std::result::Result<bool, TaskCallError> {
    if executor::is_executor() { tasks::is_polled() } else { Ok(true) }
}

/// Calls `run` when the outcome of `promise` is there.
pub(super) fn when_done(promise: &Arc<Promise>, run: Box<dyn FnOnce() + Send>) {
    if executor::is_executor() {
        calls::when_done(promise, run);
    } else {
        promise.tell(Waiter::Run(run));
    }
}

/// Whoever is about to look whether the outcome of `promise` is there may have to ask for it first.
pub(super) fn glance(promise: &Arc<Promise>) {
    if executor::is_executor() {
        calls::glance(promise);
    }
}

/// Why the outcome of an execution without a home cannot be had.
pub(super) fn homeless(cluster: ClusterId) -> Error {
    match entered::check() {
        Err(error) => error,
        Ok(_) => Error::new(ErrorKind::Homeless { cluster, others: any_known() }),
    }
}
