//! Describes a chunk of a program by its difference from an earlier build, the *base*.
//!
//! A small edit moves most code and most names, and so changes an address every few bytes. But
//! addresses that were close together change by the same amount. So a patch says only where the
//! next changed word of 32 bits is, and both sides predict the change.
//!
//! A patch begins with the start and the length of its *window* in the base, each a little-endian
//! `u64`. Three zstd frames follow: *steps*, *operands* and *literals*. Each step is one byte. It
//! adds to the chunk, and advances as far in the window:
//!
//! | step | operands | meaning |
//! |---|---|---|
//! | below `COPY` | | copy that many bytes, and then one word with its change |
//! | `COPY` | | copy that many bytes |
//! | `KNOWN_CHANGE` | a byte | the next word changes by the earlier `NEW_CHANGE` with this hash |
//! | `NEW_CHANGE` | signed | the next word changes by this much more than the last one |
//! | `JUMP` | two lengths, signed | copy bytes, take literals, and move in the base |
//!
//! Operands are LEB128, and signed ones zigzag. All this is part of the protocol.

mod window;

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use allhands_common::blob::CHUNK_BYTES;
use allhands_os::sync::Mutex;
use bytes::Bytes;
use zstd::zstd_safe::find_frame_compressed_size;

use self::window::{WINDOW_BYTES_MAX, Windows};
use super::compression::{COMPRESSION_LEVEL, read_window, zstd_error};
use super::read_chunk;

const COPY: u8 = 252;
const KNOWN_CHANGE: u8 = 253;
const NEW_CHANGE: u8 = 254;
const JUMP: u8 = 255;

/// The size of a table of the [`Predictor`].
const LEVEL_BITS: u32 = 13;

/// How many low bits of a word each table of the [`Predictor`] ignores.
const LEVEL_SHIFTS: [u32; 2] = [10, 17];

/// The limit on each of the three streams. The encoder needs at most a chunk, one [`COPY`] for
/// each 252 bytes of it, and a few last steps.
const STREAM_BYTES_MAX: usize = CHUNK_BYTES as usize + (8 << 10);

/// zstd's level for each stream. Steps and operands gain little from a higher one.
const STREAM_LEVELS: [i32; 3] = [1, 1, COMPRESSION_LEVEL];

/// After this many chunks in a row that the base has not helped, it is tried only for one chunk in
/// [`RETRY_INTERVAL_CHUNKS`]. It is then probably the build of an unrelated program.
const MISSES_MAX: u32 = 4;
const RETRY_INTERVAL_CHUNKS: u32 = 16;

/// Makes the patches of one program against one base.
#[derive(Debug, Default)]
pub struct Patcher {
    windows: OnceLock<Option<Windows>>,
    misses: AtomicU32,
    /// Memory for windows, one for each concurrent call. Fresh pages cost more than a patch.
    spare_memory: Mutex<Vec<Vec<u8>>>,
}

impl Patcher {
    /// Reads a chunk of `program`, and returns its patch. One that is made without a base applies
    /// to any base. Blocks.
    ///
    /// # Errors
    /// The program or the base cannot be read, or there is no such chunk.
    pub fn diff(&self, program: &File, chunk: u32, base: Option<&File>) -> io::Result<Bytes> {
        let plain = read_chunk(program, chunk)?;
        let is_promising = self.misses.load(Ordering::Relaxed) < MISSES_MAX;
        let base = base.filter(|_| is_promising || chunk.is_multiple_of(RETRY_INTERVAL_CHUNKS));
        let spare = || self.spare_memory.lock();
        let mut memory = spare().pop().unwrap_or_default();
        let read_windows = |base| self.windows.get_or_init(|| Windows::read(program, base).ok());
        let windows = base.and_then(|base| read_windows(base).as_ref());
        let place = windows.map_or(0..0, |windows| windows.of_chunk(chunk));
        let window = read_window(base, place.clone(), &mut memory)?;
        let mut patch = [place.start, window.len() as u64].map(u64::to_le_bytes).concat();
        let streams = encode(&plain, window);
        spare().push(memory);
        if streams[2].len() < plain.len() / 4 * 3 {
            self.misses.store(0, Ordering::Relaxed);
        } else if base.is_some() {
            self.misses.fetch_add(1, Ordering::Relaxed);
        }
        for (stream, level) in streams.iter().zip(STREAM_LEVELS) {
            patch.extend_from_slice(&zstd::bulk::compress(stream, level)?);
        }
        Ok(patch.into())
    }
}

#[expect(unsafe_code, reason = "the encoder is C, so that it is optimised in a debug build too")]
fn encode(chunk: &[u8], window: &[u8]) -> [Vec<u8>; 3] {
    #[repr(C)]
    struct Stream {
        start: *mut u8,
        length: usize,
    }
    unsafe extern "C" {
        safe static allhands_patch_table_bytes: usize;
        fn allhands_patch_encode(
            chunk: *const u8,
            chunk_bytes: usize,
            base: *const u8,
            base_bytes: usize,
            tables: *mut c_void,
            streams: *mut Stream,
        );
    }

    assert!(chunk.len() <= CHUNK_BYTES as usize && window.len() <= i32::MAX as usize);
    let mut tables = vec![0_u32; allhands_patch_table_bytes.div_ceil(4)];
    let mut buffers = [(); 3].map(|()| Vec::with_capacity(STREAM_BYTES_MAX));
    let mut streams = buffers.each_mut().map(|it| Stream { start: it.as_mut_ptr(), length: 0 });
    // SAFETY: the lengths are those of the slices, the tables are zeroed and aligned, and each
    // stream has the room that the encoder asks for.
    unsafe {
        allhands_patch_encode(
            chunk.as_ptr(),
            chunk.len(),
            window.as_ptr(),
            window.len(),
            tables.as_mut_ptr().cast(),
            streams.as_mut_ptr(),
        );
    }
    for (buffer, stream) in buffers.iter_mut().zip(streams) {
        assert!(stream.length <= STREAM_BYTES_MAX);
        // SAFETY: the encoder has written that many bytes.
        unsafe { buffer.set_len(stream.length) };
    }
    buffers
}

/// Undoes [`Patcher::diff`]. The caller has to verify the result.
pub(super) fn apply(mut patch: &[u8], base: &File) -> io::Result<Bytes> {
    let mut next_number = || Some(u64::from_le_bytes(patch.split_off(..8)?.try_into().ok()?));
    let place = next_number()
        .zip(next_number().filter(|bytes| *bytes <= WINDOW_BYTES_MAX))
        .and_then(|(start, bytes)| Some(start..start.checked_add(bytes)?))
        .ok_or(io::ErrorKind::InvalidData)?;
    let mut next_stream = || {
        let length = find_frame_compressed_size(patch).map_err(zstd_error)?;
        let frame = patch.split_off(..length).ok_or(io::ErrorKind::InvalidData)?;
        zstd::bulk::decompress(frame, STREAM_BYTES_MAX)
    };
    let streams = [next_stream()?, next_stream()?, next_stream()?];
    let mut memory = Vec::new();
    let window = read_window(Some(base), place, &mut memory)?;
    Ok(decode(&streams, window).ok_or(io::ErrorKind::InvalidData)?.into())
}

/// Returns `None` if the streams are malformed, or describe more than a chunk.
fn decode([steps, operands, literals]: &[Vec<u8>; 3], window: &[u8]) -> Option<Vec<u8>> {
    let (mut operands, mut literals) = (&operands[..], &literals[..]);
    let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
    let mut append = |bytes: &[u8]| {
        (chunk.len() + bytes.len() <= CHUNK_BYTES as usize).then(|| chunk.extend_from_slice(bytes))
    };
    // Literals may carry this beyond the window.
    let mut source = 0_usize;
    let take = |source: &mut usize, length: usize| {
        let start = std::mem::replace(source, source.checked_add(length)?);
        if length == 0 { Some(&[][..]) } else { window.get(start..*source) }
    };
    let mut predictor = Predictor::new();
    let mut known_changes = [0; 256];
    let mut correction = None;
    for &step in steps {
        match step {
            ..COPY => {
                let (same, word) = take(&mut source, usize::from(step) + 4)?.split_last_chunk()?;
                let old = u32::from_le_bytes(*word);
                let change = correction.take().unwrap_or_else(|| predictor.predict(old));
                predictor.learn(old, change);
                append(same)?;
                append(&old.wrapping_add(change).to_le_bytes())?;
            }
            COPY => append(take(&mut source, COPY.into())?)?,
            KNOWN_CHANGE => {
                correction = Some(known_changes[usize::from(*operands.split_off_first()?)]);
            }
            NEW_CHANGE => {
                let change = predictor.last_change.wrapping_add_signed(read_signed(&mut operands)?);
                known_changes[hash(change, 8)] = change;
                correction = Some(change);
            }
            JUMP => {
                append(take(&mut source, read_number(&mut operands)? as usize)?)?;
                let length = read_number(&mut operands)? as usize;
                append(literals.split_off(..length)?)?;
                let distance = read_signed(&mut operands)? as isize;
                source = source.checked_add(length)?.checked_add_signed(distance)?;
            }
        }
    }
    Some(chunk)
}

fn read_number(bytes: &mut &[u8]) -> Option<u32> {
    let mut number = 0;
    for shift in (0..32).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u32::from(byte & 127) << shift;
        if byte < 128 {
            return Some(number);
        }
    }
    None
}

fn read_signed(bytes: &mut &[u8]) -> Option<i32> {
    read_number(bytes).map(|number| (number >> 1).cast_signed() ^ -(number & 1).cast_signed())
}

const fn hash(word: u32, bits: u32) -> usize {
    (word.wrapping_mul(0x9E37_79B1) >> (32 - bits)) as usize
}

/// Expects a word to change like the last one whose value was close to it, or else fairly close,
/// or else like the very last one.
struct Predictor {
    /// For each of [`LEVEL_SHIFTS`], the high bits of words and their changes. No change is 0.
    levels: [Vec<(u32, u32)>; 2],
    last_change: u32,
}

impl Predictor {
    fn new() -> Self {
        Self { levels: LEVEL_SHIFTS.map(|_| vec![(0, 0); 1 << LEVEL_BITS]), last_change: 0 }
    }

    fn predict(&self, old: u32) -> u32 {
        for (level, shift) in self.levels.iter().zip(LEVEL_SHIFTS) {
            let (key, change) = level[hash(old >> shift, LEVEL_BITS)];
            if key == old >> shift && change != 0 {
                return change;
            }
        }
        self.last_change
    }

    fn learn(&mut self, old: u32, change: u32) {
        for (level, shift) in self.levels.iter_mut().zip(LEVEL_SHIFTS) {
            level[hash(old >> shift, LEVEL_BITS)] = (old >> shift, change);
        }
        self.last_change = change;
    }
}

#[cfg(test)]
mod tests;
