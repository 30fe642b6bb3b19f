//! Frames from an executor. User code may have corrupted its memory, so frames are checked, and
//! buffers grow only as bytes arrive.

use std::io;

use allhands_common::wire::executor::{
    FrameError, FromExecutor, HEADER_BYTES, read_frame, read_header,
};
use bytes::BytesMut;
use tokio::io::AsyncReadExt;
use tokio::net::unix::OwnedReadHalf;

/// The size of one read. It holds the outcomes of several small loads, and a flush of large
/// outcomes takes a few reads.
const READ_BYTES: usize = 64 << 10;

/// Bytes that were read and are not yet a frame.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    buffer: BytesMut,
}

/// The result of one non-blocking read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadStatus {
    /// Bytes may have arrived: read again.
    Progress,
    /// The read would block.
    WouldBlock,
    /// The stream is closed or broken.
    End,
}

impl Inbox {
    /// The next frame of `stream`, or `None` at its end. Cancel-safe.
    pub(super) async fn next(
        &mut self,
        stream: &mut OwnedReadHalf,
    ) -> Result<Option<FromExecutor>, FrameError> {
        loop {
            if let Some(message) = self.take_frame()? {
                return Ok(Some(message));
            }
            self.make_room();
            // Unlike `try_read_buf` this knows that a short read has emptied the socket.
            if !matches!(stream.read_buf(&mut self.buffer).await, Ok(1..)) {
                return Ok(None);
            }
        }
    }

    /// Reads once, without waiting.
    pub(super) fn read(&mut self, stream: &OwnedReadHalf) -> ReadStatus {
        self.make_room();
        match stream.try_read_buf(&mut self.buffer) {
            Ok(0) => ReadStatus::End,
            Ok(_) => ReadStatus::Progress,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => ReadStatus::WouldBlock,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => ReadStatus::Progress,
            Err(_) => ReadStatus::End,
        }
    }

    /// Grows the buffer only when it is nearly full, so that small frames share one allocation. A
    /// buffer per frame would stay allocated for as long as that frame's outcomes are kept.
    fn make_room(&mut self) {
        if self.buffer.capacity() - self.buffer.len() < READ_BYTES / 2 {
            self.buffer.reserve(READ_BYTES);
        }
    }

    /// Removes the next frame from the buffer, if it is complete.
    pub(super) fn take_frame(&mut self) -> Result<Option<FromExecutor>, FrameError> {
        let Some(header) = self.buffer.first_chunk() else {
            return Ok(None);
        };
        let (head, bulk) = read_header(*header)?;
        if let missing @ 1.. = (HEADER_BYTES + head + bulk).saturating_sub(self.buffer.len()) {
            // Growing step by step would copy a large frame several times.
            self.buffer.reserve(missing + READ_BYTES / 2);
            return Ok(None);
        }
        let mut frame = self.buffer.split_to(HEADER_BYTES + head + bulk).freeze();
        let head = frame.split_to(HEADER_BYTES + head).slice(HEADER_BYTES..);
        read_frame(&head, frame).map(Some)
    }
}
