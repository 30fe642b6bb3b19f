//! The canonical form of an array of numbers: the element type, and the content hash (blob id) of
//! its bytes. So a `Vec`, a slice and a [`Shared`](crate::Shared) with equal contents get the same
//! cache key. A `Shared` already knows its blob id, and need not be read.

use std::num::NonZero;
use std::sync::mpsc::{TrySendError, sync_channel};
use std::thread;

use allhands_common::blob::{BlobId, CHUNK_BYTES, ChunkId, Manifest};
use allhands_portable::sync::Mutex;
use serde::ser::{Error as _, Serialize, SerializeTupleStruct, Serializer};

use super::Refused;
use super::numbers::{FillBufferFn, buffer_filler};

/// The most threads that hash one array.
const HASH_THREADS_MAX: usize = 4;

/// An array with more chunks than this is hashed by several threads.
const SINGLE_THREAD_CHUNKS_MAX: usize = 4;

const CHUNK_SIZE: usize = CHUNK_BYTES as usize;

/// A number type, with a name that is the same on every platform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NumberType {
    name: &'static str,
    size_bytes: usize,
}

impl NumberType {
    /// Parses the name of a number type, or of a reference to one.
    pub(crate) fn from_type_name(type_name: &str) -> Option<Self> {
        let (name, size_bytes) = match type_name.trim_start_matches('&') {
            "u8" => ("u8", 1),
            "u16" => ("u16", 2),
            "u32" => ("u32", 4),
            // serde writes a `usize` as a `u64`.
            "u64" | "usize" => ("u64", 8),
            "u128" => ("u128", 16),
            "i8" => ("i8", 1),
            "i16" => ("i16", 2),
            "i32" => ("i32", 4),
            "i64" | "isize" => ("i64", 8),
            "i128" => ("i128", 16),
            "f32" => ("f32", 4),
            "f64" => ("f64", 8),
            _ => return None,
        };
        Some(Self { name, size_bytes })
    }
}

impl Serialize for NumberType {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name)
    }
}

/// The canonical form of an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ArrayDigest {
    pub(crate) element_type: NumberType,
    pub(crate) byte_len: u64,
    pub(crate) blob_id: BlobId,
}

/// Serialises a blob id as a byte string.
pub(crate) struct BlobIdBytes<'a>(pub(crate) &'a BlobId);

impl Serialize for BlobIdBytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0.0)
    }
}

impl Serialize for ArrayDigest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut parts = serializer.serialize_tuple_struct("array", 3)?;
        parts.serialize_field(&self.element_type)?;
        parts.serialize_field(&self.byte_len)?;
        parts.serialize_field(&BlobIdBytes(&self.blob_id))?;
        parts.end()
    }
}

/// Hashes an array that is given as an iterator.
pub(super) fn hash_numbers(
    number: NumberType,
    numbers: impl Iterator<Item: Serialize>,
) -> Result<ArrayDigest, Refused> {
    let expected = numbers.size_hint().0.saturating_mul(number.size_bytes);
    let manifest = compute_manifest(
        &mut buffer_filler(number.size_bytes, numbers),
        expected.max(number.size_bytes),
    )?;
    Ok(ArrayDigest { element_type: number, byte_len: manifest.bytes(), blob_id: manifest.id() })
}

/// Hashes an array that is given as little-endian bytes, without copying it. A large array is
/// hashed by several threads.
pub(super) fn hash_bytes(number: NumberType, bytes: &[u8]) -> Result<ArrayDigest, Refused> {
    let count = Manifest::chunk_count(bytes.len() as u64).map_err(Refused::custom)?;
    let mut chunks = vec![ChunkId([0; 32]); count as usize];
    let threads = match chunks.len() {
        0..=SINGLE_THREAD_CHUNKS_MAX => 1,
        _ => thread::available_parallelism().map_or(1, NonZero::get).min(HASH_THREADS_MAX),
    };
    let work = Mutex::new(bytes.chunks(CHUNK_SIZE).zip(&mut chunks));
    let hash_chunks = || {
        let next = || work.lock().next();
        while let Some((chunk, id)) = next() {
            *id = ChunkId::of(chunk);
        }
    };
    thread::scope(|scope| {
        for _ in 1..threads {
            // If a thread cannot start, the others do its work.
            _ = thread::Builder::new().spawn_scoped(scope, hash_chunks);
        }
        hash_chunks();
    });
    let manifest = Manifest::new(bytes.len() as u64, chunks).map_err(Refused::custom)?;
    Ok(ArrayDigest { element_type: number, byte_len: manifest.bytes(), blob_id: manifest.id() })
}

/// Hashes the numbers that `fill` produces, copying one chunk at a time. `expected` is an estimate
/// of their total size in bytes.
fn compute_manifest(fill: FillBufferFn<'_>, expected: usize) -> Result<Manifest, Refused> {
    if expected <= SINGLE_THREAD_CHUNKS_MAX * CHUNK_SIZE {
        let mut bytes = 0;
        let mut chunks = Vec::new();
        let mut buffer = vec![0; expected.min(CHUNK_SIZE)];
        loop {
            let mut filled = fill(&mut buffer).map_err(Refused::custom)?;
            if filled == buffer.len() && filled < CHUNK_SIZE {
                // The iterator may be longer than its size hint.
                buffer.resize(CHUNK_SIZE, 0);
                filled += fill(&mut buffer[filled..]).map_err(Refused::custom)?;
            }
            if filled > 0 {
                chunks.push(ChunkId::of(&buffer[..filled]));
            }
            bytes += filled as u64;
            if filled < CHUNK_SIZE {
                return Manifest::new(bytes, chunks).map_err(Refused::custom);
            }
        }
    }
    hash_in_parallel(fill)
}

/// Hashes a large array: the current thread copies chunks, and other threads hash them. If those
/// threads fall behind, the current thread hashes too. Buffers are reused, because allocating a
/// buffer takes longer than filling it.
fn hash_in_parallel(fill: FillBufferFn<'_>) -> Result<Manifest, Refused> {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let others = cores.min(HASH_THREADS_MAX) - 1;
    let hashed = Mutex::new(Vec::new());
    let spare = Mutex::new(Vec::new());
    let hash = |(index, buffer): (usize, Vec<u8>)| {
        let id = ChunkId::of(&buffer);
        hashed.lock().push((index, id));
        spare.lock().push(buffer);
    };
    // The channel holds enough chunks to keep the other threads busy while this thread hashes a
    // chunk itself.
    let (sender, receiver) = sync_channel(2 * others);
    let receiver = Mutex::new(receiver);
    let hash_chunks = || {
        let next = || receiver.lock().recv().ok();
        while let Some(chunk) = next() {
            hash(chunk);
        }
    };
    let bytes = thread::scope(|scope| {
        for _ in 0..others {
            // If a thread cannot start, the others do its work.
            _ = thread::Builder::new().spawn_scoped(scope, hash_chunks);
        }
        let mut bytes = 0;
        let sender = sender;
        for index in 0.. {
            let buffer = spare.lock().pop();
            let mut buffer = buffer.unwrap_or_else(|| vec![0; CHUNK_SIZE]);
            let filled = fill(&mut buffer).map_err(Refused::custom)?;
            bytes += filled as u64;
            buffer.truncate(filled);
            if filled > 0
                && let Err(TrySendError::Full(chunk) | TrySendError::Disconnected(chunk)) =
                    sender.try_send((index, buffer))
            {
                hash(chunk);
            }
            if filled < CHUNK_SIZE {
                break;
            }
        }
        drop(sender);
        hash_chunks();
        Ok(bytes)
    })?;
    let mut hashed = hashed.into_inner();
    hashed.sort_unstable_by_key(|(index, _)| *index);
    let chunks = hashed.into_iter().map(|(_, id)| id).collect();
    Manifest::new(bytes, chunks).map_err(Refused::custom)
}
