//! Frames on their way to an executor. They are written together at the end of a step, or later if
//! the socket is full.

use std::cell::{OnceCell, RefCell};
use std::collections::VecDeque;
use std::io::{self, IoSlice};

use allhands_common::codec::EncodeError;
use allhands_common::wire::executor::{ToExecutor, write_frame};
use bytes::{Buf, Bytes};
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::Notify;

/// Buffers per vectored write.
const IO_SLICES_MAX: usize = 32;

/// Bulk data up to this size is copied behind the frame's head, which is cheaper than a separate
/// buffer.
const COPIED_BYTES_MAX: usize = 4 << 10;

/// The space reserved for each frame, enough for a few small calls. Without it, the encoder would
/// reallocate an empty buffer five times.
const SMALL_FRAME_BYTES: usize = 256;

/// The queue of frames for one executor. It needs no limit, because an executor is given only a few
/// ranges of tasks at a time.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    waiting: RefCell<VecDeque<Bytes>>,
    /// The newest frames, which share one buffer and follow `waiting`.
    tail: RefCell<Vec<u8>>,
    stream: OnceCell<OwnedWriteHalf>,
    has_backlog: Notify,
}

impl Outbox {
    /// Queues `message` for the next [`Outbox::flush`].
    ///
    /// # Errors
    /// When it cannot be encoded.
    pub(super) fn push(&self, message: &mut ToExecutor) -> Result<(), EncodeError> {
        let mut tail = self.tail.borrow_mut();
        let mut bulk = Vec::new();
        let whole = tail.len();
        tail.reserve(SMALL_FRAME_BYTES);
        if let Err(error) = write_frame(message, &mut tail, &mut bulk) {
            tail.truncate(whole);
            return Err(error);
        }
        for piece in bulk {
            if piece.len() <= COPIED_BYTES_MAX {
                tail.extend_from_slice(&piece);
            } else {
                let mut waiting = self.waiting.borrow_mut();
                waiting.push_back(std::mem::take(&mut *tail).into());
                waiting.push_back(piece);
            }
        }
        Ok(())
    }

    /// Sends the queued frames, now or as soon as the socket accepts them.
    pub(super) fn flush(&self) {
        let mut tail = self.tail.borrow_mut();
        if tail.is_empty() && self.waiting.borrow().is_empty() {
            return;
        }
        if !tail.is_empty() {
            self.waiting.borrow_mut().push_back(std::mem::take(&mut *tail).into());
        }
        drop(tail);
        if let Some(stream) = self.stream.get()
            && !self.write(stream)
        {
            self.has_backlog.notify_one();
        }
    }

    /// From now on frames go to `stream`.
    pub(super) fn connect(&self, stream: OwnedWriteHalf) {
        _ = self.stream.set(stream);
    }

    /// Writes queued frames whenever the socket is writable. Never returns.
    pub(super) async fn drain(&self) {
        loop {
            let Some(stream) = self.stream.get().filter(|_| !self.waiting.borrow().is_empty())
            else {
                self.has_backlog.notified().await;
                continue;
            };
            if stream.writable().await.is_err() || self.write(stream) {
                self.has_backlog.notified().await;
            }
        }
    }

    /// Writes without blocking. Returns `true` if the queue is then empty. If the executor has
    /// closed the socket, the queue is discarded.
    fn write(&self, stream: &OwnedWriteHalf) -> bool {
        let mut waiting = self.waiting.borrow_mut();
        while !waiting.is_empty() {
            let mut pieces = [IoSlice::new(&[]); IO_SLICES_MAX];
            let count = waiting.len().min(IO_SLICES_MAX);
            for (piece, bytes) in pieces.iter_mut().zip(waiting.iter()) {
                *piece = IoSlice::new(bytes);
            }
            match stream.try_write_vectored(&pieces[..count]) {
                Ok(written) => advance(&mut waiting, written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
                // The supervisor notices the closed socket when it reads.
                Err(_) => waiting.clear(),
            }
        }
        true
    }
}

fn advance(waiting: &mut VecDeque<Bytes>, mut written: usize) {
    while written > 0 {
        let Some(front) = waiting.front_mut() else {
            return;
        };
        let part = written.min(front.len());
        front.advance(part);
        written -= part;
        if front.is_empty() {
            waiting.pop_front();
        }
    }
}
