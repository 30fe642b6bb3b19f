//! Submitting a single call: to the program's session or, inside a task, to the worker.

use serde::de::DeserializeOwned;

use super::delivery::ClusterKeepAlive;
use super::send::{into_error, send};
use super::stale::StaleCheck;
use super::{Execution, UntypedExecution, cache_hit};
use crate::backend::task;
use crate::cluster::Cluster;
use crate::env_settings;
use crate::error::{Result, RunFailure};
use crate::function::call::{Call, adopt_results, inherited_inputs, inherits_initializer};
use crate::function::delayed::Delayed;
use crate::payload::Codec;

impl<R: DeserializeOwned> Delayed<R> {
    /// Submits the call, and returns its [`Execution`] without waiting for the result.
    ///
    /// The call goes to [`Cluster::from_env`](crate::Cluster::from_env), or to the cluster of the
    /// [`Memory`](crate::Memory) that made it.
    ///
    /// The call runs even if nothing waits for it, and a program that ends well
    /// [waits](crate::shutdown) for it. To leave it running, submit to a [`Cluster::detached`] job.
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
        submit(self.call, None).map(Execution::from_untyped)
    }
}

impl Cluster {
    /// Submits a call to this cluster. See [`Delayed::submit`].
    ///
    /// # Errors
    /// The session has ended, or the call cannot be sent.
    pub fn submit<R: DeserializeOwned>(&self, call: Delayed<R>) -> Result<Execution<R>> {
        submit(call.call, Some(self)).map(Execution::from_untyped)
    }

    /// Waits for all calls that this session has submitted singly, and for all calls that tasks
    /// have made.
    ///
    /// ```no_run
    /// use allhands::{Cluster, delayed};
    ///
    /// # fn notify(whom: String) {}
    /// let cluster = Cluster::from_env()?;
    /// cluster.submit(delayed(notify)("Ann".into()))?;
    /// cluster.wait_all()?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// # Errors
    /// The session has ended, or no leader has reported on its tasks for 30 s. Failed tasks are not
    /// an error here.
    pub fn wait_all(&self) -> Result<()> {
        Ok(self.link().wait_all()?)
    }

    /// Cancels this session's job, without waiting.
    ///
    /// All its calls, and the calls that their tasks have made, end as
    /// [`Cancelled`](crate::Cause::Cancelled). So do calls that are submitted later. Other sessions
    /// have their own jobs, and are not affected.
    pub fn cancel(&self, reason: impl Into<String>) {
        self.link().cancel_job(&reason.into());
    }

    /// Cancels the unfinished calls in the [`group`](Delayed::group) `name`, from this session and
    /// from its tasks.
    ///
    /// Calls that are submitted to the group later run normally. A call that is shared through
    /// [`memo`](Delayed::memo) or [`defer`](Delayed::defer) keeps running for its other callers.
    pub fn cancel_group(&self, name: &str) {
        self.link().cancel_group(name);
    }
}

/// Submits `call` to the cluster `on`. Without `on`, uses the cluster that the call is bound to, or
/// else the default cluster.
pub(super) fn submit(mut call: Call, on: Option<&Cluster>) -> Result<UntypedExecution> {
    if let Some(source) = call.take_error() {
        return Err(into_error(RunFailure::Argument { index: 0, source }));
    }
    let bound_cluster = call.take_cluster();
    let on = on.or(bound_cluster.as_ref());

    let settings = env_settings::at_startup();
    if !settings.is_empty() && call.overrides().is_none_or(|patch| patch.parallel_options.is_none())
    {
        let cluster = on.map_or_else(Cluster::from_env, |cluster| Ok(cluster.clone()))?;
        if let Some(base) =
            settings.for_single_call(&cluster, call.arguments.cache_key().is_some())?
        {
            call.overrides_mut().parallel_options = Some(base);
        }
    }

    if call.arguments.cache_key().is_some() && call.codec() == Codec::Described {
        let base = call.overrides().and_then(|patch| patch.parallel_options.as_deref());
        let has_initializer = inherits_initializer()
            || base.is_some_and(|base| base.batch_options.surroundings.initializer.is_some());
        if let Some(inputs) = base.map_or_else(inherited_inputs, |base| base.inputs_digest) {
            call.add_to_cache_key(&inputs);
        }
        if has_initializer {
            call.tie_to_build();
        }

        if !task::is_running() {
            let cluster = on.map_or_else(Cluster::from_env, |cluster| Ok(cluster.clone()))?;
            call.tell_of_other_code(&cluster).map_err(into_error)?;
            if call.may_adopt() {
                adopt_results(std::slice::from_mut(&mut call), &cluster).map_err(into_error)?;
            }
        }
    }
    call.validate_cached_result(on);

    let stale_check = StaleCheck::for_call(&call);
    if task::is_running() {
        return Ok(UntypedExecution {
            stale_check,
            ..UntypedExecution::new(send(&call, None)?, ClusterKeepAlive::none())
        });
    }
    let cluster = on.map_or_else(Cluster::from_env, |cluster| Ok(cluster.clone()))?;
    let submitted = match cache_hit::find_cached(call, &cluster) {
        Ok(hit) => hit,
        Err(call) => {
            UntypedExecution::new(send(&call, Some(&cluster))?, ClusterKeepAlive::new(cluster))
        }
    };
    Ok(UntypedExecution { stale_check, ..submitted })
}
