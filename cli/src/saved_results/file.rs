//! The file of exported results. `docs/internals/export-format.md` describes it in full.
//!
//! ```text
//! file     "allhands results" | version u32 | record... | end record
//! record   kind u8 | length u32 | payload | checksum [32]
//! ```
//! Each checksum covers the previous one, so records cannot be lost or swapped unnoticed. A blob's
//! record has its id and length, and is followed by its bytes, which the id verifies.

mod reader;
mod writer;

use std::io;

use allhands_common::blob::{BlobRef, CHUNK_BYTES, ChunkId, Manifest};

pub(super) use reader::Reader;
pub(super) use writer::Writer;

const MAGIC: &[u8; 16] = b"allhands results";
const VERSION: u32 = 1;

const BLOB_RECORD: u8 = 1;
const PAGE_RECORD: u8 = 2;
const END_RECORD: u8 = 3;

/// A record's kind and length.
type RecordHead = [u8; 5];
type Checksum = [u8; 32];

fn checksum(previous: &Checksum, head: RecordHead, payload: &[u8]) -> Checksum {
    blake3::Hasher::new().update(previous).update(&head).update(payload).finalize().into()
}

/// Has `read` fill each chunk of a blob in turn, given the chunk's offset. Returns whether the
/// bytes match the blob's id.
fn verify_blob(
    blob: BlobRef,
    mut read: impl FnMut(&mut [u8], u64) -> io::Result<()>,
) -> io::Result<bool> {
    let mut buffer = vec![0; blob.bytes.min(CHUNK_BYTES.into()) as usize];
    let mut chunks = Vec::new();
    for offset in (0..blob.bytes).step_by(CHUNK_BYTES as usize) {
        let length = (blob.bytes - offset).min(CHUNK_BYTES.into()) as usize;
        read(&mut buffer[..length], offset)?;
        chunks.push(ChunkId::of(&buffer[..length]));
    }
    Ok(Manifest::new(blob.bytes, chunks).is_ok_and(|manifest| manifest.id() == blob.id))
}

#[cfg(test)]
mod tests;
