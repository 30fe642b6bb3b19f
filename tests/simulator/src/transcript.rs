//! The messages of a client and a worker to a leader, as bytes for fuzzing. Each has a byte for the
//! sender, the length of its head (`u16`, little-endian), the head, and the bulk bytes.

use allhands_common::bulk::{self, HasBulk};
use allhands_common::codec;
use allhands_common::frame::Message;
use allhands_common::wire::client::FromClient;
use allhands_common::wire::worker::FromWorker;
use bytes::Bytes;

/// A message and its bulk bytes.
#[derive(Debug)]
pub enum Sent {
    ByClient(Box<FromClient>, Bytes),
    ByWorker(Box<FromWorker>, Bytes),
}

/// A recorded conversation.
#[derive(Debug, Default)]
pub struct Talk(pub Vec<u8>);

impl Talk {
    pub fn client(&mut self, message: &FromClient) {
        self.say(0, message.clone());
    }

    pub fn worker(&mut self, message: &FromWorker) {
        self.say(1, message.clone());
    }

    fn say<T: Message + HasBulk>(&mut self, who: u8, mut message: T) {
        let bulk = bulk::gather(&mut message);
        let mut head = Vec::new();
        let length =
            codec::encode(&message, &mut head).ok().and_then(|()| head.len().try_into().ok());
        // Skip large messages: they exercise nothing that small ones do not.
        let Some(length): Option<u16> = length else { return };
        self.0.push(who);
        self.0.extend(length.to_le_bytes());
        self.0.extend([&head, &bulk[..]].concat());
    }

    /// Decodes a conversation, up to the first invalid message.
    pub fn read(mut bytes: &[u8]) -> impl Iterator<Item = Sent> + '_ {
        std::iter::from_fn(move || {
            let ([who, low, high], rest) = bytes.split_first_chunk()?;
            let (head, mut rest) =
                rest.split_at_checked(u16::from_le_bytes([*low, *high]).into())?;
            let sent = match who % 2 {
                0 => {
                    let (message, bulk) = take(head, &mut rest)?;
                    Sent::ByClient(message, bulk)
                }
                _ => {
                    let (message, bulk) = take(head, &mut rest)?;
                    Sent::ByWorker(message, bulk)
                }
            };
            bytes = rest;
            Some(sent)
        })
    }
}

fn take<T: Message + HasBulk>(head: &[u8], rest: &mut &[u8]) -> Option<(Box<T>, Bytes)> {
    let mut message: T = codec::decode(head).ok()?;
    let mut announced = 0usize;
    message.each_bulk(&mut |bulk| announced = announced.saturating_add(bulk.declared_len()));
    let (bulk, after) = rest.split_at_checked(announced)?;
    *rest = after;
    Some((Box::new(message), Bytes::copy_from_slice(bulk)))
}
