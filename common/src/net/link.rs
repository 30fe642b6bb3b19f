//! A link: frames of one message type in each direction, in order, over a QUIC stream.
//!
//! Every method is cancel-safe, so both halves can be used in a `select!`. After a cancelled `recv`
//! or `flush`, the next call resumes the work. A cancelled `feed` has queued either the whole frame
//! or nothing.
//!
//! If a sender is dropped without [`LinkSender::finish`], the peer gets an error instead of a clean
//! end, because frames may be missing.

use std::io;
use std::marker::PhantomData;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional, join};

use crate::frame::{Message, newest_version};

mod error;
mod pace;
mod reader;
mod with_bulk;
mod writer;

pub use error::LinkError;
pub(super) use reader::FrameReader;
pub(super) use writer::FrameWriter;

/// Both halves of a link.
#[derive(Debug)]
pub struct Link<Out, In> {
    sender: LinkSender<Out>,
    receiver: LinkReceiver<In>,
}

/// The half that sends.
#[derive(Debug)]
pub struct LinkSender<Out> {
    writer: FrameWriter,
    message_type: PhantomData<fn(Out)>,
}

/// The half that receives.
#[derive(Debug)]
pub struct LinkReceiver<In> {
    reader: FrameReader,
    message_type: PhantomData<fn() -> In>,
}

impl<Out: Message, In: Message> Link<Out, In> {
    pub(super) fn new(writer: FrameWriter, reader: FrameReader) -> Self {
        Self {
            sender: LinkSender { writer, message_type: PhantomData },
            receiver: LinkReceiver { reader, message_type: PhantomData },
        }
    }

    /// The protocol version that both ends speak. Newer messages must not be sent on this link.
    pub fn version(&self) -> u16 {
        newest_version().min(self.receiver.reader.peer_version())
    }

    /// Splits the link, so that sending and receiving can run in separate tasks or arms of a
    /// `select!`.
    pub fn split(self) -> (LinkSender<Out>, LinkReceiver<In>) {
        (self.sender, self.receiver)
    }

    /// The reverse of [`Link::split`].
    pub fn join(sender: LinkSender<Out>, receiver: LinkReceiver<In>) -> Self {
        Self { sender, receiver }
    }

    /// Ends the framing, and copies raw bytes between the peer and `local` until both directions
    /// have ended. Each side must have received the other's last frame before raw bytes reach it.
    pub async fn splice(
        mut self,
        mut local: impl AsyncRead + AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let mut remote = join(self.receiver.reader.raw_stream(), self.sender.writer.raw_stream());
        copy_bidirectional(&mut remote, &mut local).await?;
        // Dropping the link would discard the bytes that are still on their way.
        remote.writer_mut().stopped().await?;
        Ok(())
    }

    /// Sends one frame and flushes; see [`LinkSender::send`].
    pub async fn send(&mut self, message: Out, bulk: Bytes) -> Result<(), LinkError> {
        self.sender.send(message, bulk).await
    }

    /// Receives the next frame; see [`LinkReceiver::recv`].
    pub async fn recv(&mut self) -> Result<Option<(In, Bytes)>, LinkError> {
        self.receiver.recv().await
    }
}

impl<Out: Message> LinkSender<Out> {
    /// Queues one frame until the next [`Self::flush`], so that small frames can share a packet.
    /// Waits only if more than 1 MiB is already queued.
    pub async fn feed(&mut self, message: Out, bulk: Bytes) -> Result<(), LinkError> {
        self.writer.flush_if_full().await?;
        self.writer.enqueue(&message, bulk)
    }

    /// Waits until all queued frames are handed to QUIC. The peer may not have received them yet.
    pub async fn flush(&mut self) -> Result<(), LinkError> {
        self.writer.flush().await
    }

    /// Queues one frame and flushes.
    pub async fn send(&mut self, message: Out, bulk: Bytes) -> Result<(), LinkError> {
        self.feed(message, bulk).await?;
        self.flush().await
    }

    /// Closes this direction gracefully, and waits until the peer has received everything. If the
    /// peer reads nothing, this waits until the connection ends, so use a timeout.
    pub async fn finish(self) -> Result<(), LinkError> {
        self.writer.finish().await
    }
}

impl<In: Message> LinkReceiver<In> {
    /// The next frame, or `None` once the peer has closed the link gracefully. After an error there
    /// is nothing more to receive: drop the link.
    pub async fn recv(&mut self) -> Result<Option<(In, Bytes)>, LinkError> {
        self.reader.read_message().await
    }
}
