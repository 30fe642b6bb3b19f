//! Programs as files, and their assembly from chunks.
//!
//! A program's id is the blob id of its bytes, so each chunk can be verified separately. Chunks
//! that an earlier program in the same directory also has are copied from there. A client sends the
//! others as [patches](patch), or [compressed](compression).
//!
//! ```text
//! DIR/ID        a program, executable; it has this name once it is on the disk
//! DIR/ID.part   one that is on its way; after a crash, what is there of it is used
//! ```

pub mod builds;
pub mod compression;
pub mod patch;

use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_common::blob::{CHUNK_BYTES, ChunkId, Manifest};
use allhands_common::codec;
use allhands_common::program::ProgramId;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_os::sync::{Mutex, MutexGuard};
use bytes::Bytes;

use crate::blobs::VerifiedChunk;
use crate::buffer::Buffer;
use crate::map::Map;

/// How many of the newest stored programs are searched for chunks that a new program can reuse. The
/// search reads and hashes each of them.
const SEARCHED_PROGRAMS_MAX: usize = 4;

/// The id of the program with this manifest.
pub fn id_of(manifest: &Manifest) -> ProgramId {
    ProgramId(manifest.id().0)
}

/// The path of a complete program.
pub fn path(directory: &Path, program: ProgramId) -> PathBuf {
    directory.join(program.to_string())
}

/// Computes a file's manifest. Blocks while it reads the whole file.
///
/// # Errors
/// It cannot be read.
pub fn manifest_of(file: &File) -> io::Result<Manifest> {
    let mut chunks = Vec::new();
    let bytes = for_each_chunk(file, |chunk| {
        chunks.push(ChunkId::of(chunk));
        Ok(true)
    })?;
    Manifest::new(bytes, chunks).map_err(io::Error::other)
}

/// Maps a program that cannot change, such as the running one. Reading a debug build into fresh
/// memory would take longer than hashing it.
///
/// # Errors
/// It cannot be mapped.
pub fn map(file: &File) -> io::Result<Map> {
    crate::map::map(file.as_fd(), 0, file.metadata()?.len()).map_err(io::Error::other)
}

/// Encodes a manifest for transfer.
///
/// # Errors
/// Never in practice: encoding a manifest cannot fail.
pub fn encode_manifest(manifest: &Manifest) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    codec::encode(manifest, &mut bytes).map_err(io::Error::other)?;
    Ok(bytes.into())
}

/// Reads one chunk of a program. Blocks.
///
/// # Errors
/// The file cannot be read, or has no chunk with this index.
pub fn read_chunk(file: &File, chunk: u32) -> io::Result<Bytes> {
    let mut buffer = Buffer::from_pool();
    let length = read_up_to(file, buffer.resize(CHUNK_BYTES.into()), offset_of(chunk))?;
    if length == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    buffer.resize(length as u64);
    Ok(buffer.freeze())
}

/// A program that is being assembled from chunks, in any order and by any thread.
///
/// It keeps no file open, because the system refuses to execute a file that is open for writing.
#[derive(Debug)]
pub struct Assembly {
    part_path: PathBuf,
    manifest: Arc<Manifest>,
    missing_chunks: Mutex<SortedSet<u32>>,
    /// Held during a write, so that no write is in progress once `missing_chunks` is empty. It is a
    /// separate lock so that readers do not wait for a write that hangs.
    write_lock: Mutex<()>,
}

/// Why assembling a program failed.
#[derive(Debug, thiserror::Error)]
pub enum AssemblyError {
    /// The received manifest is not that of the program.
    #[error(
        "the list of chunks received for the executable does not match its hash: the list belongs \
         to another program, or was damaged in transit"
    )]
    WrongManifest,
    /// A chunk does not match its hash.
    #[error("chunk {chunk} of the executable does not match its checksum")]
    Damaged { chunk: u32 },
    /// The program is longer than announced.
    #[error("the program's executable has {bytes} bytes, but its sender declared only {bytes_max}")]
    TooLarge { bytes: u64, bytes_max: u64 },
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Assembly {
    /// Starts assembling `program` in `directory` from its encoded manifest. The program may be up
    /// to `bytes_max` long. Reuses chunks that are already in the directory, and blocks while it
    /// reads them.
    ///
    /// # Errors
    /// The manifest is not that of the program, the program is too long, or an I/O error occurs.
    pub fn begin(
        directory: &Path,
        program: ProgramId,
        manifest: &[u8],
        bytes_max: u64,
    ) -> Result<Self, AssemblyError> {
        Self::begin_with_sources(directory, program, manifest, bytes_max, list_programs(directory)?)
    }

    /// As [`Self::begin`], for data that has no chunks in common with the other files.
    ///
    /// # Errors
    /// As [`Self::begin`].
    pub fn begin_unrelated(
        directory: &Path,
        program: ProgramId,
        manifest: &[u8],
        bytes_max: u64,
    ) -> Result<Self, AssemblyError> {
        Self::begin_with_sources(directory, program, manifest, bytes_max, Vec::new())
    }

    fn begin_with_sources(
        directory: &Path,
        program: ProgramId,
        manifest: &[u8],
        bytes_max: u64,
        sources: Vec<(ProgramId, u64)>,
    ) -> Result<Self, AssemblyError> {
        let decoded: Manifest =
            codec::decode(manifest).map_err(|_| AssemblyError::WrongManifest)?;
        let whole = Manifest::new(decoded.bytes(), decoded.chunks().to_vec());
        let manifest = whole.ok().filter(|manifest| id_of(manifest) == program);
        let manifest = Arc::new(manifest.ok_or(AssemblyError::WrongManifest)?);
        let bytes = manifest.bytes();
        if bytes > bytes_max {
            return Err(AssemblyError::TooLarge { bytes, bytes_max });
        }
        let part_path = directory.join(format!("{program}.part"));
        let mut options = OpenOptions::new();
        let file = options.create(true).truncate(false).read(true).write(true).open(&part_path)?;
        let mut wanted: SortedMap<ChunkId, Vec<u32>> = SortedMap::new();
        for (index, id) in (0..).zip(manifest.chunks()) {
            wanted.entry(*id).or_default().push(index);
        }
        // First reuse the chunks that an attempt before a crash has already written to this file.
        copy_matching_chunks(&file, &file, &mut wanted)?;
        // Skip a program that cannot be opened: it may just have been removed.
        let earlier =
            sources.into_iter().filter_map(|(id, _)| File::open(path(directory, id)).ok());
        for earlier in earlier.take(SEARCHED_PROGRAMS_MAX) {
            if !wanted.is_empty() {
                copy_matching_chunks(&earlier, &file, &mut wanted)?;
            }
        }
        file.set_len(bytes)?;
        let missing_chunks = Mutex::new(wanted.into_values().flatten().collect());
        Ok(Self { part_path, manifest, missing_chunks, write_lock: Mutex::new(()) })
    }

    pub const fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    /// The missing chunks, in ascending order.
    pub fn missing_chunks(&self) -> Vec<u32> {
        self.lock_missing().iter().copied().collect()
    }

    fn lock_missing(&self) -> MutexGuard<'_, SortedSet<u32>> {
        self.missing_chunks.lock()
    }

    /// Verifies a chunk, and writes it if it is missing. Blocks.
    ///
    /// # Errors
    /// The chunk does not match its hash, or cannot be written.
    pub fn add_chunk(&self, chunk: u32, bytes: Bytes) -> Result<(), AssemblyError> {
        let id = self.manifest.chunks().get(chunk as usize);
        let verified = id.and_then(|id| VerifiedChunk::check(bytes, id));
        self.add_verified_chunk(chunk, &verified.ok_or(AssemblyError::Damaged { chunk })?)
    }

    /// As [`Self::add_chunk`], for a chunk that was compressed.
    ///
    /// # Errors
    /// As [`Self::add_chunk`].
    pub fn add_compressed_chunk(&self, chunk: u32, compressed: &[u8]) -> Result<(), AssemblyError> {
        let bytes = compression::decompress(compressed);
        self.add_chunk(chunk, bytes.map_err(|_| AssemblyError::Damaged { chunk })?)
    }

    /// As [`Self::add_chunk`], for a [patch] against the program `base` of the same directory.
    ///
    /// # Errors
    /// As [`Self::add_chunk`]. The chunk also counts as damaged if `base` is gone, or differs from
    /// the base that the sender used.
    pub fn add_patch(
        &self,
        chunk: u32,
        patch: &[u8],
        base: ProgramId,
    ) -> Result<(), AssemblyError> {
        let bytes = self.open_base(base).and_then(|base| patch::apply(patch, &base));
        self.add_chunk(chunk, bytes.map_err(|_| AssemblyError::Damaged { chunk })?)
    }

    fn open_base(&self, base: ProgramId) -> io::Result<File> {
        File::open(self.part_path.with_file_name(base.to_string()))
    }

    /// As [`Self::add_chunk`], for a chunk that was hashed already.
    ///
    /// # Errors
    /// The bytes do not match this chunk's id, or cannot be written.
    pub fn add_verified_chunk(
        &self,
        chunk: u32,
        bytes: &VerifiedChunk,
    ) -> Result<(), AssemblyError> {
        if self.manifest.chunks().get(chunk as usize) != Some(&bytes.id()) {
            return Err(AssemblyError::Damaged { chunk });
        }
        let _turn = self.write_lock.lock();
        if self.lock_missing().contains(&chunk) {
            let file = OpenOptions::new().write(true).open(&self.part_path)?;
            file.write_all_at(bytes.bytes(), offset_of(chunk))?;
            drop(file);
            self.lock_missing().remove(&chunk);
        }
        Ok(())
    }

    /// Reads a chunk; `None` if it is missing, or the program has none of that number. Blocks.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn read_chunk(&self, chunk: u32) -> io::Result<Option<Bytes>> {
        if chunk as usize >= self.manifest.chunks().len() || self.lock_missing().contains(&chunk) {
            return Ok(None);
        }
        // `finish` may have renamed the file.
        let file = File::open(&self.part_path)
            .or_else(|_| File::open(self.part_path.with_extension("")))?;
        read_chunk(&file, chunk).map(Some)
    }

    /// Syncs the complete file and renames it to its id. Returns its manifest. Blocks on the disk.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn finish(&self) -> io::Result<Arc<Manifest>> {
        debug_assert!(self.lock_missing().is_empty(), "all of it is there");
        let file = File::open(&self.part_path)?;
        file.set_permissions(Permissions::from_mode(0o555))?;
        file.sync_all()?;
        fs::rename(&self.part_path, self.part_path.with_extension(""))?;
        if let Some(directory) = self.part_path.parent() {
            File::open(directory)?.sync_all()?;
        }
        Ok(Arc::clone(&self.manifest))
    }
}

fn offset_of(chunk: u32) -> u64 {
    u64::from(chunk) * u64::from(CHUNK_BYTES)
}

/// The programs of a directory with their lengths, newest first.
fn list_programs(directory: &Path) -> io::Result<Vec<(ProgramId, u64)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let id = entry.file_name().to_str().and_then(|name| name.parse::<ProgramId>().ok());
        if let Some(id) = id
            && let Ok(file) = entry.metadata()
        {
            found.push((file.modified()?, id, file.len()));
        }
    }
    found.sort_unstable();
    Ok(found.into_iter().rev().map(|(_, id, bytes)| (id, bytes)).collect())
}

/// Copies the wanted chunks that `from` has to their positions in `to`, and removes them from
/// `wanted`.
fn copy_matching_chunks(
    from: &File,
    to: &File,
    wanted: &mut SortedMap<ChunkId, Vec<u32>>,
) -> io::Result<()> {
    for_each_chunk(from, |chunk| {
        for index in wanted.remove(&ChunkId::of(chunk)).unwrap_or_default() {
            to.write_all_at(chunk, offset_of(index))?;
        }
        Ok(!wanted.is_empty())
    })?;
    Ok(())
}

/// Reads a file chunk by chunk, until `each` returns false. Returns the bytes read.
fn for_each_chunk(file: &File, mut each: impl FnMut(&[u8]) -> io::Result<bool>) -> io::Result<u64> {
    let mut buffer = Buffer::from_pool();
    buffer.resize(CHUNK_BYTES.into());
    let mut at = 0;
    loop {
        let have = read_up_to(file, &mut buffer, at)?;
        at += have as u64;
        if have == 0 || !each(&buffer[..have])? || have < buffer.len() {
            return Ok(at);
        }
    }
}

/// Reads until the buffer is full or the file ends. Returns the bytes read.
fn read_up_to(file: &File, buffer: &mut [u8], at: u64) -> io::Result<usize> {
    let mut have = 0;
    while have < buffer.len() {
        match file.read_at(&mut buffer[have..], at + have as u64) {
            Ok(0) => break,
            Ok(more) => have += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(have)
}

#[cfg(test)]
mod tests;
