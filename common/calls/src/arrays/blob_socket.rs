//! The executor's side of its worker's blob socket. Through it, an executor borrows files to map,
//! and stores large results and the arrays that tasks put or write.
//!
//! Any thread may send a request. Each request carries its own socket for the reply.

use std::cell::Cell;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, IoSlice, PipeWriter, Write as _};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Once, OnceLock};
use std::thread;

use allhands_common::blob::{BlobRef, Content, FileRef};
use allhands_common::codec;
use allhands_common::failure::Cause;
use allhands_common::options::process;
use allhands_common::wire::executor::{
    BLOB_REQUEST_BYTES_MAX, BlobReply, BlobRequest, RELEASE_MAPPED_BLOBS, StartedTaskRef,
    WRITERS_MAX,
};
use allhands_os::fd_passing;
use allhands_os::open_files;
use allhands_os::own_threads;
use allhands_store::map::FileRange;
use allhands_store::pieces::PiecesWriter;
use rustix::fs::{
    FallocateFlags, MemfdFlags, Mode, OFlags, SealFlags, fallocate, fcntl_add_seals, memfd_create,
};
use rustix::process::geteuid;

use crate::arrays::cache;

/// The executor's end of the blob socket.
static SOCKET: OnceLock<OwnedFd> = OnceLock::new();

/// Sets the socket for all requests of this process.
pub fn set_socket(socket: OwnedFd) {
    _ = SOCKET.set(socket);
}

/// Starts, once, a thread that empties the cache of mappings whenever the worker sends
/// `RELEASE_MAPPED_BLOBS`.
fn start_eviction_listener(socket: &'static OwnedFd) {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let thread = thread::Builder::new().name("allhands-maps".into()).stack_size(64 << 10);
        let listen = move || {
            while let Ok((message, _)) = fd_passing::receive(socket, RELEASE_MAPPED_BLOBS.len())
                && message == RELEASE_MAPPED_BLOBS
            {
                cache::clear();
            }
        };
        // If the thread cannot start, the worker must wait until the cache evicts the mappings by
        // itself.
        _ = own_threads::spawn(thread, listen);
    });
}

/// An open file that the worker has passed to this executor, holding a part of an array.
#[derive(Debug)]
pub struct LentRange {
    /// Which bytes of the blob or source file `file` holds.
    pub byte_range: Range<u64>,
    pub file: FileRange,
    /// The file and its version, if it is a user's file that is used in place instead of being
    /// copied.
    pub in_place_file: Option<FileRef>,
}

/// Borrows a file that holds at least the bytes `range` of `content`.
///
/// # Errors
/// The worker cannot provide the bytes, or this process is not an executor.
pub fn borrow_range(content: Content, range: Range<u64>) -> Result<LentRange, Cause> {
    let Some(socket) = SOCKET.get() else {
        let message = format!(
            "an array of {} bytes is not held by this process: keep the original handle alive \
             while you use a deserialized copy of it",
            content.bytes()
        );
        return Err(Cause::BlobLost { message, blob: None });
    };
    start_eviction_listener(socket);
    let unlent = |what: &dyn Display| Cause::Unlent { message: format!("{content}: {what}") };
    match round_trip(
        socket,
        &BlobRequest::Borrow { content, start: range.start, end: range.end },
        None,
    ) {
        Ok((BlobReply::Lent { start, end, offset, in_place: in_place_file }, Some(file)))
            if start <= range.start && range.end <= end =>
        {
            let file = FileRange { file, offset, bytes: end - start };
            Ok(LentRange { byte_range: start..end, file, in_place_file })
        }
        Ok((BlobReply::Lent { .. }, Some(_))) => Err(unlent(
            &"the worker provided the wrong part of the array: this is a bug in allhands",
        )),
        Ok((BlobReply::Refused(cause), _)) => Err(cause),
        Ok((BlobReply::Lent { .. } | BlobReply::Stored(_) | BlobReply::Room(_), _)) => Err(unlent(
            &"the worker's reply lacks the array's file descriptor: are too many files open?",
        )),
        Err(error) => Err(unlent(&error)),
    }
}

/// Stores an array in the worker's blob store, for a task that has called `put`.
///
/// # Errors
/// Memory or the worker's store has no room for the bytes.
pub fn store_array(task: StartedTaskRef, array: &[u8]) -> Result<BlobRef, Cause> {
    send_to_store(task, &[array], false).inspect_err(|cause| note_refusal(task, cause))
}

thread_local! {
    /// The last task on this thread whose array the worker could not store, and why.
    static LAST_REFUSAL: Cell<Option<(StartedTaskRef, Cause)>> = const { Cell::new(None) };
}

fn note_refusal(task: StartedTaskRef, cause: &Cause) {
    if matches!(cause, Cause::Unlent { .. }) {
        LAST_REFUSAL.set(Some((task, cause.clone())));
    }
}

/// Takes the reason why the worker could not store an array of `task`, if that has happened.
pub fn take_refusal(task: StartedTaskRef) -> Option<Cause> {
    LAST_REFUSAL.take().and_then(|(refused, cause)| (refused == task).then_some(cause))
}

/// Hands a task's large result, which consists of `pieces`, to the worker.
///
/// # Errors
/// As for [`store_array`].
pub fn store_result(task: StartedTaskRef, pieces: &[&[u8]]) -> Result<BlobRef, Cause> {
    send_to_store(task, pieces, true)
}

/// Lets go of an array that `task` has stored, which would otherwise stay until the task ends.
pub fn release(task: StartedTaskRef, blob: BlobRef) {
    // Without its worker, this process is about to end.
    _ = SOCKET.get().map(|socket| round_trip(socket, &BlobRequest::Release { task, blob }, None));
}

/// How many more bytes the worker's store takes without evicting a cached result.
pub fn room_in_store() -> u64 {
    match SOCKET.get().map(|socket| round_trip(socket, &BlobRequest::Room, None)) {
        Some(Ok((BlobReply::Room(bytes), _))) => bytes,
        _ => 0,
    }
}

fn send_to_store(
    task: StartedTaskRef,
    pieces: &[&[u8]],
    as_result: bool,
) -> Result<BlobRef, Cause> {
    let bytes = pieces.iter().map(|piece| piece.len() as u64).sum();
    let failed = |error: io::Error| Cause::BadResult {
        message: format!(
            "sending {bytes} bytes to the worker for storage failed: {error}{}",
            open_files::advice_for_error(&error)
        ),
    };
    let socket = SOCKET.get().ok_or_else(|| failed(io::ErrorKind::NotConnected.into()))?;
    let file =
        write_store_file(pieces).map_or_else(|| write_sealed_memfd(pieces), Ok).map_err(failed)?;
    let request = match as_result {
        true => BlobRequest::Result { task, bytes },
        false => BlobRequest::Deposit { task, bytes },
    };
    blob_ref_from_reply(round_trip(socket, &request, Some(&file)).map_err(failed)?.0)
}

fn blob_ref_from_reply(reply: BlobReply) -> Result<BlobRef, Cause> {
    match reply {
        BlobReply::Stored(reference) => Ok(reference),
        BlobReply::Refused(cause) => Err(cause),
        BlobReply::Lent { .. } | BlobReply::Room(_) => Err(Cause::BadResult {
            message: "unexpected reply from the worker: this is a bug in allhands".into(),
        }),
    }
}

/// An array that the worker stores while it is being written. Dropping it before `finish` discards
/// the array.
#[derive(Debug)]
pub struct BlobStream {
    task: StartedTaskRef,
    pipe_writer: PiecesWriter<PipeWriter>,
    reply_socket: OwnedFd,
    _permit: WriterPermit,
}

/// One of the `WRITERS_MAX` permits of this process to write an array.
#[derive(Debug)]
struct WriterPermit;

static ACTIVE_WRITERS: AtomicUsize = AtomicUsize::new(0);

impl WriterPermit {
    fn try_acquire() -> Result<Self, Cause> {
        let one_more = |writers| (writers < WRITERS_MAX).then_some(writers + 1);
        match ACTIVE_WRITERS.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more) {
            Ok(_) => Ok(Self),
            Err(_) => Err(Cause::BadResult {
                message: format!(
                    "the tasks of this process are already writing {WRITERS_MAX} arrays, which \
                     is the limit: finish some first"
                ),
            }),
        }
    }
}

impl Drop for WriterPermit {
    fn drop(&mut self) {
        ACTIVE_WRITERS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Starts streaming an array from `task` to the worker's store.
///
/// # Errors
/// There is no worker, or this process has too many files open or writes too many arrays.
pub fn open_stream(task: StartedTaskRef) -> Result<BlobStream, Cause> {
    let permit = WriterPermit::try_acquire()?;
    let start = || -> io::Result<BlobStream> {
        let socket = SOCKET.get().ok_or(io::ErrorKind::NotConnected)?;
        let (theirs, mine) = io::pipe()?;
        let request = BlobRequest::Stream { task };
        let reply_socket = send_request(socket, &request, Some(&theirs.into()))?;
        Ok(BlobStream { task, pipe_writer: PiecesWriter::new(mine), reply_socket, _permit: permit })
    };
    start().map_err(|error| stream_error(&error))
}

fn stream_error(error: &io::Error) -> Cause {
    Cause::BadResult { message: format!("sending an array to the worker failed: {error}") }
}

impl BlobStream {
    /// Appends `bytes`.
    ///
    /// # Errors
    /// The worker has no room for the bytes.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), Cause> {
        self.pipe_writer.push(bytes).map_err(|error| self.explain_write_error(&error))
    }

    /// Ends the array and returns its reference.
    ///
    /// # Errors
    /// As [`push`](Self::push).
    pub fn finish(self) -> Result<BlobRef, Cause> {
        let Self { task, pipe_writer, reply_socket, _permit } = self;
        // If the worker has stopped reading, its reply says why.
        _ = pipe_writer.finish();
        blob_ref_from_reply(receive_reply(&reply_socket).map_err(|error| stream_error(&error))?.0)
            .inspect_err(|cause| note_refusal(task, cause))
    }

    /// Explains a failed write, with the worker's refusal if there is one.
    fn explain_write_error(&self, error: &io::Error) -> Cause {
        if error.kind() == io::ErrorKind::BrokenPipe
            && let Ok((BlobReply::Refused(cause), _)) = receive_reply(&self.reply_socket)
        {
            note_refusal(self.task, &cause);
            return cause;
        }
        stream_error(error)
    }
}

/// Writes `pieces` into an unnamed file in the worker's store directory, so that the worker can
/// keep the file without copying it. Returns `None` if permission is lacking or the disk is full:
/// only the worker can free space.
fn write_store_file(pieces: &[&[u8]]) -> Option<OwnedFd> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let store = process::placement().store.as_deref()?;
    let mut file = File::from(rustix::fs::open(store, flags, Mode::RUSR).ok()?);
    let bytes = pieces.iter().map(|piece| piece.len() as u64).sum();
    let stat = file.metadata().ok()?;
    // Some file systems ignore owners and modes.
    if stat.uid() != geteuid().as_raw() || !stat.permissions().readonly() {
        return None;
    }
    fallocate(&file, FallocateFlags::empty(), 0, bytes).ok()?;
    // One write lets the kernel use huge pages.
    let mut slices: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        let written = file.write_vectored(rest).ok().filter(|written| *written > 0)?;
        IoSlice::advance_slices(&mut rest, written);
    }
    Some(file.into())
}

/// Copies `pieces` into a sealed memory file, which the worker can read without copying it first.
fn write_sealed_memfd(pieces: &[&[u8]]) -> io::Result<OwnedFd> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let mut file = File::from(memfd_create("allhands-result", flags)?);
    pieces.iter().try_for_each(|piece| file.write_all(piece))?;
    fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::WRITE)?;
    Ok(file.into())
}

fn round_trip(
    socket: &OwnedFd,
    request: &BlobRequest,
    file: Option<&OwnedFd>,
) -> io::Result<(BlobReply, Option<OwnedFd>)> {
    receive_reply(&send_request(socket, request, file)?)
}

/// Sends `request`. Returns the socket on which the reply arrives.
fn send_request(
    socket: &OwnedFd,
    request: &BlobRequest,
    file: Option<&OwnedFd>,
) -> io::Result<OwnedFd> {
    let (mine, theirs) = fd_passing::pair()?;
    let mut message = Vec::new();
    codec::encode(request, &mut message).map_err(io::Error::other)?;
    let files: Vec<_> = [Some(&theirs), file].into_iter().flatten().map(AsFd::as_fd).collect();
    fd_passing::send(socket, &message, &files)?;
    // `theirs` is closed here. Otherwise this process would wait for ever if the worker died.
    Ok(mine)
}

fn receive_reply(reply: &OwnedFd) -> io::Result<(BlobReply, Option<OwnedFd>)> {
    let (response, files) = fd_passing::receive(reply, BLOB_REQUEST_BYTES_MAX)?;
    if response.is_empty() {
        return Err(io::Error::other("the worker closed the connection without a reply"));
    }
    let reply = codec::decode(&response).map_err(io::Error::other)?;
    Ok((reply, files.into_iter().next()))
}
