//! The sending half of a QUIC stream. Messages (a frame's *head*) are encoded into one growing
//! buffer. Large raw payloads (a frame's *bulk*) are passed to QUIC without a copy.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use quinn::{SendStream, VarInt};

use super::LinkError;
use super::pace::Pacer;
use crate::codec;
use crate::frame::{HEADER_BYTES, Header, Message};
use crate::net::connection::Connection;
use crate::net::spawn::BoxFuture;

/// The queue size at which [`FrameWriter::flush_if_full`] flushes. It is a quarter of QUIC's stream
/// buffer, enough to keep the stream busy.
const QUEUE_BYTES_MAX: usize = 1 << 20;

/// A payload up to this size is copied into the message's buffer, because copying 4 KiB is cheaper
/// than passing QUIC another buffer.
const INLINE_BULK_BYTES_MAX: usize = 4 << 10;

/// The error code for resetting a stream that was dropped unfinished. The peer ignores the number.
const STREAM_RESET_CODE: VarInt = VarInt::from_u32(0);

/// The sending half of a stream. Dropping it without [`Self::finish`] resets the stream.
#[derive(Debug)]
pub(in crate::net) struct FrameWriter {
    stream: SendStream,
    /// The buffer into which new frames are encoded. It is sent after `queue`.
    encode_buffer: Vec<u8>,
    queue: VecDeque<Bytes>,
    /// Bytes in `queue`.
    queued_bytes: usize,
    pacer: Pacer,
    connection: Connection,
}

impl FrameWriter {
    pub(in crate::net) fn new(stream: SendStream, connection: &Connection) -> Self {
        Self {
            stream,
            encode_buffer: Vec::new(),
            queue: VecDeque::new(),
            queued_bytes: 0,
            pacer: Pacer::new(),
            connection: connection.clone(),
        }
    }

    pub(super) const fn raw_stream(&mut self) -> &mut SendStream {
        &mut self.stream
    }

    /// Encodes a frame and appends it to the queue. An error leaves the queue unchanged.
    pub(in crate::net) fn enqueue<T: Message>(
        &mut self,
        message: &T,
        bulk: Bytes,
    ) -> Result<(), LinkError> {
        let start = self.encode_buffer.len();
        self.append_head(start, message, bulk.len())
            .inspect_err(|_| self.encode_buffer.truncate(start))?;
        if bulk.len() <= INLINE_BULK_BYTES_MAX {
            self.encode_buffer.extend_from_slice(&bulk);
        } else {
            self.queue_encode_buffer();
            self.queued_bytes += bulk.len();
            self.queue.push_back(bulk);
        }
        Ok(())
    }

    fn append_head<T: Message>(
        &mut self,
        start: usize,
        message: &T,
        bulk_bytes: usize,
    ) -> Result<(), LinkError> {
        self.encode_buffer.resize(start + HEADER_BYTES, 0);
        codec::encode(message, &mut self.encode_buffer)
            .map_err(|source| LinkError::Encode { peer: self.peer_label(), source })?;
        let head_bytes = self.encode_buffer.len() - start - HEADER_BYTES;
        let header = Header::new(T::KIND, head_bytes, bulk_bytes)
            .map_err(|source| LinkError::Oversized { peer: self.peer_label(), source })?;
        self.encode_buffer[start..start + HEADER_BYTES].copy_from_slice(&header.encode());
        Ok(())
    }

    fn peer_label(&self) -> Arc<str> {
        Arc::clone(self.connection.peer_label())
    }

    fn queue_encode_buffer(&mut self) {
        if !self.encode_buffer.is_empty() {
            self.queued_bytes += self.encode_buffer.len();
            self.queue.push_back(core::mem::take(&mut self.encode_buffer).into());
        }
    }

    pub(in crate::net) async fn flush_if_full(&mut self) -> Result<(), LinkError> {
        if self.queued_bytes + self.encode_buffer.len() < QUEUE_BYTES_MAX {
            Ok(())
        } else {
            self.flush().await
        }
    }

    pub(in crate::net) async fn flush(&mut self) -> Result<(), LinkError> {
        self.queue_encode_buffer();
        while !self.queue.is_empty() {
            self.pacer.ready(self.connection.quinn()).await;
            let written =
                self.stream.write_chunks(self.queue.make_contiguous()).await.map_err(|error| {
                    LinkError::from_write_error(self.connection.peer_label(), error)
                })?;
            self.queue.drain(..written.chunks);
            self.pacer.consume(written.chunks.max(1));
            self.queued_bytes -= written.bytes;
        }
        Ok(())
    }

    pub(in crate::net) fn finish(mut self) -> BoxFuture<'static, Result<(), LinkError>> {
        Box::pin(async move {
            self.flush().await?;
            self.stream
                .finish()
                .map_err(|_| LinkError::AlreadyClosed { peer: self.peer_label() })?;
            match self.stream.stopped().await {
                Ok(None) => Ok(()),
                Ok(Some(_)) => Err(LinkError::PeerStoppedReading { peer: self.peer_label() }),
                Err(error) => {
                    Err(LinkError::from_write_error(self.connection.peer_label(), error.into()))
                }
            }
        })
    }
}

impl Drop for FrameWriter {
    fn drop(&mut self) {
        // Without a reset, quinn would finish the stream, and the peer would mistake the truncation
        // for a clean end. The reset fails harmlessly if the stream is already closed.
        let _ = self.stream.reset(STREAM_RESET_CODE);
    }
}
