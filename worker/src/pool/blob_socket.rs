//! An executor's blob socket. Over it the executor's threads borrow data to map, and hand in large
//! results and arrays. The worker also uses it to ask the executor to drop cached maps.
//!
//! Each request (`BlobRequest`) carries its own reply socket, so one that waits for the disk or the
//! network delays no other. The serving task ends with the executor.

use std::cell::RefCell;
use std::fmt::Display;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use allhands_agent::ExecutorEvent;
use allhands_common::blob::{BlobRef, Content, FileRef};
use allhands_common::codec;
use allhands_common::failure::Cause;
use allhands_common::id::{BlobId, ExecutorId};
use allhands_common::net::spawn::{JoinSet, spawn_blocking};
use allhands_common::sorted::SortedSet;
use allhands_common::wire::executor::{
    BLOB_REQUEST_BYTES_MAX, BlobReply, BlobRequest, RELEASE_MAPPED_BLOBS, WRITERS_MAX,
};
use allhands_common::wire::history::Observation;
use allhands_os::cell::LANES_MAX;
use allhands_os::fd_passing;
use allhands_store::map::FileRange;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};

use super::handle::{ExecutorHandle, StartedTask};
use crate::blobs::{Blobs, LentRange, Producer};

/// The most requests in progress at once. Each running task has at most one, since it waits for the
/// response.
const REQUESTS_MAX: usize = LANES_MAX as usize;

/// The most arrays that one executor may write at once, including abandoned ones that are still
/// closing. Each occupies a thread of the worker.
const STREAMS_MAX: usize = 2 * WRITERS_MAX;

/// Shorter waits for data are not recorded in the history.
const RECORDED_FETCH_TIME_MIN: Duration = Duration::from_millis(10);

/// A longer wait for data is told to the agent. Shorter ones cost no event.
const SLOW_FETCH_TIME: Duration = Duration::from_millis(250);

type EventSender = mpsc::Sender<(ExecutorId, ExecutorEvent)>;

/// The program's own files that an executor has mapped directly, without a copy in the store.
#[derive(Debug, Default)]
pub(super) struct LentFiles(RefCell<SortedSet<FileRef>>);

impl LentFiles {
    /// The path of one such file that has been modified, if any.
    pub(super) fn find_modified(&self, blobs: &Blobs) -> Option<PathBuf> {
        self.0.borrow().iter().find_map(|file| blobs.path_if_changed(file))
    }
}

/// A request, with the descriptors that came with it.
struct ReceivedRequest {
    request: BlobRequest,
    reply_socket: OwnedFd,
    /// The file or pipe with the data to store.
    file: Option<OwnedFd>,
}

impl ReceivedRequest {
    fn decode(message: &[u8], descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        let request = codec::decode(message).map_err(io::Error::other)?;

        let mut descriptors = descriptors.into_iter();
        let Some(reply_socket) = descriptors.next() else {
            return Err(io::Error::other(
                "an executor process requested data, but passed no socket for the reply; this is \
                 a bug in allhands",
            ));
        };
        Ok(Self { request, reply_socket, file: descriptors.next() })
    }
}

/// An array that its task lets go of before it ends.
struct ReleasedArray {
    producer: Producer,
    blob: BlobId,
}

/// Answers an executor's requests on `blob_socket` until the executor closes it.
///
/// # Errors
/// The socket or a request is damaged. The executor must then be killed.
pub(super) async fn serve(
    blob_socket: OwnedFd,
    blobs: Blobs,
    handle: &Rc<ExecutorHandle>,
    events: &EventSender,
) -> io::Result<()> {
    rustix::io::ioctl_fionbio(&blob_socket, true)?;
    #[expect(deprecated, reason = "its successor is unsafe, for types that are not an OwnedFd")]
    let blob_socket = AsyncFd::with_interest(blob_socket, Interest::READABLE)?;
    let mut store_full = blobs.subscribe_store_full();

    // A stream lasts as long as its task likes, so streams must not use up the room for requests.
    let mut requests = JoinSet::new();
    let mut streams = JoinSet::new();

    loop {
        let receiving = blob_socket.async_io(Interest::READABLE, |socket| {
            fd_passing::receive(socket, BLOB_REQUEST_BYTES_MAX)
        });
        let received = tokio::select! {
            received = receiving => received,
            Ok(()) = store_full.changed() => {
                // If the send fails, the previous notice is still unread, which is enough.
                _ = fd_passing::try_send(&blob_socket, RELEASE_MAPPED_BLOBS, &[]);
                continue;
            }
        };

        let (message, descriptors) = match received {
            Ok(received) => received,
            // The reply socket could not be received, and was closed. The requester notices that.
            Err(error) if error.kind() == io::ErrorKind::QuotaExceeded => {
                tracing::warn!(
                    %error,
                    "cannot serve an executor process's requests for stored data"
                );
                continue;
            }
            Err(error) => return Err(error),
        };
        // An empty message means that the executor has closed the socket.
        if message.is_empty() {
            return Ok(());
        }
        let received = ReceivedRequest::decode(&message, descriptors)?;

        let in_progress = match received.request {
            // Waiting for room could deadlock: the task may end its other streams only later.
            BlobRequest::Stream { .. } => {
                while streams.try_join_next().is_some() {}
                if streams.len() >= STREAMS_MAX {
                    let refusal = BlobReply::Refused(too_many_streams());
                    _ = send_reply(&received.reply_socket, &refusal, None);
                    continue;
                }
                &mut streams
            }
            BlobRequest::Borrow { .. }
            | BlobRequest::Deposit { .. }
            | BlobRequest::Result { .. }
            | BlobRequest::Release { .. }
            | BlobRequest::Room => {
                if requests.len() >= REQUESTS_MAX {
                    requests.join_next().await;
                }
                while requests.try_join_next().is_some() {}
                &mut requests
            }
        };
        in_progress.spawn_local(answer(received, blobs.clone(), Rc::clone(handle), events.clone()));
    }
}

/// Carries out one request, and sends the reply.
async fn answer(
    received: ReceivedRequest,
    blobs: Blobs,
    handle: Rc<ExecutorHandle>,
    events: EventSender,
) {
    let ReceivedRequest { request, reply_socket, file } = received;

    let mut lent_file = None;
    let reply = match request {
        BlobRequest::Borrow { content, start, end } => {
            let (reply, file) = lend(blobs, content, start..end, &handle, &events).await;
            lent_file = file;
            reply
        }
        BlobRequest::Result { task, bytes } if handle.is_only_for_program(task) => {
            let store = Blobs::store_result_for_program;
            store_file(blobs, store, handle.find_task(task), file, bytes).await
        }
        BlobRequest::Deposit { task, bytes } | BlobRequest::Result { task, bytes } => {
            store_file(blobs, Blobs::store_result, handle.find_task(task), file, bytes).await
        }
        BlobRequest::Stream { task } => store_stream(blobs, handle.find_task(task), file).await,
        BlobRequest::Release { task, blob } => {
            let released = handle.find_task(task).map(|StartedTask { attempt, task, .. }| {
                ReleasedArray { producer: Producer { attempt, task }, blob: blob.id }
            });
            release_and_measure(blobs, released).await
        }
        BlobRequest::Room => release_and_measure(blobs, None).await,
    };

    // If the program shortens a file that is mapped in place, the executor crashes. The error can
    // then name the file.
    if let BlobReply::Lent { in_place: Some(file), .. } = &reply {
        handle.lent_files.0.borrow_mut().insert(*file);
    }

    // Sending fails only if the executor is gone.
    _ = send_reply(&reply_socket, &reply, lent_file.as_ref());
}

/// Stores the first `bytes` bytes of a file that a task has handed in.
async fn store_file(
    blobs: Blobs,
    store: fn(&Blobs, Producer, OwnedFd, u64) -> Result<BlobRef, Cause>,
    by: Option<StartedTask>,
    file: Option<OwnedFd>,
    bytes: u64,
) -> BlobReply {
    let start =
        move |(producer, file)| spawn_blocking(move || store(&blobs, producer, file, bytes));
    reply_when_stored(check_deposit(by, file).map(start)).await
}

/// Stores the array that a task writes into a pipe.
async fn store_stream(blobs: Blobs, by: Option<StartedTask>, pipe: Option<OwnedFd>) -> BlobReply {
    let start =
        move |(producer, pipe)| run_on_new_thread(move || blobs.store_from_pipe(producer, pipe));
    reply_when_stored(check_deposit(by, pipe).map(start)).await
}

async fn lend(
    blobs: Blobs,
    content: Content,
    range: Range<u64>,
    handle: &ExecutorHandle,
    events: &EventSender,
) -> (BlobReply, Option<OwnedFd>) {
    let asked = Instant::now();
    // Fetched chunks are held until they are lent.
    let held = match report_if_slow(blobs.fetch(content, range.clone()), handle, events).await {
        Ok(held) => held,
        Err(cause) => return (BlobReply::Refused(cause), None),
    };
    if asked.elapsed() >= RECORDED_FETCH_TIME_MIN
        && let Some(load) = handle.loads.borrow().first()
    {
        let wait_us = asked.elapsed().as_micros() as u64;
        let fetch = ExecutorEvent::Observed(load.attempt, Observation::Fetch { wait_us });
        // The event is dropped if the queue is full, so that the task never waits for the history.
        _ = events.try_send((handle.executor, fetch));
    }
    let lent = spawn_blocking(move || (blobs.lend(content, range), held)).await;
    match lent {
        Ok((Ok(LentRange { start, file: FileRange { file, offset, bytes }, client_file }), _)) => {
            let end = start + bytes;
            (BlobReply::Lent { start, end, offset, in_place: client_file }, Some(file))
        }
        Ok((Err(cause), _)) => (BlobReply::Refused(cause), None),
        Err(error) => (BlobReply::Refused(Cause::Unlent { message: error.to_string() }), None),
    }
}

async fn release_and_measure(blobs: Blobs, released: Option<ReleasedArray>) -> BlobReply {
    let room = spawn_blocking(move || {
        if let Some(ReleasedArray { producer, blob }) = released {
            blobs.release_early(producer, &blob);
        }
        let usage = blobs.store().ok()?.usage();
        Some(usage.quota_bytes.saturating_sub(usage.pinned_bytes))
    });
    BlobReply::Room(room.await.ok().flatten().unwrap_or(0))
}

/// Awaits `fetch`, and lets the agent know for as long as it is slow.
async fn report_if_slow<T>(
    fetch: impl Future<Output = T>,
    handle: &ExecutorHandle,
    events: &EventSender,
) -> T {
    let mut fetch = std::pin::pin!(fetch);
    if let Ok(fetched) = tokio::time::timeout(SLOW_FETCH_TIME, &mut fetch).await {
        return fetched;
    }
    // Sending fails only if the worker's loop has ended.
    _ = events.send((handle.executor, ExecutorEvent::FetchIsSlow)).await;
    let fetched = fetch.await;
    _ = events.send((handle.executor, ExecutorEvent::SlowFetchEnded)).await;
    fetched
}

/// Checks that a request to store data comes from a running task and carries a file.
fn check_deposit(
    by: Option<StartedTask>,
    file: Option<OwnedFd>,
) -> Result<(Producer, OwnedFd), Cause> {
    let bad = |message: &str| Cause::BadResult { message: message.into() };
    let StartedTask { attempt, task, .. } =
        by.ok_or_else(|| bad("the task had already ended or been cancelled"))?;
    let file = file.ok_or_else(|| {
        bad("the executor's message lacks the result's file descriptor; this is a bug in allhands")
    })?;
    Ok((Producer { attempt, task }, file))
}

/// Waits until a deposit is stored, and builds the reply.
async fn reply_when_stored<E: Display>(
    storing: Result<impl Future<Output = Result<Result<BlobRef, Cause>, E>>, Cause>,
) -> BlobReply {
    let stored = match storing {
        Ok(storing) => storing.await,
        Err(cause) => return BlobReply::Refused(cause),
    };
    let stored = stored.unwrap_or_else(|error| {
        tracing::warn!(%error, "the thread that stores a task's result stopped early");
        let message = "the worker was interrupted while storing it: see the worker's log";
        Err(Cause::BadResult { message: message.to_owned() })
    });
    stored.map_or_else(BlobReply::Refused, BlobReply::Stored)
}

/// Runs `job` on a new thread. A user's task controls how long the job takes, so the job must not
/// occupy tokio's limited blocking pool.
async fn run_on_new_thread<T: Send + 'static>(
    job: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    // Sending fails only if the executor is gone.
    let job = move || drop(sender.send(job()));
    thread::Builder::new().name("allhands-array".into()).spawn(job)?;
    receiver.await.map_err(io::Error::other)
}

fn too_many_streams() -> Cause {
    let message = format!(
        "the task's process is already writing {STREAMS_MAX} arrays, which is the limit: finish \
         some first"
    );
    Cause::BadResult { message }
}

fn send_reply(to: &OwnedFd, reply: &BlobReply, file: Option<&OwnedFd>) -> io::Result<()> {
    let mut message = Vec::new();
    codec::encode(reply, &mut message).map_err(io::Error::other)?;
    let files: Vec<_> = file.into_iter().map(AsFd::as_fd).collect();
    fd_passing::try_send(to, &message, &files).map(drop)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use tokio::runtime::Builder;

    use super::*;

    #[test]
    fn storing_a_streamed_array_does_not_occupy_the_tokio_blocking_pool() {
        let runtime = Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            let (mut pipe, writer) = io::pipe().unwrap();
            let storing = tokio::spawn(run_on_new_thread(move || pipe.read(&mut [0])));
            tokio::task::yield_now().await;
            assert_eq!(spawn_blocking(|| 7).await.unwrap(), 7);
            assert!(!storing.is_finished());
            drop(writer);
            assert_eq!(storing.await.unwrap().unwrap().unwrap(), 0);
        });
    }
}
