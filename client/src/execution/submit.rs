//! Submitting a single call: to the program's session or, inside a task, to the worker.

use std::any::Any;
use std::ptr;
use std::sync::{Arc, OnceLock};

use allhands_calls::keep_alive::KeepAlives;
use allhands_calls::promise::Promise;
use allhands_calls::submission::{Key, Submission};
use allhands_common::segment::argument_tag;
use allhands_executor as executor;
use allhands_executor::surroundings;
use allhands_scheduler::client::Purpose;
use serde::de::DeserializeOwned;

use super::home::ClusterRef;
use super::{Execution, Untyped, cache_hit};
use crate::cluster::Cluster;
use crate::error::unknown;
use crate::error::{Error, ErrorKind, Finished, Reason, Result, RunError, error_of_end};
use crate::function::call::{Call, Patch};
use crate::function::delayed::Delayed;
use crate::function::entry::Entry;
use crate::prepare::{Offloader, Prepared, caller_of};

/// A longer argument is stored once, as for a `Parallel`.
const OFFLOADED_BYTES_MIN: usize = 1 << 20;

/// Submitted calls share a batch if they have the same function and options.
#[derive(Debug, Clone)]
struct BatchKey {
    entry: &'static Entry,
    patch: Option<Patch>,
}

impl Key for BatchKey {
    fn is_same(&self, other: &dyn Key) -> bool {
        let other: &dyn Any = other;
        other
            .downcast_ref::<Self>()
            .is_some_and(|other| ptr::eq(self.entry, other.entry) && self.patch == other.patch)
    }

    fn group(&self) -> Option<&str> {
        let requested = self.patch.as_ref().and_then(|patch| patch.group.as_deref());
        let of_parallel = || self.patch.as_ref()?.base.as_ref()?.policy.group.as_deref();
        requested.or_else(|| self.entry.task()?.policy.group).or_else(of_parallel)
    }

    fn call(&self) -> Option<&OnceLock<u32>> {
        self.patch.as_ref()?.call()
    }

    fn to_box(&self) -> Box<dyn Key> {
        Box::new(self.clone())
    }
}

fn fail(reason: Reason) -> Error {
    match reason {
        Reason::Cluster(error) => error,
        reason => RunError::new(reason, Finished::default()).into(),
    }
}

impl<R: DeserializeOwned> Delayed<R> {
    /// Submits the call, and returns its [`Execution`] without waiting for the result.
    ///
    /// The call goes to [`Cluster::from_env`](crate::Cluster::from_env), or to the cluster of the
    /// [`Memory`](crate::Memory) that made it.
    ///
    /// The call runs even if nothing waits for it, but only while the program runs. End the program
    /// with [`Cluster::wait_all`], or submit to a [`Cluster::detached`] job.
    ///
    /// ```no_run
    /// # use allhands::delayed;
    /// # fn heavy(n: u64) -> u64 { n }
    /// let one = delayed(heavy)(1).submit()?;
    /// let other = delayed(heavy)(2).retries(3).submit()?;
    /// println!("{}", one.result()? + other.result()?);
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// # Blocking
    ///
    /// Once the program has joined its cluster, `submit` blocks only under back pressure:
    ///
    /// * while many or large calls are waiting for the cluster to accept them;
    /// * while 65,536 calls that cannot share a batch are unfinished. Each key of `defer` and each
    ///   time of `start_at` needs its own batch;
    /// * in a task, while 65,536 of its calls are unfinished. The task frees its slot meanwhile.
    ///
    /// # Errors
    /// The cluster is unavailable, or the call cannot be sent.
    pub fn submit(self) -> Result<Execution<R>> {
        submit(self.call, None).map(Execution::of)
    }
}

impl Cluster {
    /// Submits a call to this cluster. See [`Delayed::submit`].
    ///
    /// # Errors
    /// The session has ended, or the call cannot be sent.
    pub fn submit<R: DeserializeOwned>(&self, call: Delayed<R>) -> Result<Execution<R>> {
        submit(call.call, Some(self)).map(Execution::of)
    }

    /// Waits for all calls that this session has submitted singly, and for all calls that tasks
    /// have made.
    ///
    /// Call this at the end of a program. Otherwise unfinished calls are cancelled when the program
    /// ends.
    ///
    /// ```no_run
    /// use allhands::{Cluster, delayed};
    ///
    /// # fn notify(whom: String) {}
    /// let cluster = Cluster::from_env()?;
    /// cluster.submit(delayed(notify)("Ann".into()))?;
    /// cluster.wait_all()?; // last in the program
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// # Errors
    /// The session has ended, or no leader has reported on its tasks for 30 s. Failed tasks are not
    /// an error here.
    pub fn wait_all(&self) -> Result<()> {
        self.session().wait_all().map_err(unknown)
    }

    /// Cancels this session's job, without waiting.
    ///
    /// All its calls, and the calls that their tasks have made, end as
    /// [`Cancelled`](crate::Cause::Cancelled). So do calls that are submitted later. Other sessions
    /// have their own jobs, and are not affected.
    pub fn cancel(&self, reason: impl Into<String>) {
        let reason = reason.into();
        self.sessions().for_each(|session| session.cancel_job(reason.clone()));
    }

    /// Cancels the unfinished calls in the [`group`](Delayed::group) `name`, from this session and
    /// from its tasks.
    ///
    /// Calls that are submitted to the group later run normally. A call that is shared through
    /// [`memo`](Delayed::memo) or [`defer`](Delayed::defer) keeps running for its other callers.
    pub fn cancel_group(&self, name: &str) {
        self.sessions().for_each(|session| session.cancel_group(name));
    }
}

/// Submits `call` to the cluster `on`, or else to its own or the default one.
pub(super) fn submit(mut call: Call, on: Option<&Cluster>) -> Result<Untyped> {
    if let Some(source) = call.take_error() {
        return Err(fail(Reason::Argument { index: 0, source }));
    }
    let own = call.take_cluster();
    let on = on.or(own.as_ref());
    call.validate(on);
    if executor::is_executor() {
        return Ok(Untyped::new(send(&call, None)?, ClusterRef::none()));
    }
    let cluster = on.map_or_else(Cluster::from_env, |cluster| Ok(cluster.clone()))?;
    match cache_hit::recall(call, &cluster) {
        Ok(hit) => Ok(hit),
        Err(call) => Ok(Untyped::new(send(&call, Some(&cluster))?, ClusterRef::to(cluster))),
    }
}

/// Sends `call` to `cluster` or, with `None`, to the worker of this thread's task.
pub(super) fn send(call: &Call, cluster: Option<&Cluster>) -> Result<Arc<Promise>> {
    if let Some(Purpose::Attach(job)) = cluster.map(|cluster| cluster.session().purpose()) {
        return Err(Error::new(ErrorKind::OthersJob { job }));
    }
    call.patch().map_or(Ok(()), Patch::check).map_err(|wrong| fail(Reason::Option(wrong)))?;
    let name =
        call.function_name().map_err(|source| fail(Reason::Function { index: 0, source }))?;
    let offloader = &mut Offloader::new(Some(OFFLOADED_BYTES_MIN));
    let mut prepared =
        Prepared::new(call, cluster, offloader, &KeepAlives::default(), None).map_err(fail)?;
    let submission = Submission {
        key: &BatchKey { entry: call.entry, patch: call.patch().cloned() },
        function: Some(call.entry),
        codec: call.codec().byte(),
        tag: argument_tag(0, prepared.stand_ins()),
        maps: prepared.maps.take().filter(|_| !prepared.keep_alives.is_empty()),
        keep_alives: std::mem::take(&mut prepared.keep_alives),
        strings: &prepared.strings().collect::<Vec<_>>(),
        needs: call.needs(),
        arrays: call.named(),
        stored_bytes: prepared.stored_bytes(),
    };
    let plane = cluster.and_then(|cluster| cluster.data().data_plane());
    let base = call.patch().and_then(|patch| patch.base.as_deref());
    let listings = plane.zip(base).map(|(plane, base)| plane.persist_trees(&base.env));
    let listings = listings.transpose()?.unwrap_or_default();
    let spec =
        || call.spec(name, [surroundings::environment(plane.is_some()), listings.clone()].concat());
    let taken = caller_of(cluster).submit(submission, &spec);
    taken.map_err(|end| error_of_end(&end).unwrap_or_else(|| Error::new(ErrorKind::Closed)))
}
