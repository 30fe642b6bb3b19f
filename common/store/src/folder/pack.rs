//! The blob in which neighbouring files of a folder travel. Unlike the [pack of a
//! tree](crate::tree::pack) it is never unpacked, so any part of it can be read alone.
//!
//! ```text
//! pack  = compressed blocks | encoded table | length of the table, u32 LE
//! table = for each file, the offsets of its blocks, or why it cannot be sent
//! ```

use std::io::{self, Read};
use std::ops::Range;

use allhands_common::codec;

use super::VersionReader;
use crate::tree::encoded;
use crate::tree::pack::{compress_block, damaged_archive_error, decompress_block};
use crate::tree::scan::ScannedFile;

/// The most bytes of files in a pack. A larger file is itself a blob, which travels in chunks.
pub const BYTES_MAX: u64 = 8 << 20;

/// The kernel reads this much of a mounted file at a time.
const BLOCK_BYTES: u64 = 128 << 10;

/// Packs files. One that has changed does not keep the others from being read.
pub fn encode(files: &[ScannedFile]) -> Vec<u8> {
    let mut pack = Vec::new();
    let mut add = |file| -> io::Result<Vec<u32>> {
        let mut reader = VersionReader::open(file)?;
        let mut offsets = Vec::new();
        loop {
            let block = compress_block(&mut (&mut reader).take(BLOCK_BYTES))?;
            if block.is_empty() {
                return Ok(offsets);
            }
            offsets.push(pack.len() as u32);
            pack.extend(block);
        }
    };
    let table: Vec<_> = files.iter().map(|file| add(file).map_err(|it| it.to_string())).collect();
    let table = encoded(&table);
    pack.extend(&table);
    pack.extend((table.len() as u32).to_le_bytes());
    pack
}

/// Where the files of a pack are.
#[derive(Debug)]
pub struct Table(Vec<Result<Vec<u32>, String>>);

impl Table {
    /// # Errors
    /// The pack is damaged.
    pub fn decode(pack: &[u8]) -> io::Result<Self> {
        let table = pack.split_last_chunk().and_then(|(rest, length)| {
            rest.get(rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?..)
        });
        codec::decode(table.unwrap_or_default()).map(Self).map_err(damaged_archive_error)
    }

    /// Reads exactly the bytes `range` of the file at position `index` in `pack`.
    ///
    /// # Errors
    /// The program could not read the file, or the pack is damaged.
    pub fn read(&self, pack: &[u8], index: usize, range: Range<u64>) -> io::Result<Vec<u8>> {
        let truncated = || damaged_archive_error("the archive is truncated");
        let offsets = self.0.get(index).ok_or_else(truncated)?;
        let offsets = offsets.as_ref().map_err(|cause| io::Error::other(cause.clone()))?;
        let mut bytes = Vec::new();
        for number in range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES) {
            let stored = offsets.get(number as usize).and_then(|at| pack.get(*at as usize..));
            let block = decompress_block(&mut stored.ok_or_else(truncated)?)?;
            let [start, end] = [range.start, range.end]
                .map(|at| at.saturating_sub(number * BLOCK_BYTES).min(BLOCK_BYTES) as usize);
            bytes.extend(block.get(start..end).ok_or_else(truncated)?);
        }
        Ok(bytes)
    }
}
