//! Gets blobs from other stores on this machine, as files instead of over the network.
//!
//! A program and the workers on its machine each have a store. Stores of one user and cluster find
//! each other by a socket in their temporary directories. A process that lacks bytes asks there
//! before it tries the network. A neighbour that has the whole blob lends its file; the asking
//! store shares that file, or copies from it if it cannot.
//!
//! ```text
//! requester ── blob's id ──► lender
//!           ◄── whether its file is a store's, length, file; the ids of its chunks ──
//!               (or nothing: it has not got it)
//! ```
//! Neighbours are not trusted: their chunks are hashed before use, like those from the network.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::ops::Range;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_common::blob::{BlobId, BlobRef, ChunkId, Manifest, chunks_covering};
use allhands_common::chain::chain;
use allhands_common::id::ClusterId;
use allhands_common::net::spawn::{JoinSet, spawn_blocking};
use allhands_common::sorted::SortedMap;
use allhands_os::fd_passing;
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_store::blobs::{InUse, Store};
use allhands_store::scratch;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use tokio::net::UnixListener;

/// The most requests that are served at a time.
const REQUESTERS_MAX: usize = 16;

/// The maximum number of neighbours that are asked for one blob. Asking a neighbour takes tens of
/// microseconds.
const NEIGHBOURS_TRIED_MAX: usize = 64;

/// How long a neighbour may take to say whether it has a blob. A stopped process never answers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a neighbour is skipped after it failed to respond.
const UNRESPONSIVE_BACKOFF: Duration = Duration::from_secs(60);

/// The timeout of each read and write on a neighbour's socket.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// The size of a response's header: the `is_store_file` flag and the blob's length.
const RESPONSE_HEADER_BYTES: usize = 9;

const CHUNK_ID_BYTES: usize = 32;

/// A complete blob that one process lends to another as an open file.
#[derive(Debug)]
pub struct LentBlob {
    pub manifest: Arc<Manifest>,
    /// Open for reading. Its content is not evicted while it is open.
    pub file: OwnedFd,
    /// Whether the file belongs to a store, and so is never written again.
    pub is_store_file: bool,
}

/// A source of blobs that other processes on this machine may read.
pub trait Lender: Send + Sync + 'static {
    /// Returns the blob as an open file, if this process has all of it in one file. May block.
    fn lend(&self, blob: BlobId) -> Option<LentBlob>;
}

impl Lender for Store {
    fn lend(&self, blob: BlobId) -> Option<LentBlob> {
        let blob = self.peek(&blob)?;
        let file = blob.lend().unwrap_or_else(|error| {
            tracing::warn!(blob = %blob.id(), error = chain(&error), "cannot share a blob's file with another allhands process on this machine");
            None
        })?;
        Some(LentBlob { manifest: Arc::clone(blob.manifest()), file, is_store_file: true })
    }
}

/// Lets a store borrow blobs from the other stores of this machine, and lend its own. Cheap to
/// clone. Lending stops when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Neighbours {
    store: Store,
    directory: PathBuf,
    socket_name: String,
    /// [`RESPONSE_TIMEOUT`], except in tests.
    response_timeout: Duration,
    /// Neighbours that did not respond, and when each was tried.
    unresponsive: Arc<Mutex<SortedMap<PathBuf, Instant>>>,
    _lending_task: Arc<JoinSet<()>>,
}

impl Neighbours {
    /// Starts lending the blobs of `lender`, and fetching into `store`. `directory` is the path of
    /// a [`scratch::Directory`] of this process; neighbours have theirs beside it. Must be called
    /// inside a tokio runtime.
    ///
    /// # Errors
    /// The socket cannot be created in `directory`.
    pub fn start(
        cluster: ClusterId,
        directory: &Path,
        store: Store,
        lender: Arc<dyn Lender>,
    ) -> io::Result<Self> {
        // A socket's path has to be short.
        let [a, b, c, d, e, f, g, h, ..] = cluster.0;
        let socket_name = format!("blobs-{:016x}", u64::from_le_bytes([a, b, c, d, e, f, g, h]));
        let listener = UnixListener::bind(directory.join(&socket_name))?;
        let mut lends = JoinSet::new();
        lends.spawn(serve_neighbours(listener, lender));
        let directory = directory.to_owned();
        let unresponsive = Arc::default();
        let response_timeout = RESPONSE_TIMEOUT;
        Ok(Self {
            store,
            directory,
            socket_name,
            response_timeout,
            unresponsive,
            _lending_task: Arc::new(lends),
        })
    }

    /// Brings these bytes of a blob into the store, if a neighbour has the blob. The returned guard
    /// keeps them there.
    pub async fn fetch(&self, blob: BlobRef, bytes: Range<u64>) -> Option<InUse> {
        let this = self.clone();
        // A panic counts as not found.
        spawn_blocking(move || this.fetch_blocking(blob, bytes)).await.ok()?
    }

    fn fetch_blocking(&self, blob: BlobRef, bytes: Range<u64>) -> Option<InUse> {
        let mut others = scratch::find_in_siblings(&self.directory, &self.socket_name);
        let mut silent = self.lock_unresponsive();
        silent.retain(|_, asked| asked.elapsed() < UNRESPONSIVE_BACKOFF);
        others.retain(|socket| !silent.contains_key(socket));
        drop(silent);
        others.iter().take(NEIGHBOURS_TRIED_MAX).find_map(|socket| {
            let lent = request_blob(socket, self.response_timeout, blob).unwrap_or_else(|error| {
                // The neighbour's process may just have exited.
                tracing::debug!(?socket, %error, "another allhands process on this machine does not answer a request for a blob");
                if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) {
                    self.lock_unresponsive().insert(socket.clone(), Instant::now());
                }
                None
            })?;
            self.import(&lent, bytes.clone())
        })
    }

    fn lock_unresponsive(&self) -> MutexGuard<'_, SortedMap<PathBuf, Instant>> {
        self.unresponsive.lock()
    }

    /// Hard-links the lent file into the store, or copies the range `bytes` out of it. Returns
    /// `None` if part of the range is still missing afterwards.
    fn import(&self, lent: &LentBlob, bytes: Range<u64>) -> Option<InUse> {
        let manifest = &*lent.manifest;
        let id = lent.manifest.id();
        let _shared = match lent.is_store_file {
            // If the whole file does not fit, the wanted part still may.
            true => self.store.link_lent_file(manifest, lent.file.as_fd()).ok().flatten(),
            false => None,
        };
        let file = lent.file.try_clone().map(File::from).ok()?;
        let blob = self.store.reserve_part(manifest, 0..0).ok()?;
        let gathered = blob.gather_with_file(bytes.clone(), Some(&file));
        let in_use = gathered.inspect_err(|error| {
            tracing::debug!(blob = %id, error = chain(error), "cannot copy a blob from another allhands process on this machine");
        });
        in_use.ok().filter(|in_use| in_use.blob().has_range(bytes))
    }
}

/// Accepts and serves neighbours' requests.
async fn serve_neighbours(listener: UnixListener, lender: Arc<dyn Lender>) {
    let mut responses = JoinSet::new();
    loop {
        while responses.try_join_next().is_some() {}
        if responses.len() >= REQUESTERS_MAX {
            responses.join_next().await;
        }
        let requester = match listener.accept().await {
            Ok((requester, _)) => requester.into_std(),
            Err(error) => {
                // Out of file descriptors. Accepting works again once one is closed.
                tracing::warn!(%error, "cannot accept blob requests from other allhands processes on this machine");
                tokio::time::sleep(IO_TIMEOUT).await;
                continue;
            }
        };
        let lender = Arc::clone(&lender);
        responses.spawn_blocking(move || {
            if let Err(error) = requester.and_then(|requester| respond(requester, &*lender)) {
                tracing::debug!(%error, "cannot answer a blob request from another allhands process on this machine");
            }
        });
    }
}

fn respond(mut requester: UnixStream, lender: &dyn Lender) -> io::Result<()> {
    requester.set_nonblocking(false)?;
    set_timeouts(&requester)?;
    if !is_same_user(requester.as_fd())? {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let mut blob = BlobId([0; 32]);
    requester.read_exact(&mut blob.0)?;
    let Some(LentBlob { manifest, file, is_store_file }) = lender.lend(blob) else { return Ok(()) };
    let mut head = [u8::from(is_store_file); RESPONSE_HEADER_BYTES];
    head[1..].copy_from_slice(&manifest.bytes().to_le_bytes());
    fd_passing::send(&requester, &head, &[file.as_fd()])?;
    requester.write_all(&manifest.chunks().iter().flat_map(|chunk| chunk.0).collect::<Vec<_>>())
}

/// Asks the neighbour at `socket` for all of a blob.
fn request_blob(
    socket: &Path,
    response_timeout: Duration,
    blob: BlobRef,
) -> io::Result<Option<LentBlob>> {
    let wrong = || io::Error::from(io::ErrorKind::InvalidData);
    let mut lender = connect(socket, response_timeout)?;
    lender.write_all(&blob.id.0)?;
    let (head, files) = fd_passing::receive(&lender, RESPONSE_HEADER_BYTES)?;
    set_timeouts(&lender)?;
    let Some((stored, bytes)) = head.split_first() else { return Ok(None) };
    let is_right = bytes == blob.bytes.to_le_bytes();
    let file = files.into_iter().next().filter(|_| is_right).ok_or_else(wrong)?;
    let chunks = chunks_covering(0..blob.bytes).len();
    let mut ids = vec![0; chunks * CHUNK_ID_BYTES];
    lender.read_exact(&mut ids)?;
    let (ids, _) = ids.as_chunks::<CHUNK_ID_BYTES>();
    let manifest = Manifest::new(blob.bytes, ids.iter().map(|id| ChunkId(*id)).collect());
    let manifest = manifest.ok().filter(|manifest| manifest.id() == blob.id).ok_or_else(wrong)?;
    Ok(Some(LentBlob { manifest: Arc::new(manifest), file, is_store_file: *stored != 0 }))
}

/// Connects with `response_timeout` as the timeout of every operation, including the connect: a
/// stopped process's backlog may be full.
fn connect(socket: &Path, response_timeout: Duration) -> io::Result<UnixStream> {
    let family = AddressFamily::UNIX;
    let kind = SocketType::STREAM;
    let flags = SocketFlags::CLOEXEC;
    let lender = rustix::net::socket_with(family, kind, flags, None)?;
    for way in [sockopt::Timeout::Send, sockopt::Timeout::Recv] {
        sockopt::set_socket_timeout(&lender, way, Some(response_timeout))?;
    }
    rustix::net::connect(&lender, &SocketAddrUnix::new(socket)?)?;
    Ok(lender.into())
}

fn set_timeouts(socket: &UnixStream) -> io::Result<()> {
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    socket.set_write_timeout(Some(IO_TIMEOUT))
}

/// Whether the socket's peer runs as the same user. Other users must not read this store's blobs.
fn is_same_user(socket: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(sockopt::socket_peercred(socket)?.uid == rustix::process::geteuid())
}

#[cfg(test)]
mod tests;
