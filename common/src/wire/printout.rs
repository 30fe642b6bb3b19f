//! A printout is what a program has printed in a short while. Coordinators store printouts, so
//! this is a format on disk.

use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::bulk::Bulk;
use crate::codec::{self, DecodeError, EncodeError};

/// An upper bound of what a piece takes besides its bytes.
const PIECE_OVERHEAD_BYTES: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stream {
    Out,
    Err,
}

#[derive(Debug, Default)]
pub struct Printout {
    pieces: Vec<(Stream, Bytes)>,
    bytes: usize,
}

impl Printout {
    pub fn push(&mut self, stream: Stream, bytes: &[u8]) {
        self.bytes += bytes.len() + PIECE_OVERHEAD_BYTES;
        self.pieces.push((stream, Bytes::copy_from_slice(bytes)));
    }

    /// An upper bound of the encoded length.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn encode(&self) -> Result<Bulk, EncodeError> {
        let mut encoded = Vec::with_capacity(self.bytes);
        codec::encode(&self.pieces, &mut encoded).map(|()| Bytes::from(encoded).into())
    }

    pub fn decode(encoded: &Bulk) -> Result<Vec<(Stream, Bytes)>, DecodeError> {
        codec::decode(&encoded.bytes)
    }
}
