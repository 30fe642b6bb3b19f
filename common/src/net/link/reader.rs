//! The receiving half of a QUIC stream.
//!
//! A frame's head (the encoded message) is decoded in place from the received packets. Its bulk
//! (the raw payload) is copied into a buffer of its own, because even a small slice of a packet
//! keeps the whole receive buffer (up to 400 KiB) alive. That copy limits throughput, so a caller
//! that copies the bulk anyway can skip it with `read_scattered`.
//!
//! An invalid frame is a protocol violation, and only this module closes connections for it. A
//! frame of another protocol version does not close the connection, because the refusal must still
//! reach the peer.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use quinn::RecvStream;

use super::LinkError;
use crate::bulk::{self, HasBulk};
use crate::codec;
use crate::frame::{FrameError, HEADER_BYTES, Header, Kind, Message};
use crate::net::cause::CloseCode;
use crate::net::connection::Connection;

/// How many packets are read from the stream at once, under one lock.
const PACKETS_PER_READ: usize = 32;

/// The part of the frame that is being received.
#[derive(Debug)]
enum FrameStage {
    Header,
    Head(Header),
    Bulk(Header, Bytes),
}

/// The receiving half of a stream.
#[derive(Debug)]
pub(in crate::net) struct FrameReader {
    stream: RecvStream,
    /// Packets that were received and not yet parsed.
    packets: VecDeque<Bytes>,
    /// The bytes that an unfinished [`Self::read_exact`] has collected so far.
    partial_read: BytesMut,
    stage: FrameStage,
    /// Collects the bulk as uncopied pieces. Set only during [`Self::read_scattered`].
    scattered_bulk: Option<Box<ScatteredBulk>>,
    /// Bytes received, including incomplete frames.
    received_bytes: u64,
    /// The peer's newest protocol version; 0 before its first frame.
    peer_version: u16,
    connection: Connection,
}

/// The maximum number of uncopied pieces; a mebibyte has about 900. Each piece keeps its whole
/// packet alive, so a peer that sends one byte at a time could otherwise fill the memory.
const UNCOPIED_PIECES_MAX: usize = 1 << 12;

#[derive(Debug, Default)]
struct ScatteredBulk {
    pieces: Vec<Bytes>,
    /// How many pieces at the front have been merged into copies, which keep no packet alive.
    copied_pieces: usize,
    collected_bytes: usize,
}

impl ScatteredBulk {
    fn push(&mut self, piece: Bytes) {
        self.collected_bytes += piece.len();
        self.pieces.push(piece);
        if self.pieces.len() - self.copied_pieces > UNCOPIED_PIECES_MAX {
            let packets = self.pieces.split_off(self.copied_pieces);
            self.pieces.push(packets.concat().into());
            self.copied_pieces += 1;
        }
    }
}

impl FrameReader {
    pub(in crate::net) fn new(stream: RecvStream, connection: &Connection) -> Self {
        Self {
            stream,
            packets: VecDeque::new(),
            partial_read: BytesMut::new(),
            stage: FrameStage::Header,
            scattered_bulk: None,
            received_bytes: 0,
            peer_version: 0,
            connection: connection.clone(),
        }
    }

    pub(super) const fn raw_stream(&mut self) -> &mut RecvStream {
        &mut self.stream
    }

    /// Like [`Self::read_message`], but returns the bulk as slices of the received packets, without
    /// copying.
    pub(super) async fn read_scattered<T: Message>(
        &mut self,
    ) -> Result<Option<(T, Vec<Bytes>)>, LinkError> {
        self.scattered_bulk.get_or_insert_default();
        let Some((message, _)) = self.read_message().await? else { return Ok(None) };
        let pieces = self.scattered_bulk.take().map(|scattered| scattered.pieces);
        Ok(Some((message, pieces.unwrap_or_default())))
    }

    /// Reads the next message and its bulk. Returns `None` if the peer has closed the stream
    /// cleanly.
    pub(in crate::net) async fn read_message<T: Message>(
        &mut self,
    ) -> Result<Option<(T, Bytes)>, LinkError> {
        match self.read_frame(&[T::KIND]).await? {
            Some((_, head, bulk)) => Ok(Some((self.decode(&head)?, bulk))),
            None => Ok(None),
        }
    }

    pub(in crate::net) fn decode<T: Message>(&self, head: &[u8]) -> Result<T, LinkError> {
        codec::decode(head).map_err(|source| {
            self.close_on_violation(LinkError::Decode { peer: self.peer_label(), source })
        })
    }

    /// Distributes a frame's bulk over the fields of its message.
    pub(super) fn attach_bulk<T: HasBulk>(
        &self,
        message: &mut T,
        bulk: Bytes,
    ) -> Result<(), LinkError> {
        bulk::attach(message, bulk).map_err(|source| {
            self.close_on_violation(LinkError::BulkLengthMismatch {
                peer: self.peer_label(),
                source,
            })
        })
    }

    /// Checks that `message` declares as much bulk as was received. Closes the connection if not.
    pub(super) fn check_bulk_length<T: HasBulk>(
        &self,
        message: &mut T,
        bytes: usize,
    ) -> Result<(), LinkError> {
        bulk::check_length(message, bytes).map_err(|source| {
            self.close_on_violation(LinkError::BulkLengthMismatch {
                peer: self.peer_label(),
                source,
            })
        })
    }

    /// Reads the next frame, which must have one of `kinds`. The lengths are checked before
    /// anything is allocated.
    pub(in crate::net) async fn read_frame(
        &mut self,
        kinds: &[Kind],
    ) -> Result<Option<(Kind, Bytes, Bytes)>, LinkError> {
        loop {
            self.stage = match &self.stage {
                FrameStage::Header => {
                    let Some(bytes) = self.read_exact(HEADER_BYTES, false).await? else {
                        return Ok(None);
                    };
                    let header = self.parse_header(&bytes, kinds)?;
                    self.peer_version = header.version();
                    FrameStage::Head(header)
                }
                FrameStage::Head(header) => {
                    let header = *header;
                    let head = self.read_exact(header.head_bytes(), false).await?;
                    FrameStage::Bulk(header, head.ok_or_else(|| self.truncated_error())?)
                }
                FrameStage::Bulk(header, head) => {
                    let header = *header;
                    let head = head.clone();
                    let bulk = if self.scattered_bulk.is_some() {
                        self.read_exact_scattered(header.bulk_bytes()).await?;
                        Bytes::new()
                    } else {
                        let bulk = self.read_exact(header.bulk_bytes(), true).await?;
                        bulk.ok_or_else(|| self.truncated_error())?
                    };
                    self.stage = FrameStage::Header;
                    return Ok(Some((header.kind(), head, bulk)));
                }
            }
        }
    }

    fn parse_header(&self, bytes: &[u8], kinds: &[Kind]) -> Result<Header, LinkError> {
        let mut exact = [0; HEADER_BYTES];
        exact.copy_from_slice(bytes);
        let header = Header::decode(&exact)
            // If several kinds are allowed, the error names the first.
            .and_then(|header| match kinds {
                [expected, ..] if !kinds.contains(&header.kind()) => header.expect_kind(*expected),
                _ => Ok(header),
            });
        header.map_err(|source| {
            let other_version = matches!(source, FrameError::Version { .. });
            let error = LinkError::BadFrame { peer: self.peer_label(), source };
            if other_version { error } else { self.close_on_violation(error) }
        })
    }

    /// Reads exactly `want` bytes. Returns `None` if the stream ends cleanly before any byte is
    /// read. With `copy`, the bytes get their own buffer. Cancel-safe, if the next call has the
    /// same arguments.
    async fn read_exact(&mut self, want: usize, copy: bool) -> Result<Option<Bytes>, LinkError> {
        if want == 0 {
            return Ok(Some(Bytes::new()));
        }
        loop {
            if !copy
                && self.partial_read.is_empty()
                && let Some(packet) = self.packets.front_mut()
                && packet.len() >= want
            {
                return Ok(Some(packet.split_to(want)));
            }
            self.partial_read.reserve(want - self.partial_read.len());
            while self.partial_read.len() < want {
                let Some(packet) = self.packets.front_mut() else {
                    break;
                };
                let piece = packet.split_to(packet.len().min(want - self.partial_read.len()));
                self.partial_read.extend_from_slice(&piece);
                if packet.is_empty() {
                    self.packets.pop_front();
                }
            }
            if self.partial_read.len() == want {
                return Ok(Some(core::mem::take(&mut self.partial_read).freeze()));
            }
            if !self.receive_packets().await? {
                return if self.partial_read.is_empty() {
                    Ok(None)
                } else {
                    Err(self.truncated_error())
                };
            }
        }
    }

    /// Like [`Self::read_exact`], but collects uncopied pieces in `self.scattered_bulk`.
    async fn read_exact_scattered(&mut self, want: usize) -> Result<(), LinkError> {
        loop {
            if let Some(scattered) = &mut self.scattered_bulk {
                while scattered.collected_bytes < want
                    && let Some(packet) = self.packets.front_mut()
                {
                    let piece = packet.split_to(packet.len().min(want - scattered.collected_bytes));
                    scattered.push(piece);
                    if packet.is_empty() {
                        self.packets.pop_front();
                    }
                }
                if scattered.collected_bytes == want {
                    scattered.collected_bytes = 0;
                    return Ok(());
                }
            }
            if !self.receive_packets().await? {
                return Err(self.truncated_error());
            }
        }
    }

    /// Reads more packets from the stream. Returns `false` at its graceful end.
    async fn receive_packets(&mut self) -> Result<bool, LinkError> {
        let mut batch = [const { Bytes::new() }; PACKETS_PER_READ];
        let read = self
            .stream
            .read_chunks(&mut batch)
            .await
            .map_err(|error| LinkError::from_read_error(self.connection.peer_label(), error))?;
        for packet in batch.into_iter().take(read.unwrap_or(0)) {
            self.received_bytes += packet.len() as u64;
            self.packets.push_back(packet);
        }
        Ok(read.is_some())
    }

    pub(super) const fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    pub(super) const fn peer_version(&self) -> u16 {
        self.peer_version
    }

    fn close_on_violation(&self, error: LinkError) -> LinkError {
        let source = core::error::Error::source(&error).map(ToString::to_string);
        self.connection.close(CloseCode::ProtocolViolation, &source.unwrap_or_default());
        error
    }

    fn truncated_error(&self) -> LinkError {
        LinkError::Truncated { peer: self.peer_label() }
    }

    fn peer_label(&self) -> Arc<str> {
        Arc::clone(self.connection.peer_label())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receive_buffer_merges_tiny_pieces_of_a_message_to_limit_its_memory_use() {
        let mut scattered = ScatteredBulk::default();
        let packet = |at: u32| Bytes::from(vec![at as u8; 1200]);
        for at in 0..100_000 {
            scattered.push(packet(at).slice(7..8));
        }
        assert!(scattered.pieces.len() <= UNCOPIED_PIECES_MAX + 100_000 / UNCOPIED_PIECES_MAX + 1);
        assert_eq!(scattered.collected_bytes, 100_000);
        let expected: Vec<u8> = (0..100_000_u32).map(|at| at as u8).collect();
        assert!(scattered.pieces.concat() == expected);
    }
}
