//! Sends and receives messages with *bulk* fields: raw bytes that follow the encoded message in the
//! frame.

use bytes::Bytes;

use super::{LinkError, LinkReceiver, LinkSender};
use crate::bulk::{self, HasBulk};
use crate::frame::Message;

impl<Out: Message + HasBulk> LinkSender<Out> {
    /// Like [`LinkSender::feed`], but takes the bulk from the message's fields.
    ///
    /// # Errors
    /// As [`LinkSender::feed`].
    pub async fn feed_message(&mut self, mut message: Out) -> Result<(), LinkError> {
        let bulk = bulk::gather(&mut message);
        self.feed(message, bulk).await
    }
}

impl<In: Message + HasBulk> LinkReceiver<In> {
    /// Like [`LinkReceiver::recv`], but puts the bulk into the message's fields.
    ///
    /// # Errors
    /// As for [`LinkReceiver::recv`], or the bulk does not have the length that the message
    /// declares.
    pub async fn recv_message(&mut self) -> Result<Option<In>, LinkError> {
        let Some((mut message, bulk)) = self.recv().await? else { return Ok(None) };
        self.reader.attach_bulk(&mut message, bulk)?;
        Ok(Some(message))
    }

    /// Bytes received, including incomplete messages.
    pub const fn received_bytes(&self) -> u64 {
        self.reader.received_bytes()
    }

    /// As [`Self::recv_message`], but returns bulk as the pieces in which it arrived, without
    /// copying. The pieces keep whole receive buffers alive, so join them soon, for example with
    /// [`bulk::attach`].
    ///
    /// # Errors
    /// As [`Self::recv_message`].
    pub async fn recv_scattered(&mut self) -> Result<Option<(In, Vec<Bytes>)>, LinkError> {
        let Some((mut message, pieces)) = self.reader.read_scattered().await? else {
            return Ok(None);
        };
        self.reader.check_bulk_length(&mut message, pieces.iter().map(Bytes::len).sum())?;
        Ok(Some((message, pieces)))
    }
}
