//! Pooled, page-aligned buffers for chunks on their way to or from a disk or the network.
//!
//! They are pooled because the kernel zeroes fresh memory page by page, which takes as long as
//! hashing it.
//!
//! They are aligned because a large `Vec` begins 16 bytes into a page, where AMD's processors copy
//! slowly. Linux fills read buffers with `rep movsb`, which takes five times as long if the target
//! is less than 64 bytes further into its page than the source. Chunks are page-aligned in their
//! files. (Reading from the page cache on an EPYC of 2022: 580 µs per mebibyte instead of 120.)

use std::io::{self, Read};
use std::ops::{Deref, DerefMut};

use allhands_common::blob::CHUNK_BYTES;
use allhands_os::sync::Mutex;
use bytes::Bytes;

/// The maximum number of pooled buffers. It equals the number of chunks that a node has in flight
/// to two peers.
const POOLED_MAX: usize = 16;

/// The smallest memory page size of any supported machine.
pub(crate) const PAGE_BYTES: usize = 4096;

static POOL: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// A buffer of up to one chunk.
#[derive(Debug)]
pub(crate) struct Buffer {
    memory: Vec<u8>,
    aligned_start: usize,
    len: usize,
}

impl Buffer {
    /// Takes an empty buffer from the pool, or allocates one.
    pub(crate) fn from_pool() -> Self {
        let kept = POOL.lock().pop();
        let memory = kept.unwrap_or_else(|| vec![0; CHUNK_BYTES as usize + PAGE_BYTES]);
        // If the alignment offset cannot be computed, the buffer stays unaligned, which is slower
        // but correct.
        let aligned_start = memory.as_ptr().align_offset(PAGE_BYTES).min(PAGE_BYTES);
        Self { memory, aligned_start, len: 0 }
    }

    /// Sets the length, at most a chunk, and returns the bytes. They are not cleared.
    pub(crate) fn resize(&mut self, bytes: u64) -> &mut [u8] {
        self.len = usize::try_from(bytes).unwrap_or(usize::MAX).min(CHUNK_BYTES as usize);
        self
    }

    /// Reads from `source` until the buffer holds a whole chunk or the source ends.
    pub(crate) fn fill(&mut self, source: &mut impl Read) -> io::Result<()> {
        let mut filled = 0;
        let whole = self.resize(CHUNK_BYTES.into());
        while filled < whole.len() {
            match source.read(&mut whole[filled..]) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.len = filled;
        Ok(())
    }

    /// Converts to `Bytes`. The buffer returns to the pool when the last clone is dropped.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.aligned_start..self.aligned_start + self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.aligned_start..self.aligned_start + self.len]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut kept = POOL.lock();
        if kept.len() < POOLED_MAX {
            kept.push(std::mem::take(&mut self.memory));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_is_page_aligned_and_reads_at_most_one_chunk_at_a_time() {
        let source: Vec<u8> = (0..CHUNK_BYTES + 5).map(|at| (at / 7) as u8).collect();
        let mut rest = &source[..];
        let mut buffer = Buffer::from_pool();
        buffer.fill(&mut rest).unwrap();
        assert_eq!(buffer.as_ptr().align_offset(PAGE_BYTES), 0);
        assert!(*buffer == source[..CHUNK_BYTES as usize]);
        buffer.fill(&mut rest).unwrap();
        assert_eq!(*buffer.freeze(), source[CHUNK_BYTES as usize..]);
        buffer = Buffer::from_pool();
        buffer.fill(&mut rest).unwrap();
        assert!(buffer.is_empty());
    }
}
