//! Who takes calls and brings what comes of them: a program's session with its cluster, or, in a task, the worker that runs
//! it. Everything about a call is the same in both places, and everything is bytes.
//!
//! A call writes its arguments into [`Outbox`]s, one for each policy, and finds its outcomes in its
//! [`Inbox`].

use std::fmt::Debug;
use std::sync::{Arc, MutexGuard};
use std::task::Waker;
use std::time::Duration;

use super::Session;
use super::inbox::{Inbox, Mail, Wanted};
use super::outbox::{Note, Outbox};

/// Takes calls, and brings what comes of them.
pub trait Caller: Debug + Send + Sync {
    /// There is something new in `outbox`: calls that go out, their end, outcomes that were consumed, or that nobody
    /// wants it any more.
    fn take(&self, outbox: &Arc<Outbox>);

    /// Waits until what is wanted has come to `inbox`, or `patience` has passed. It may return early.
    fn wait<'a>(
        self: Arc<Self>,
        inbox: &'a Inbox,
        wanted: Wanted,
        patience: Option<Duration>,
    ) -> MutexGuard<'a, Mail>;

    /// Leaves a waker for when what is wanted comes; `false` when it is there already.
    fn wake_at(self: Arc<Self>, inbox: &Inbox, wanted: Wanted, waker: &Waker) -> bool;
}

impl dyn Caller {
    /// The same as `take`, if `note` says that there is something new.
    #[inline]
    pub fn tell(&self, note: Note, outbox: &Arc<Outbox>) {
        if note == Note::Tell {
            self.take(outbox);
        }
    }
}

impl Caller for Session {
    fn take(&self, outbox: &Arc<Outbox>) {
        self.note(outbox);
    }

    fn wait<'a>(
        self: Arc<Self>,
        inbox: &'a Inbox,
        wanted: Wanted,
        patience: Option<Duration>,
    ) -> MutexGuard<'a, Mail> {
        inbox.wait(wanted, patience)
    }

    fn wake_at(self: Arc<Self>, inbox: &Inbox, wanted: Wanted, waker: &Waker) -> bool {
        inbox.wake_at(wanted, waker)
    }
}
