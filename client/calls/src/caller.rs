//! A caller takes the calls of a `Parallel` and brings their outcomes. In a program it is the session, in a task it is the
//! worker. Calls work the same in both places, and consist of bytes only.
//!
//! A call writes its arguments into [`Outbox`]s, one for each policy, and finds its outcomes in its [`Inbox`]. The outcome
//! of a `submit` arrives in a [`promise`](crate::promise) instead.

use std::fmt::Debug;
use std::sync::{Arc, MutexGuard};
use std::task::Waker;
use std::time::Duration;

use super::inbox::{Inbox, Mail, Wanted};
use super::outbox::{Notify, Outbox};

/// Takes calls and brings their outcomes.
pub trait Caller: Debug + Send + Sync {
    /// Picks up the changes in `outbox`: new tasks, the seal, consumed outcomes, or a cancellation.
    fn take(&self, outbox: &Arc<Outbox>);

    /// Waits until `inbox` meets `wanted`, or `patience` has passed. May return early.
    fn wait<'a>(
        self: Arc<Self>,
        inbox: &'a Inbox,
        wanted: Wanted,
        patience: Option<Duration>,
    ) -> MutexGuard<'a, Mail>;

    /// Registers `waker` for when `inbox` meets `wanted`. Returns `false` if it already does.
    fn wake_at(self: Arc<Self>, inbox: &Inbox, wanted: Wanted, waker: &Waker) -> bool;
}

impl dyn Caller {
    /// Calls `take` if `notify` asks for it.
    #[inline]
    pub fn tell(&self, notify: Notify, outbox: &Arc<Outbox>) {
        if notify == Notify::Tell {
            self.take(outbox);
        }
    }
}
