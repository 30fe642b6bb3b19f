//! Connects a `Parallel` to the cluster: through this process's session or, inside a task, through
//! the worker. All other code is the same in both cases.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use allhands_calls::caller::Carrier;
use allhands_calls::inbox::{Inbox, InboxState, WaitCondition};
use allhands_calls::outbox::{Notify, Outbox};
use allhands_common::id::WorkerId;
use allhands_portable::sync::MutexGuard;

use super::Options;
use super::run::Run;
use crate::backend::Link;
use crate::backend::task;
use crate::cluster::Cluster;
use crate::error::{Error, RunError};
use crate::prepare::caller_of;
use crate::unblock;

/// The cluster size to assume inside a task, where the real number of slots is unknown. It
/// determines how many calls may be in flight.
const ASSUMED_SLOTS: u32 = 256;

/// How long a task gives up its slot when it checks whether the calls that it submitted have ended.
/// Those calls may need the slot to run.
const END_CHECK_TIMEOUT: Duration = Duration::from_millis(50);

/// The connection through which a `Parallel` sends its tasks, and the cluster that runs them.
#[derive(Debug)]
pub(super) struct Backend {
    transport: Arc<dyn Carrier>,
    /// `None` inside a task.
    cluster: Option<Cluster>,
}

impl Backend {
    /// The backend for a call with `options`. Its outcomes go to `inbox`.
    pub(super) fn open(options: &Options, inbox: &Arc<Inbox>) -> Result<Self, RunError> {
        if task::is_running() {
            return Ok(Self { transport: caller_of(None).open(inbox), cluster: None });
        }
        let cluster = match &options.cluster {
            Some(cluster) => cluster.clone(),
            None => Cluster::from_env()?,
        };
        let cluster = if options.run_name().is_some() {
            Cluster::from_link(cluster.link().for_named_runs().map_err(Error::from)?)
        } else {
            cluster
        };
        Ok(Self { transport: caller_of(Some(&cluster)).open(inbox), cluster: Some(cluster) })
    }

    /// Whether the calls are made by this thread's task.
    pub(super) const fn is_inside_task(&self) -> bool {
        self.cluster.is_none()
    }

    /// The cluster. `None` in a task.
    pub(super) const fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()
    }

    /// The cluster's link. `None` in a task.
    pub(super) fn link(&self) -> Option<&Link> {
        self.cluster.as_ref().map(Cluster::link)
    }

    /// The number of slots in the cluster. Inside a task, this is an assumed number.
    pub(super) fn slots(&self) -> u32 {
        self.cluster.as_ref().map_or(ASSUMED_SLOTS, Cluster::slots)
    }

    /// The time that a message takes to the leader and back.
    pub(super) fn round_trip(&self) -> Duration {
        self.cluster.as_ref().map_or(Duration::ZERO, |cluster| cluster.link().round_trip())
    }

    /// The display name of a worker.
    pub(super) fn worker_name(&self, worker: Option<WorkerId>) -> Option<String> {
        self.cluster.as_ref()?.link().worker_name(worker?)
    }

    /// Tells the transport that `outbox` has new data to send, if `notify` requires it.
    pub(super) fn notify(&self, notify: Notify, outbox: &Arc<Outbox>) {
        self.transport.notify(notify, outbox);
    }
}

impl Run {
    /// Whether the run is over. Inside a task, this waits briefly first, because a task receives
    /// outcomes only while it waits.
    pub(crate) fn has_ended(&self) -> bool {
        if self.backend.is_inside_task() && !self.is_over() {
            drop(self.wait(WaitCondition::End, Some(END_CHECK_TIMEOUT)));
        }
        self.is_over()
    }

    /// Waits until the condition `wanted` is met, or `timeout` has passed. May return early.
    pub(crate) fn wait(
        &self,
        wanted: WaitCondition,
        timeout: Option<Duration>,
    ) -> MutexGuard<'_, InboxState> {
        let timeout = match self.cancel_if_abandoned() {
            true => timeout.into_iter().chain([unblock::CHECK_INTERVAL]).min(),
            false => timeout,
        };
        Arc::clone(&self.backend.transport).wait(&self.inbox, wanted, timeout)
    }

    /// Cancels the tasks if this thread works for a future that was dropped. Returns whether it
    /// works for one at all.
    pub(super) fn cancel_if_abandoned(&self) -> bool {
        let is_abandoned = unblock::is_abandoned().filter(|_| !self.backend.is_inside_task());
        if is_abandoned == Some(true) {
            self.cancel_from(0);
        }
        is_abandoned.is_some()
    }

    /// Registers `waker` to be woken when the condition `wanted` is met. Returns `false` if the
    /// condition is already met.
    pub(crate) fn wake_when(&self, wanted: WaitCondition, waker: &Waker) -> bool {
        Arc::clone(&self.backend.transport).register_waker(&self.inbox, wanted, waker)
    }

    /// Completes when `wanted` is met.
    pub(super) async fn wait_async(&self, wanted: WaitCondition) {
        poll_fn(|context| match self.wake_when(wanted, context.waker()) {
            true => Poll::Pending,
            false => Poll::Ready(()),
        })
        .await;
    }
}
