//! The one thread that starts processes.
//!
//! The kernel ties a child's death signal to the *thread* that forked it, so that thread must live
//! as long as the worker. Also, starting a process takes a millisecond, which is too long for the
//! loop.

use std::io;
use std::process::{Child, Command};
use std::sync::mpsc;

use allhands_os::priority;
use tokio::sync::oneshot;

use super::Launch;

/// Hands commands to the thread, which ends when the last handle is dropped.
#[derive(Debug, Clone)]
pub(super) struct Spawner(mpsc::Sender<Request>);

#[derive(Debug)]
struct Request {
    command: Command,
    reply: oneshot::Sender<io::Result<Child>>,
}

impl Spawner {
    /// Starts the spawner thread. If the worker may not lower the priority of other users'
    /// processes later, all executors start at a low priority.
    pub(super) fn start(launch: &Launch) -> io::Result<Self> {
        let starts_low = matches!(launch, Launch::Daemon(stored) if stored.users.least_privileged().is_some())
            && !priority::can_lower_other_users();
        // Unbounded, but it holds at most one request per executor.
        let (requests, received) = mpsc::channel::<Request>();
        std::thread::Builder::new().name("allhands-spawner".into()).spawn(move || {
            if starts_low {
                priority::lower();
            }
            for Request { mut command, reply } in received {
                if let Err(Ok(mut orphan)) = reply.send(command.spawn()) {
                    // The requester is gone.
                    _ = orphan.kill();
                    _ = orphan.wait();
                }
            }
        })?;
        Ok(Self(requests))
    }

    /// # Errors
    /// When the system cannot start it: no such file, no memory, too many processes.
    pub(super) async fn spawn(&self, command: Command) -> io::Result<Child> {
        let (reply, response) = oneshot::channel();
        let gone = || io::Error::other("the worker can no longer start processes: restart it");
        self.0.send(Request { command, reply }).map_err(|_| gone())?;
        response.await.map_err(|_| gone())?
    }
}
