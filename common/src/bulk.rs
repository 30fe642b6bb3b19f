//! The *bulk* of a message is its raw payload, such as segments and chunks. The payload is sent
//! after the encoded message, and the codec sees only its length.
//!
//! A type lists its [`Bulk`] fields by implementing [`HasBulk`]. [`gather`] collects their bytes
//! for the frame in that order, and [`attach`] puts them back on the receiving side.

use alloc::vec::Vec;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Bytes that travel outside the codec. Encodes as its length alone.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Bulk {
    declared_len: u32,
    /// The bytes; empty between decoding and [`attach`].
    pub bytes: Bytes,
}

impl From<Bytes> for Bulk {
    fn from(bytes: Bytes) -> Self {
        Self { declared_len: 0, bytes }
    }
}

impl Serialize for Bulk {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let length = u32::try_from(self.bytes.len()).map_err(serde::ser::Error::custom)?;
        serializer.serialize_u32(length)
    }
}

impl<'de> Deserialize<'de> for Bulk {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self { declared_len: u32::deserialize(deserializer)?, bytes: Bytes::new() })
    }
}

impl Bulk {
    /// The payload length that the decoded message declares.
    pub const fn declared_len(&self) -> usize {
        self.declared_len as usize
    }
}

/// A message that can list its bulk fields.
pub trait HasBulk {
    /// Visits every [`Bulk`] of the value, always in the same order.
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk));
}

/// A message's payload does not have the declared length, so the message was damaged or forged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the message declares {announced} payload bytes, but carries {carried}")]
pub struct BulkMismatch {
    announced: usize,
    carried: usize,
}

/// Concatenates the bulk of `message`. Copies only if more than one field is non-empty.
pub fn gather<T: HasBulk>(message: &mut T) -> Bytes {
    let mut parts: Vec<Bytes> = Vec::new();
    message.each_bulk(&mut |bulk| {
        if !bulk.bytes.is_empty() {
            parts.push(bulk.bytes.clone());
        }
    });
    if parts.len() < 2 {
        return parts.pop().unwrap_or_default();
    }
    let mut whole = BytesMut::with_capacity(parts.iter().map(Bytes::len).sum());
    for part in &parts {
        whole.extend_from_slice(part);
    }
    whole.freeze()
}

/// Distributes `bulk` over the fields of a decoded `message`.
///
/// # Errors
/// The lengths that the message declares do not add up to the length of `bulk`.
pub fn attach<T: HasBulk>(message: &mut T, mut bulk: Bytes) -> Result<(), BulkMismatch> {
    let mut announced = 0usize;
    let carried = bulk.len();
    message.each_bulk(&mut |field| {
        let length = field.declared_len as usize;
        announced = announced.saturating_add(length);
        if length <= bulk.len() {
            field.bytes = bulk.split_to(length);
        }
    });
    if announced != carried {
        return Err(BulkMismatch { announced, carried });
    }
    Ok(())
}

/// Checks that the payload lengths in a decoded `message` add up to `carried`, the number of bytes
/// received.
///
/// # Errors
/// The lengths differ.
pub fn check_length<T: HasBulk>(message: &mut T, carried: usize) -> Result<(), BulkMismatch> {
    let mut announced = 0usize;
    message
        .each_bulk(&mut |field| announced = announced.saturating_add(field.declared_len as usize));
    if announced == carried { Ok(()) } else { Err(BulkMismatch { announced, carried }) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Two(Bulk, u8, Bulk);

    impl HasBulk for Two {
        fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
            visit(&mut self.0);
            visit(&mut self.2);
        }
    }

    #[test]
    fn byte_payloads_are_split_from_a_message_for_sending_and_reattached_on_receipt() {
        let mut sent = Two(Bytes::from_static(b"abc").into(), 7, Bytes::from_static(b"de").into());
        let bulk = gather(&mut sent);
        let mut head = Vec::new();
        codec::encode(&sent, &mut head).unwrap();
        assert_eq!((head.as_slice(), bulk.as_ref()), (&[3, 7, 2][..], &b"abcde"[..]));
        let mut got: Two = codec::decode(&head).unwrap();
        attach(&mut got, bulk.clone()).unwrap();
        assert_eq!((got.0.bytes, got.2.bytes), (sent.0.bytes, sent.2.bytes));
        let mut short: Two = codec::decode(&head).unwrap();
        assert!(attach(&mut short, bulk.slice(1..)).is_err());
        assert!(check_length(&mut short, 5).is_ok());
        assert!(check_length(&mut short, 4).is_err());
    }
}
