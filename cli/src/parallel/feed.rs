//! Reads commands on a thread, since a pipe may be silent while results arrive.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::thread;

use anyhow::Context;

use super::joblog::Done;
use super::line::{Command, Commands};

/// How many commands are read ahead. One scan of the shared folder serves them all.
const READ_AHEAD: usize = 1024;

pub(super) struct Feed {
    receiver: Receiver<anyhow::Result<Command>>,
    /// A command that was taken too early.
    returned: Option<Command>,
    is_read: bool,
    skipped_count: Arc<AtomicU64>,
}

impl Feed {
    /// The calling thread is unparked whenever there is news.
    pub(super) fn start(commands: Commands, mut done: Done) -> anyhow::Result<Self> {
        let (sender, receiver) = sync_channel(READ_AHEAD);
        let skipped_count = Arc::new(AtomicU64::new(0));
        let (skipped, taker) = (Arc::clone(&skipped_count), thread::current());
        let read = move || {
            for command in commands {
                if command.as_ref().is_ok_and(|command| done.skips(&command.text)) {
                    skipped.fetch_add(1, Ordering::Relaxed);
                } else if sender.send(command).is_ok() {
                    taker.unpark();
                } else {
                    return;
                }
            }
            drop(sender);
            taker.unpark();
        };
        let thread = thread::Builder::new().name("allhands-input".into());
        thread.spawn(read).context("cannot start a thread")?;
        Ok(Self { receiver, returned: None, is_read: false, skipped_count })
    }

    /// The next command, if its line has come.
    pub(super) fn take(&mut self) -> anyhow::Result<Option<Command>> {
        if let Some(command) = self.returned.take() {
            return Ok(Some(command));
        }
        let received = self.receiver.try_recv();
        self.is_read = matches!(received, Err(TryRecvError::Disconnected));
        received.ok().transpose()
    }

    /// Undoes the latest [`Self::take`].
    pub(super) fn put_back(&mut self, command: Command) {
        self.returned = Some(command);
    }

    pub(super) fn has_ended(&self) -> bool {
        self.is_read && self.returned.is_none()
    }

    /// How many commands were left out, because the log has them.
    pub(super) fn skipped_count(&self) -> u64 {
        self.skipped_count.load(Ordering::Relaxed)
    }
}
