//! Compresses the chunks of a program with zstd, and reads the part of an earlier build, the
//! *base*, to which a chunk refers.
//!
//! Each chunk is compressed or [patched](super::patch) alone, against the part of the base that it
//! can have come from. So chunks travel in any order, and memory use does not grow with the program.

use std::fs::File;
use std::io;
use std::ops::Range;

use allhands_common::blob::CHUNK_BYTES;
use bytes::Bytes;
use zstd::zstd_safe::{DCtx, get_error_name};

use super::{offset_of, read_chunk, read_up_to};
use crate::buffer::PAGE_BYTES;

/// zstd's default level. At this level one core saturates a link of a few hundred Mbit/s.
pub(super) const COMPRESSION_LEVEL: i32 = 3;

/// How far code may have moved, in addition to the size difference between the program and the
/// base.
const SEARCH_MARGIN_BYTES: u64 = 1 << 20;

/// The searched part of the base grows with the size difference between program and base, but by at
/// most this many bytes. The time for a chunk is proportional to the searched part.
const SHIFT_BYTES_MAX: u64 = 12 << 20;

/// Reads and compresses a chunk of `program`. Blocks.
///
/// # Errors
/// The program cannot be read, or has no such chunk.
pub fn compress(program: &File, chunk: u32) -> io::Result<Bytes> {
    Ok(zstd::bulk::compress(&read_chunk(program, chunk)?, COMPRESSION_LEVEL)?.into())
}

/// Undoes [`compress`] for a chunk of a program of `program_bytes`. The caller has to verify the
/// result. Only programs of 0.1.4 let zstd refer to the `base`.
pub(super) fn decompress(
    compressed: &[u8],
    chunk: u32,
    program_bytes: u64,
    base: Option<&File>,
) -> io::Result<Bytes> {
    let mut memory = Vec::new();
    let base_bytes = base.map(File::metadata).transpose()?.map_or(0, |base| base.len());
    let searched = read_window(base, base_window(chunk, program_bytes, base_bytes), &mut memory)?;
    let mut context = DCtx::create();
    context.ref_prefix(searched).map_err(zstd_error)?;
    let mut plain = Vec::with_capacity(CHUNK_BYTES as usize);
    context.decompress(&mut plain, compressed).map_err(zstd_error)?;
    Ok(plain.into())
}

/// Reads what the base has of `range` into `memory`, which can be reused.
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

/// Where in the base a program of 0.1.4 lets zstd look. Both sides compute this, so it is part of
/// the protocol.
fn base_window(chunk: u32, program_bytes: u64, base_bytes: u64) -> Range<u64> {
    let grown = program_bytes.saturating_sub(base_bytes).min(SHIFT_BYTES_MAX);
    let shrunk = base_bytes.saturating_sub(program_bytes).min(SHIFT_BYTES_MAX);
    let start = offset_of(chunk);
    let end = start + u64::from(CHUNK_BYTES);
    start.saturating_sub(grown + SEARCH_MARGIN_BYTES)..end + shrunk + SEARCH_MARGIN_BYTES
}

pub(super) fn zstd_error(code: usize) -> io::Error {
    io::Error::other(get_error_name(code))
}

#[cfg(test)]
mod tests {
    use zstd::zstd_safe::CCtx;

    use super::*;
    use crate::program::tests::{CHUNK, file_of, noise};

    #[test]
    fn compressed_chunk_is_restored_with_any_base_or_none() {
        let program = b"one line\n".repeat(1000);
        let compressed = compress(&file_of(&program), 0).unwrap();
        assert!(compressed.len() < 100);
        for base in [None, Some(&file_of(&noise(3, 100)))] {
            assert_eq!(decompress(&compressed, 0, 9000, base).unwrap(), program);
        }
    }

    #[test]
    fn chunk_that_a_program_of_0_1_4_has_compressed_against_a_base_is_restored() {
        let base = noise(1, 9000);
        let program = base[1000..].to_vec();
        let mut context = CCtx::create();
        context.ref_prefix(&base).unwrap();
        let mut compressed = Vec::with_capacity(1000);
        context.compress2(&mut compressed, &program).unwrap();
        assert_eq!(decompress(&compressed, 0, 8000, Some(&file_of(&base))).unwrap(), program);
    }

    #[test]
    fn more_than_a_chunk_is_not_decompressed() {
        let bomb = zstd::bulk::compress(&vec![0; 2 * CHUNK], COMPRESSION_LEVEL).unwrap();
        decompress(&bomb, 0, u64::MAX, None).unwrap_err();
    }
}
