//! One record of a file of the journal.
//!
//! ```text
//! checksum u64 | kind u32 | payload bytes u32 | job u64 | milliseconds since 1970 u64 | payload
//! ```
//!
//! Integers are little-endian. The checksum is XXH3 of all that follows it. A payload's layout never changes. A new layout gets
//! a new kind, which older releases copy but do not read.

use allhands_common::codec::{self, EncodeError};
use allhands_common::id::JobId;
use serde::Serialize;
use twox_hash::XxHash3_64;

/// The payload is a `Summary`.
pub(crate) const SUMMARY: u32 = 1;
/// The payload is a `Details`.
pub(crate) const DETAILS: u32 = 2;
/// The payload is a `Report`. Of several, the latest counts.
pub(crate) const REPORT: u32 = 3;

const HEADER_BYTES: usize = 32;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Frame<'a> {
    pub(crate) kind: u32,
    pub(crate) job: JobId,
    pub(crate) at_ms: u64,
    pub(crate) payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Reads the frame at the start of `bytes`, if it is complete and intact.
    pub(crate) fn read(bytes: &'a [u8]) -> Option<Self> {
        let (checksum, checked) = bytes.split_first_chunk()?;
        let (kind, rest) = checked.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (job, rest) = rest.split_first_chunk()?;
        let (at_ms, rest) = rest.split_first_chunk()?;
        let frame = Self {
            kind: u32::from_le_bytes(*kind),
            job: JobId(u64::from_le_bytes(*job)),
            at_ms: u64::from_le_bytes(*at_ms),
            payload: rest.get(..u32::from_le_bytes(*length) as usize)?,
        };
        let found = XxHash3_64::oneshot(&bytes[checksum.len()..frame.bytes()]);
        (found == u64::from_le_bytes(*checksum)).then_some(frame)
    }

    /// The frames of `bytes`, up to the first incomplete or damaged one.
    pub(crate) fn all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || Self::read(bytes).inspect(|one| bytes = &bytes[one.bytes()..]))
    }

    pub(crate) const fn bytes(&self) -> usize {
        HEADER_BYTES + self.payload.len()
    }
}

pub(crate) fn write(
    kind: u32,
    job: JobId,
    at_ms: u64,
    value: &impl Serialize,
) -> Result<Vec<u8>, EncodeError> {
    let mut bytes = vec![0; HEADER_BYTES];
    codec::encode(value, &mut bytes)?;
    let length = (bytes.len() - HEADER_BYTES) as u32;
    bytes[8..12].copy_from_slice(&kind.to_le_bytes());
    bytes[12..16].copy_from_slice(&length.to_le_bytes());
    bytes[16..24].copy_from_slice(&job.0.to_le_bytes());
    bytes[24..32].copy_from_slice(&at_ms.to_le_bytes());
    let checksum = XxHash3_64::oneshot(&bytes[8..]);
    bytes[..8].copy_from_slice(&checksum.to_le_bytes());
    Ok(bytes)
}
