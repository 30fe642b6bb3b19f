//! Compresses the chunks of a program with zstd.
//!
//! Each chunk is compressed or [patched](super::patch) alone. So chunks travel in any order, and
//! memory use does not grow with the program.

use std::fs::File;
use std::io;
use std::ops::Range;

use allhands_common::blob::CHUNK_BYTES;
use bytes::Bytes;
use zstd::zstd_safe::get_error_name;

use super::{read_chunk, read_up_to};
use crate::buffer::PAGE_BYTES;

/// zstd's default level. At this level one core saturates a link of a few hundred Mbit/s.
pub(super) const COMPRESSION_LEVEL: i32 = 3;

/// Reads and compresses a chunk of `program`. Blocks.
///
/// # Errors
/// The program cannot be read, or has no such chunk.
pub fn compress(program: &File, chunk: u32) -> io::Result<Bytes> {
    Ok(zstd::bulk::compress(&read_chunk(program, chunk)?, COMPRESSION_LEVEL)?.into())
}

/// Undoes [`compress`]. The caller has to verify the result.
pub(super) fn decompress(compressed: &[u8]) -> io::Result<Bytes> {
    Ok(zstd::bulk::decompress(compressed, CHUNK_BYTES as usize)?.into())
}

/// Reads what an earlier build, the `base`, has of `range` into `memory`, which can be reused.
pub(super) fn read_window<'a>(
    base: Option<&File>,
    range: Range<u64>,
    memory: &'a mut Vec<u8>,
) -> io::Result<&'a [u8]> {
    let Some(base) = base else { return Ok(&[]) };
    let length = (range.end - range.start) as usize;
    if memory.len() < length + PAGE_BYTES {
        *memory = vec![0; length + PAGE_BYTES];
    }
    // Reading is fastest to the same place in a page as in the file.
    let start = (range.start as usize).wrapping_sub(memory.as_ptr().addr()) % PAGE_BYTES;
    let window = &mut memory[start..start + length];
    let length = read_up_to(base, window, range.start)?;
    Ok(&window[..length])
}

pub(super) fn zstd_error(code: usize) -> io::Error {
    io::Error::other(get_error_name(code))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::program::tests::{CHUNK, file_of};

    #[test]
    fn compressed_chunk_is_restored() {
        let program = b"one line\n".repeat(1000);
        let compressed = compress(&file_of(&program), 0).unwrap();
        assert!(compressed.len() < 100);
        assert_eq!(decompress(&compressed).unwrap(), program);
    }

    #[test]
    fn more_than_a_chunk_is_not_decompressed() {
        let bomb = zstd::bulk::compress(&vec![0; 2 * CHUNK], COMPRESSION_LEVEL).unwrap();
        decompress(&bomb).unwrap_err();
    }
}
