//! The interface through which `Parallel` and `submit` send encoded calls, in Rust and in Python.
//! In a program, the cluster session implements it. Inside a task, the connection to the worker
//! does. Calls work the same in both places.
//!
//! | to | many calls, each outcome read once | one call, whose outcome can be passed on |
//! |---|---|---|
//! | open | [`Caller::open`], and an [`Outbox`] for each function and policy | its [`BatchingKey`](crate::submission::BatchingKey) finds a batch |
//! | append arguments | [`Outbox::push`] | [`Caller::submit`] |
//! | read outcomes | from the [`Inbox`] | from the [`Promise`] |
//! | cancel | [`Outbox::cancel`] | [`OutcomeSource::cancel`] |
//! | detach | impossible: the cluster keeps no outcomes for another reader | drop the promise: the call runs on. With `Policy::detached` it is not cancelled with the task that made it |

use std::fmt::Debug;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use allhands_common::batch_end::BatchEnd;
use allhands_common::policy::BatchSpec;
use allhands_portable::sync::MutexGuard;

use super::inbox::{Inbox, InboxState, WaitCondition};
use super::outbox::{Notify, Outbox};
use super::promise::{OutcomeSource, Promise};
use super::submission::Submission;

/// Accepts calls, and delivers their outcomes.
pub trait Caller: OutcomeSource {
    /// Starts a run: the calls of one `Parallel`, whose outcomes arrive in `inbox`.
    fn open(self: Arc<Self>, inbox: &Arc<Inbox>) -> Arc<dyn Carrier>;

    /// Submits a single call. `spec` is called only if a new batch must be opened. Blocks while too
    /// many calls are in flight.
    ///
    /// # Errors
    /// The session has ended, or the task cannot make calls.
    fn submit(
        self: Arc<Self>,
        call: Submission<'_>,
        spec: &dyn Fn() -> BatchSpec,
    ) -> Result<Arc<Promise>, BatchEnd>;
}

/// Sends the calls in a run's outboxes to the cluster, and delivers their outcomes to its inbox.
pub trait Carrier: Debug + Send + Sync {
    /// Picks up the changes in `outbox`: new tasks, the end of the input, consumed outcomes, or a
    /// cancellation.
    fn collect_changes(&self, outbox: &Arc<Outbox>);

    /// Waits until `inbox` meets the condition `wanted`, or `timeout` has passed. May return early.
    fn wait<'a>(
        self: Arc<Self>,
        inbox: &'a Inbox,
        wanted: WaitCondition,
        timeout: Option<Duration>,
    ) -> MutexGuard<'a, InboxState>;

    /// Registers `waker` to be woken when `inbox` meets `wanted`. Returns `false` if the condition
    /// is already met.
    fn register_waker(self: Arc<Self>, inbox: &Inbox, wanted: WaitCondition, waker: &Waker)
    -> bool;
}

impl dyn Carrier {
    /// Calls `collect_changes` if `notify` is `Needed`.
    #[inline]
    pub fn notify(&self, notify: Notify, outbox: &Arc<Outbox>) {
        if notify == Notify::Needed {
            self.collect_changes(outbox);
        }
    }
}
