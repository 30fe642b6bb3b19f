//! A link: frames of one message type in each direction, in order, over a QUIC stream.
//!
//! Every method is cancel-safe, so both halves can be used in a `select!`. After a dropped `recv`
//! or `flush`, the next call continues where it stopped. A dropped `feed` has queued its whole
//! frame or nothing. A message is never torn.
//!
//! A sender that is dropped without [`LinkSender::finish`] is *abandoned*: its peer gets an error,
//! not the orderly end, because frames may be missing.

use std::marker::PhantomData;

use bytes::Bytes;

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

    /// The halves, for two tasks or two arms of a `select!`.
    pub fn split(self) -> (LinkSender<Out>, LinkReceiver<In>) {
        (self.sender, self.receiver)
    }

    /// The reverse of [`Link::split`].
    pub fn join(sender: LinkSender<Out>, receiver: LinkReceiver<In>) -> Self {
        Self { sender, receiver }
    }

    /// As [`LinkSender::send`].
    pub async fn send(&mut self, message: Out, bulk: Bytes) -> Result<(), LinkError> {
        self.sender.send(message, bulk).await
    }

    /// As [`LinkReceiver::recv`].
    pub async fn recv(&mut self) -> Result<Option<(In, Bytes)>, LinkError> {
        self.receiver.recv().await
    }
}

impl<Out: Message> LinkSender<Out> {
    /// Queues one frame. Several small frames fed in a row leave in one packet with the next
    /// [`Self::flush`]; this waits only when more than 1 MiB is queued already.
    pub async fn feed(&mut self, message: Out, bulk: Bytes) -> Result<(), LinkError> {
        self.writer.flush_if_full().await?;
        self.writer.enqueue(&message, bulk)
    }

    /// Waits until everything fed has been handed to the transport (not: received by the peer).
    pub async fn flush(&mut self) -> Result<(), LinkError> {
        self.writer.flush().await
    }

    /// [`Self::feed`] and [`Self::flush`].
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
