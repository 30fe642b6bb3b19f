//! Sends and receives messages that have bulk fields. Over QUIC the bulk follows the message in its frame. Inside a
//! process it stays in the message.

use bytes::Bytes;

use super::{LinkError, LinkReceiver, LinkSender, ReceiverKind, SenderKind};
use crate::bulk::{self, Carries};
use crate::frame::Message;

impl<Out: Message + Carries> LinkSender<Out> {
    /// As [`LinkSender::feed`], bulk included.
    ///
    /// # Errors
    /// As [`LinkSender::feed`].
    pub async fn say(&mut self, mut message: Out) -> Result<(), LinkError> {
        let bulk = match self.0 {
            SenderKind::Quic(_) => bulk::gather(&mut message),
            SenderKind::Local(_) => Bytes::new(),
        };
        self.feed(message, bulk).await
    }
}

impl<In: Message + Carries> LinkReceiver<In> {
    /// As [`LinkReceiver::recv`], bulk in place.
    ///
    /// # Errors
    /// As [`LinkReceiver::recv`], and when the bulk is not what the message announces.
    pub async fn hear(&mut self) -> Result<Option<In>, LinkError> {
        let Some((mut message, bulk)) = self.recv().await? else { return Ok(None) };
        match &self.0 {
            ReceiverKind::Quic(reader) => reader.attach(&mut message, bulk)?,
            ReceiverKind::Local(_) => {}
        }
        Ok(Some(message))
    }

    /// Bytes received over the network, including incomplete messages. 0 inside a process.
    pub const fn received(&self) -> u64 {
        match &self.0 {
            ReceiverKind::Quic(reader) => reader.received(),
            ReceiverKind::Local(_) => 0,
        }
    }

    /// As [`Self::hear`], but returns bulk from the network as the pieces in which it arrived, without copying. The
    /// pieces keep whole receive buffers alive, so join them soon, for example with [`bulk::attach`]. There are no
    /// pieces inside a process, or without bulk.
    ///
    /// # Errors
    /// As [`Self::hear`].
    pub async fn hear_scattered(&mut self) -> Result<Option<(In, Vec<Bytes>)>, LinkError> {
        match &mut self.0 {
            ReceiverKind::Quic(reader) => {
                let Some((mut message, pieces)) = reader.scattered().await? else {
                    return Ok(None);
                };
                reader.check(&mut message, pieces.iter().map(Bytes::len).sum())?;
                Ok(Some((message, pieces)))
            }
            ReceiverKind::Local(receiver) => {
                Ok(receiver.message().await?.map(|(message, _)| (message, Vec::new())))
            }
        }
    }
}
