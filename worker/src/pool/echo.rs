//! Passes what executors print to their program, through the worker's [`OutputForwarder`].
//!
//! A limited number of lines per second also go to the leader as log notes, for the job's history.
//! If the worker has no link to the program, the program prints those notes instead.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use allhands_agent::{JobClient, SpawnParams};
use allhands_common::net::random;
use allhands_common::wire::direct::PrintedOutput;
use allhands_common::wire::note::Note;
use allhands_variables::ALLHANDS_ECHO;
use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::io::{Errno, ioctl_fionread};
use rustix::pipe::fcntl_setpipe_size;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::handle::ExecutorHandle;
use super::line_sampler::LineSampler;
use super::output::{Stream, Tail};
use crate::output_forwarder::OutputForwarder;

/// A pipe's default capacity, and its enlarged capacity under heavy output. Each round trip to the
/// program carries at most one pipe's contents.
const PIPE_CAPACITIES: [usize; 2] = [64 << 10, 1 << 20];

/// How long output gathers in a pipe after a short read. A reader that woke for each write would
/// cost more than the task that prints.
const GATHER_TIME: Duration = Duration::from_millis(2);

/// After a read of this many bytes there is no such pause, in which the pipe would fill up.
const LONG_READ_BYTES: usize = PIPE_CAPACITIES[0] / 2;

/// Where the output of an executor goes.
#[derive(Clone)]
pub(super) struct Route {
    /// `None` if output reaches the program only as notes through the leader.
    forwarder: Option<Rc<OutputForwarder>>,
    owner: String,
    is_detached: bool,
}

impl Route {
    /// `None` if the program does not want what its tasks print.
    pub(super) fn for_executor(
        spawn: &SpawnParams,
        forwarder: Option<&Rc<OutputForwarder>>,
    ) -> Option<Self> {
        let is_own = forwarder.is_some_and(|forwarder| forwarder.links().is_none());
        let session = spawn.options.surroundings.session;
        let echo = spawn.options.surroundings.variable(ALLHANDS_ECHO);
        let is_wanted = echo.is_some_and(|value| !matches!(value, "" | "0"));
        (is_own || is_wanted).then(|| Self {
            forwarder: forwarder.filter(|_| is_own || session.is_some()).cloned(),
            owner: spawn.owner.clone(),
            is_detached: session.is_some_and(|session| session.is_detached),
        })
    }
}

/// Forwards one output stream of an executor.
pub(super) struct Echo {
    pipe: OwnedFd,
    handle: Rc<ExecutorHandle>,
    route: Route,
    /// Whether bytes have left the pipe that are not printed yet.
    has_unprinted: Cell<bool>,
    flush_requests: mpsc::Sender<oneshot::Sender<()>>,
}

/// The state of [`Echo::listen`].
pub(super) struct Listener {
    flush_requests: mpsc::Receiver<oneshot::Sender<()>>,
    tail: Option<Rc<RefCell<Tail>>>,
    /// The last piece, without its bytes.
    last_piece: PrintedOutput,
    /// `None` in an embedded cluster, whose history keeps no printed lines.
    lines: Option<LineSampler>,
}

impl Echo {
    pub(super) fn new(
        pipe: OwnedFd,
        stream: Stream,
        handle: Rc<ExecutorHandle>,
        route: Route,
        tail: Option<Rc<RefCell<Tail>>>,
    ) -> io::Result<(Self, Listener)> {
        rustix::io::ioctl_fionbio(&pipe, true)?;
        let last_piece = PrintedOutput {
            stream: u64::from_le_bytes(random::bytes()?),
            sequence: 0,
            is_stderr: stream == Stream::Err,
            is_last: false,
            bytes: Bytes::new().into(),
        };
        let is_embedded = route.forwarder.as_ref().is_some_and(|it| it.links().is_none());
        let lines = (!is_embedded).then(|| LineSampler::new(&handle, stream));
        let (flush_requests, asked) = mpsc::channel(1);
        let echo = Self { pipe, handle, route, has_unprinted: Cell::new(false), flush_requests };
        Ok((echo, Listener { flush_requests: asked, tail, last_piece, lines }))
    }

    /// Reads the stream to its end. `tell` gets the notes.
    pub(super) async fn listen(&self, mut listener: Listener, tell: impl AsyncFn(Vec<Note>)) {
        let mut should_gather = false;
        loop {
            let flush = tokio::select! {
                biased;
                flush = listener.flush_requests.recv() => flush,
                () = self.wait_for_output(should_gather) => None,
            };
            let was_resting = flush.is_some() && self.is_executor_idle();
            let (mut bytes, has_ended) = self.read(listener.lines.as_mut());
            should_gather = flush.is_none() && bytes.len() < LONG_READ_BYTES;
            if let Some(tail) = &listener.tail {
                tail.borrow_mut().push(&bytes);
            }
            if self.handle.is_muted.get() {
                bytes.clear();
            }
            let is_last = has_ended || was_resting && self.is_executor_idle();
            if !bytes.is_empty() || is_last && self.has_unprinted.get() || flush.is_some() {
                tell(self.forward(&mut listener, bytes.into(), is_last, flush.is_some()).await)
                    .await;
            }
            if has_ended {
                return self.has_unprinted.set(false);
            }
        }
    }

    /// Waits until the output so far has reached the program, so that it appears before the task's
    /// outcome and before the program exits.
    pub(super) async fn flush(&self) {
        if self.has_unprinted.get() || ioctl_fionread(&self.pipe).is_ok_and(|bytes| bytes > 0) {
            let (done, is_done) = oneshot::channel();
            // The listener signals completion by dropping `done`, also when the stream has ended.
            _ = self.flush_requests.send(done).await;
            _ = is_done.await;
        }
    }

    async fn wait_for_output(&self, should_gather: bool) {
        // The pause only saves wake-ups. No order depends on it, and a flush cuts it short.
        if should_gather {
            sleep(GATHER_TIME).await;
        }

        // Each write to a registered pipe wakes this thread, so it is registered only for the wait.
        // If that fails, the pipe is read after each pause.
        #[expect(deprecated, reason = "its successor is unsafe, for types that are not an OwnedFd")]
        let registered = AsyncFd::with_interest(self.pipe.as_fd(), Interest::READABLE);
        if let Ok(pipe) = registered {
            _ = pipe.readable().await;
        }
    }

    fn is_executor_idle(&self) -> bool {
        self.handle.cell.running_tasks(self.handle.lanes).next().is_none()
    }

    /// Takes all that the pipe has. Also returns whether the stream has ended.
    fn read(&self, lines: Option<&mut LineSampler>) -> (Vec<u8>, bool) {
        let waiting = ioctl_fionread(&self.pipe).unwrap_or(0) as usize;
        if (LONG_READ_BYTES..=PIPE_CAPACITIES[0]).contains(&waiting) {
            // This may fail, because the kernel limits the large pipes of a user.
            _ = fcntl_setpipe_size(&self.pipe, PIPE_CAPACITIES[1]);
        }
        let mut bytes = Vec::with_capacity(waiting.clamp(1, PIPE_CAPACITIES[1]));
        let mut has_ended = false;
        let mut read = || {
            let read = rustix::io::read(&self.pipe, spare_capacity(&mut bytes));
            has_ended = !matches!(read, Ok(1..) | Err(Errno::AGAIN | Errno::INTR));
            read.unwrap_or(0)
        };
        match lines {
            Some(lines) => lines.count(&self.handle, read),
            None => _ = read(),
        }
        (bytes, has_ended)
    }

    /// Forwards `bytes` to the program, and returns the notes to send to the leader.
    async fn forward(
        &self,
        Listener { last_piece, lines, .. }: &mut Listener,
        bytes: Bytes,
        is_last: bool,
        is_flush: bool,
    ) -> Vec<Note> {
        let Route { forwarder, owner, is_detached } = &self.route;
        let is_open = bytes.last().map_or_else(|| self.has_unprinted.get(), |byte| *byte != b'\n');
        let is_news = !bytes.is_empty() || is_last && is_open;
        // Tasks go on while the program prints, so their lines are told apart first.
        let sampled = lines.as_mut().map(|lines| lines.sample(&self.handle, &bytes, is_last));
        self.has_unprinted.set(true);
        let has_arrived = match forwarder {
            Some(forwarder) if is_news => {
                last_piece.sequence += 1;
                last_piece.is_last = is_last;
                let piece = PrintedOutput { bytes: bytes.clone().into(), ..last_piece.clone() };
                let client = JobClient { job: self.handle.job.get(), owner: owner.clone() };
                forwarder.print(&client, *is_detached, &piece).await
            }
            Some(_) | None => false,
        };

        let mut notes = Vec::new();
        let mut has_untold = false;
        if let Some((lines, sampled)) = lines.as_mut().zip(sampled) {
            notes = lines.make_notes(sampled, has_arrived, is_flush || is_last);
            has_untold = lines.has_untold();
        }
        self.has_unprinted.set(is_open && !is_last || has_untold);
        notes
    }
}
