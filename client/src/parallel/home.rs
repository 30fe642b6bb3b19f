//! Who runs the calls of a `Parallel`: a cluster, by way of this process's session with it; or, inside a task, the
//! cluster that runs this one, by way of its worker. Everything else about a call is the same in both places.

use std::future::poll_fn;
use std::sync::{Arc, MutexGuard};
use std::task::{Poll, Waker};
use std::time::Duration;

use allhands_common::id::WorkerId;
use allhands_executor as executor;
use allhands_executor::calls::children::Children;
use allhands_session::session::caller::Caller;
use allhands_session::session::data::Data;
use allhands_session::session::inbox::{Inbox, Mail, Wanted};
use allhands_session::session::outbox::{Note, Outbox};

use super::Options;
use super::call::Call;
use crate::cluster::Cluster;
use crate::error::{Finished, RunError};

/// What a task counts on, which does not know its cluster: it has as many calls on their way as keep so many slots busy.
const SLOTS_PRESUMED: u32 = 256;

/// How long a task that only looks whether its calls have ended lets others in: these may need its slot.
const GLANCE: Duration = Duration::from_millis(50);

/// Who runs the calls.
#[derive(Debug)]
pub(super) struct Home {
    caller: Arc<dyn Caller>,
    /// Not known to a task.
    cluster: Option<Cluster>,
}

impl Home {
    /// Where a call goes of which `options` are said, and what comes of it to `inbox`.
    pub(super) fn of(options: &Options, inbox: &Arc<Inbox>) -> Result<Self, RunError> {
        if executor::is_executor() {
            options.check_in_task().map_err(|wrong| RunError::new(wrong, Finished::default()))?;
            return Ok(Self { caller: Arc::new(Children::new(inbox)), cluster: None });
        }
        let cluster = match &options.cluster {
            Some(cluster) => cluster.clone(),
            None => Cluster::from_env()?,
        };
        Ok(Self { caller: Arc::clone(cluster.session()) as _, cluster: Some(cluster) })
    }

    /// Whether they are what the task of this thread has called.
    pub(super) const fn is_task(&self) -> bool {
        self.cluster.is_none()
    }

    /// Where what calls map is provided, and long arguments go. A task has what it maps from its worker, where its calls
    /// find it too.
    pub(super) fn data(&self) -> Option<&Data> {
        self.cluster.as_ref().map(Cluster::data)
    }

    /// Slots of the cluster.
    pub(super) fn slots(&self) -> u32 {
        self.cluster.as_ref().map_or(SLOTS_PRESUMED, Cluster::slots)
    }

    /// What people call a worker of the cluster.
    pub(super) fn worker_name(&self, worker: Option<WorkerId>) -> Option<String> {
        self.cluster.as_ref()?.session().workers().name(worker?)
    }

    /// There is something new in `outbox`, if `note` says so.
    pub(super) fn tell(&self, note: Note, outbox: &Arc<Outbox>) {
        self.caller.tell(note, outbox);
    }
}

impl<R> Call<R> {
    /// Whether nothing more will come of it. A task hears of its calls while it waits for them, so it does, for a moment.
    pub(crate) fn has_ended(&self) -> bool {
        if self.home.is_task() && !self.is_over() {
            drop(self.wait(Wanted::End, Some(GLANCE)));
        }
        self.is_over()
    }

    /// Waits until what is wanted has come, or `patience` has passed. It may return early.
    pub(crate) fn wait(&self, wanted: Wanted, patience: Option<Duration>) -> MutexGuard<'_, Mail> {
        Arc::clone(&self.home.caller).wait(&self.inbox, wanted, patience)
    }

    /// Leaves a waker for when what is wanted comes; `false` when it is there already.
    pub(crate) fn wake_at(&self, wanted: Wanted, waker: &Waker) -> bool {
        Arc::clone(&self.home.caller).wake_at(&self.inbox, wanted, waker)
    }

    /// What is wanted has come.
    pub(super) async fn until(&self, wanted: Wanted) {
        poll_fn(|context| match self.wake_at(wanted, context.waker()) {
            true => Poll::Pending,
            false => Poll::Ready(()),
        })
        .await;
    }
}
