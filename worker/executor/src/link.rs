//! The executor's end of the socket.

use std::io::{self, IoSlice, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use allhands_calls::arrays::blob_socket;
use allhands_common::id::WorkerId;
use allhands_common::options::{Isolation, process};
use allhands_common::wire::executor::{
    FromExecutor, HEADER_BYTES, OLDEST_WORKER_VERSION, ToExecutor, VERSION, read_frame,
    read_header, write_frame,
};
use allhands_os::cell::Cell;
use allhands_os::fd_passing;
use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::net::sockopt::set_socket_send_buffer_size;

/// Size of one read, in bytes. Most frames fit.
const READ_BYTES: usize = 16 << 10;

/// Reads up to this size are copied. Otherwise each outcome that a task keeps would pin a whole
/// buffer.
const COPIED_BYTES_MAX: usize = 1 << 10;

/// The size of the socket's send buffer, which holds a few flushes of large outcomes. With the
/// default size, each such flush would stall the tasks until the worker had read it.
const SEND_BUFFER_BYTES: usize = 1 << 20;

/// A connection to the worker, after the handshake.
pub(super) struct Link {
    pub(super) reader: Reader,
    pub(super) writer: Writer,
    pub(super) cell: Cell,
    pub(super) worker: WorkerId,
    pub(super) lanes: u32,
    /// Whether no task may start here while another is blocked.
    pub(super) is_exclusive: bool,
}

/// Connects to `socket` and performs the handshake.
pub(super) fn connect(socket: &Path) -> io::Result<Link> {
    let stream = UnixStream::connect(socket)?;
    // If this fails, sending is only slower.
    _ = set_socket_send_buffer_size(&stream, SEND_BUFFER_BYTES);
    let mut writer = Writer { stream: stream.try_clone()?, head: Vec::new(), bulk: Vec::new() };
    let release = env!("CARGO_PKG_VERSION").to_owned();
    writer.write(&mut FromExecutor::Hello { version: VERSION, release })?;
    let (first, files) = fd_passing::receive(&stream, READ_BYTES)?;
    let mut reader = Reader { stream, unparsed: first.into(), spare_buffer: Vec::new() };
    let Some(ToExecutor::Welcome { version, worker, lanes }) = reader.next()? else {
        return Err(io::Error::other("the handshake got no reply: see the worker's log"));
    };
    if version < OLDEST_WORKER_VERSION {
        let message = format!(
            "the worker speaks protocol version {version}, but this program needs at least \
             {OLDEST_WORKER_VERSION}: upgrade the worker"
        );
        return Err(io::Error::other(message));
    }
    let mut files = files.into_iter();
    let (Some(cell), Some(blob_fd)) = (files.next(), files.next()) else {
        return Err(io::Error::other(
            "the worker's file descriptors did not arrive: either too many files are open \
             (`ulimit -n`), or this is a bug in allhands",
        ));
    };
    let cell = Cell::open(cell).map_err(io::Error::other)?;
    let most = cell.lanes_max();
    if !(1..=most).contains(&lanes) {
        let message = format!(
            "the worker asks for {lanes} task threads, but this program supports 1 to \
             {most}: use the same release of allhands for both"
        );
        return Err(io::Error::other(message));
    }
    blob_socket::set_socket(blob_fd);
    let is_exclusive = process::startup().options.isolation == Some(Isolation::Task);
    Ok(Link { reader, writer, cell, worker, lanes, is_exclusive })
}

/// Reads frames.
pub(super) struct Reader {
    stream: UnixStream,
    /// Bytes that were read and not yet handed out.
    unparsed: Bytes,
    /// An empty buffer, reused for the next read.
    spare_buffer: Vec<u8>,
}

impl Reader {
    /// The next message; `None` once the worker has closed the socket.
    pub(super) fn next(&mut self) -> io::Result<Option<ToExecutor>> {
        loop {
            match self.next_or_signal() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                other => return other,
            }
        }
    }

    /// Like [`Reader::next`], but a signal ends the wait with [`io::ErrorKind::Interrupted`] if
    /// nothing has come.
    pub(super) fn next_or_signal(&mut self) -> io::Result<Option<ToExecutor>> {
        if !self.fill(HEADER_BYTES)? {
            return Ok(None);
        }
        let mut header = [0; HEADER_BYTES];
        header.copy_from_slice(&self.unparsed[..HEADER_BYTES]);
        let (head, bulk) = read_header(header).map_err(io::Error::other)?;
        if !self.fill(HEADER_BYTES + head + bulk)? {
            return Ok(None);
        }
        let mut frame = self.unparsed.split_to(HEADER_BYTES + head + bulk).slice(HEADER_BYTES..);
        let head = frame.split_to(head);
        read_frame(&head, frame).map(Some).map_err(io::Error::other)
    }

    /// Whether [`Reader::next`] can return without blocking.
    pub(super) fn has_frame(&self) -> bool {
        let Some(header) = self.unparsed.first_chunk() else { return false };
        read_header(*header)
            .is_ok_and(|(head, bulk)| self.unparsed.len() >= HEADER_BYTES + head + bulk)
    }

    /// Reads until `bytes` bytes are buffered. Returns `false` if the socket closes first.
    fn fill(&mut self, bytes: usize) -> io::Result<bool> {
        if self.unparsed.len() >= bytes {
            return Ok(true);
        }
        let mut more = std::mem::take(&mut self.spare_buffer);
        more.reserve(bytes.max(READ_BYTES));
        more.extend_from_slice(&self.unparsed);
        while more.len() < bytes {
            match rustix::io::read(&self.stream, spare_capacity(&mut more)) {
                Ok(0) => return Ok(false),
                Ok(_) => {}
                Err(rustix::io::Errno::INTR) if !more.is_empty() => {}
                Err(error) => return Err(error.into()),
            }
        }
        if more.len() <= COPIED_BYTES_MAX {
            self.unparsed = Bytes::copy_from_slice(&more);
            more.clear();
            self.spare_buffer = more;
        } else {
            self.unparsed = more.into();
        }
        Ok(true)
    }

    /// A duplicate of the socket, for watching it close.
    pub(super) fn socket(&self) -> io::Result<OwnedFd> {
        Ok(self.stream.try_clone()?.into())
    }
}

/// Writes frames.
pub(super) struct Writer {
    stream: UnixStream,
    head: Vec<u8>,
    bulk: Vec<Bytes>,
}

impl Writer {
    /// Writes the whole frame of `message`, in one system call if possible.
    pub(super) fn write(&mut self, message: &mut FromExecutor) -> io::Result<()> {
        self.head.clear();
        self.bulk.clear();
        write_frame(message, &mut self.head, &mut self.bulk).map_err(io::Error::other)?;
        let mut parts: Vec<IoSlice<'_>> = Vec::with_capacity(1 + self.bulk.len());
        parts.push(IoSlice::new(&self.head));
        parts.extend(self.bulk.iter().map(|piece| IoSlice::new(piece)));
        let mut left = parts.as_mut_slice();
        while !left.is_empty() {
            match self.stream.write_vectored(left) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => IoSlice::advance_slices(&mut left, written),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
