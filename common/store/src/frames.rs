//! The record format of history files and spool files.
//!
//! ```text
//! checksum u64 | kind u32 | payload bytes u32 | job u64 | milliseconds since 1970 u64 | payload
//! ```
//!
//! Integers are little-endian. The checksum is XXH3 of all that follows it. A payload's layout
//! never changes. A new layout gets a new kind, which older releases copy but do not read.

use std::fs::{File, TryLockError};
use std::path::Path;

use allhands_common::codec::{self, EncodeError};
use allhands_common::id::JobId;
use serde::Serialize;
use twox_hash::XxHash3_64;

/// The payload is a `Summary`.
pub const SUMMARY: u32 = 1;
/// The payload is a `Details`.
pub const DETAILS: u32 = 2;
/// The payload is a `Report`. If a job has several, the latest one applies.
pub const REPORT: u32 = 3;
/// Written by an embedded cluster. The payload is a provisional `Summary`, which applies if the
/// program writes no later one.
pub const INTERIM_SUMMARY: u32 = 4;
/// Written by an embedded cluster. The payload is the path of the socket on which the program
/// serves queries.
pub const SOCKET: u32 = 5;
/// Used in a [spool](crate::spool), the crash journal of recent results. The payload is the owner
/// of the spooled results, and their `Caching` settings.
pub(crate) const SPOOLED_BATCH: u32 = 6;
/// In a spool: the payload is one result.
pub(crate) const SPOOLED_RESULT: u32 = 7;
/// In a spool: the payload is one result, with what its task has read.
pub(crate) const SPOOLED_RESULT_WITH_READS: u32 = 8;

const HEADER_BYTES: usize = 32;

#[derive(Debug, Clone, Copy)]
pub struct Frame<'a> {
    pub kind: u32,
    pub job: JobId,
    pub unix_ms: u64,
    pub payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Reads the frame at the start of `bytes`, if it is complete and intact.
    pub fn read(bytes: &'a [u8]) -> Option<Self> {
        let (checksum, checked) = bytes.split_first_chunk()?;
        let (kind, rest) = checked.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (job, rest) = rest.split_first_chunk()?;
        let (at_ms, rest) = rest.split_first_chunk()?;
        let frame = Self {
            kind: u32::from_le_bytes(*kind),
            job: JobId(u64::from_le_bytes(*job)),
            unix_ms: u64::from_le_bytes(*at_ms),
            payload: rest.get(..u32::from_le_bytes(*length) as usize)?,
        };
        let found = XxHash3_64::oneshot(&bytes[checksum.len()..frame.encoded_len()]);
        (found == u64::from_le_bytes(*checksum)).then_some(frame)
    }

    /// The frames of `bytes`, up to the first incomplete or damaged one.
    pub fn read_all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            Self::read(bytes).inspect(|one| bytes = &bytes[one.encoded_len()..])
        })
    }

    pub const fn encoded_len(&self) -> usize {
        HEADER_BYTES + self.payload.len()
    }
}

/// Whether the program that writes this file still runs.
pub fn is_being_written(path: &Path) -> bool {
    File::open(path)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Encodes a frame.
///
/// # Errors
/// `value` cannot be encoded.
pub fn write(
    kind: u32,
    job: JobId,
    at_ms: u64,
    value: &impl Serialize,
) -> Result<Vec<u8>, EncodeError> {
    let mut bytes = vec![0; HEADER_BYTES];
    codec::encode(value, &mut bytes)?;
    Ok(with_header(kind, job, at_ms, bytes))
}

/// Encodes a frame that belongs to no job.
pub(crate) fn encode_pieces(kind: u32, at_ms: u64, [a, b, c, d, e]: [&[u8]; 5]) -> Vec<u8> {
    with_header(kind, JobId(0), at_ms, [&[0; HEADER_BYTES], a, b, c, d, e].concat())
}

/// Fills in the header, for which `bytes` has room at its start.
fn with_header(kind: u32, job: JobId, at_ms: u64, mut bytes: Vec<u8>) -> Vec<u8> {
    let length = (bytes.len() - HEADER_BYTES) as u32;
    bytes[8..12].copy_from_slice(&kind.to_le_bytes());
    bytes[12..16].copy_from_slice(&length.to_le_bytes());
    bytes[16..24].copy_from_slice(&job.0.to_le_bytes());
    bytes[24..32].copy_from_slice(&at_ms.to_le_bytes());
    let checksum = XxHash3_64::oneshot(&bytes[8..]);
    bytes[..8].copy_from_slice(&checksum.to_le_bytes());
    bytes
}
