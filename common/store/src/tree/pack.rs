//! The formats in which a tree of files travels as blobs: *packs*, which are archives of files, and
//! the *listing*, which indexes the packs.
//!
//! ```text
//! pack     = length u64 LE | encoded list of its files | the bytes of each file
//! listing  = length u64 LE | encoded listing, and the blobs of its packs if the cluster keeps them
//!            | the same for the attributes of its files, if it has any
//! blob     = one of these in blocks, each: length u32 LE | stored length u32 LE | stored bytes
//! ```
//!
//! A block is compressed with LZ4, which keeps up with most networks. One that does not shrink is
//! stored as it is, and then both lengths are equal.

use std::collections::VecDeque;
use std::fs::{File, FileTimes, Permissions};
use std::io::{self, Cursor, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use allhands_common::blob::BlobRef;
use allhands_common::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::kept::VersionReader;
use super::scan::{PackedFile, ScannedFile, is_unavailable};
use super::{ListedPack, Listing, encoded, error_context};
use crate::blobs::{Claim, round_to_blocks};

const BLOCK_BYTES: usize = 1 << 20;

/// The size of the largest file that may change between the scan and packing. Each packing thread
/// holds one such file in memory.
const MUTABLE_FILE_BYTES_MAX: u64 = 256 << 20;

/// The maximum encoded size of a listing, or of a pack's file list.
const HEAD_BYTES_MAX: u64 = 256 << 20;

/// The name of the file list in an unpacked pack. Each file is named by its position in that list.
const INDEX_FILE_NAME: &str = "index";

/// Returns a reader of a pack's blob. Reading fails if a file without `may_change` has changed
/// since the scan. Blocks.
///
/// # Errors
/// A file cannot be read.
pub fn encode_files(entries: &[ScannedFile]) -> io::Result<impl Read + Send> {
    let (changing, fixed): (Vec<&ScannedFile>, Vec<&ScannedFile>) = entries
        .iter()
        .partition(|one| one.may_change && one.file.size_bytes <= MUTABLE_FILE_BYTES_MAX);
    // A pack starts with the lengths of its files, so files that may change are read in advance.
    let mut files = Vec::new();
    let mut ahead = Vec::new();
    for ScannedFile { file, .. } in changing {
        match File::open(&file.path).and_then(|mut open| open.read_to_end(&mut ahead)) {
            Ok(bytes) => files.push(PackedFile { size_bytes: bytes as u64, ..file.clone() }),
            Err(error) if is_unavailable(&error) => {}
            Err(error) => return Err(error_context("read", file.path.as_ref())(error)),
        }
    }
    files.extend(fixed.iter().map(|entry| entry.file.clone()));
    let rest = ConcatenatedFiles { entries: fixed.into(), current_file: None };
    Ok(BlockReader::new(encode_head(&files).chain(Cursor::new(ahead)).chain(rest), compress_block))
}

/// Returns a reader of a listing's blob. `blobs` holds the blobs of the listed packs if the cluster
/// keeps them, and is empty otherwise.
pub fn encode_listing(listing: &Listing, blobs: &[BlobRef]) -> impl Read + Send + use<> {
    let attributes = (!listing.attributes.is_empty()).then(|| encode_head(&listing.attributes));
    BlockReader::new(
        encode_head(&(listing, blobs)).chain(attributes.unwrap_or_default()),
        compress_block,
    )
}

/// The inverse of [`encode_listing`].
///
/// # Errors
/// The blob is not a valid listing.
pub fn decode_listing(blob: &[u8]) -> io::Result<(Listing, Vec<BlobRef>)> {
    let mut stream = BlockReader::new(blob, decompress_block);
    let (listing, blobs) = read_head(&mut stream)?;
    Ok((Listing { attributes: read_head(&mut stream).unwrap_or_default(), ..listing }, blobs))
}

/// Writes the files of a pack, read-only, into an empty `directory`. First calls `claim` to reserve
/// the disk space that they need.
pub(super) fn unpack(
    blob: &[u8],
    pack: ListedPack,
    directory: &Path,
    claim: impl FnOnce(u64) -> io::Result<Claim>,
) -> io::Result<Claim> {
    let mut stream = BlockReader::new(blob, decompress_block);
    let files: Vec<PackedFile> = read_head(&mut stream)?;
    let room = claim(
        files.iter().fold(0u64, |sum, file| sum.saturating_add(round_to_blocks(file.size_bytes))),
    )?;
    // Python reuses cached bytecode if the source's mtime and size are unchanged. So derive the
    // mtime (between 1980 and 2014) from the pack's id, which differs for each version of a module.
    let seconds = u128::from_le_bytes(pack.id.0) as u64 % (1 << 30) + 315_705_600;
    for (number, packed) in files.iter().enumerate() {
        let since_1970 = match packed.path.as_encoded_bytes().ends_with(b".py") {
            true => Duration::from_secs(seconds),
            false => Duration::new(
                packed.mtime.0.clamp(0, 1 << 40) as u64,
                packed.mtime.1.clamp(0, 999_999_999) as u32,
            ),
        };
        let time = FileTimes::new().set_modified(SystemTime::UNIX_EPOCH + since_1970);
        let path = directory.join(number.to_string());
        let mut write = || {
            let mut file = File::create_new(&path)?;
            if io::copy(&mut (&mut stream).take(packed.size_bytes), &mut file)? < packed.size_bytes
            {
                return Err(damaged_archive_error("the archive is truncated"));
            }
            file.set_times(time)?;
            let mode = if packed.is_executable { 0o555 } else { 0o444 };
            file.set_permissions(Permissions::from_mode(mode))
        };
        write().map_err(error_context("write", &path))?;
    }
    std::fs::write(directory.join(INDEX_FILE_NAME), encoded(&files))?;
    Ok(room)
}

/// The files that [`unpack`] has written.
pub(super) fn read_index(directory: &Path) -> io::Result<Vec<PackedFile>> {
    codec::decode_snapshot(&std::fs::read(directory.join(INDEX_FILE_NAME))?)
        .map_err(damaged_archive_error)
}

fn encode_head<T: Serialize>(value: &T) -> Cursor<Vec<u8>> {
    let bytes = encoded(value);
    Cursor::new([&(bytes.len() as u64).to_le_bytes(), bytes.as_slice()].concat())
}

fn read_head<T: DeserializeOwned>(stream: &mut impl Read) -> io::Result<T> {
    let mut length = [0; 8];
    let mut bytes = Vec::new();
    stream.read_exact(&mut length)?;
    stream.take(u64::from_le_bytes(length).min(HEAD_BYTES_MAX)).read_to_end(&mut bytes)?;
    codec::decode_snapshot(&bytes).map_err(damaged_archive_error)
}

pub(crate) fn damaged_archive_error(cause: impl std::fmt::Display) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("an archive of the program's files is damaged: {cause}"),
    )
}

/// The bytes of files, one after the other.
struct ConcatenatedFiles<'a> {
    entries: VecDeque<&'a ScannedFile>,
    current_file: Option<VersionReader<'a>>,
}

impl Read for ConcatenatedFiles<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while let Some(&entry) = self.entries.front() {
            let file = match &mut self.current_file {
                Some(file) => file,
                None => self.current_file.insert(VersionReader::open(entry)?),
            };
            let read = file.read(into)?;
            if read > 0 || into.is_empty() {
                return Ok(read);
            }
            self.entries.pop_front();
            self.current_file = None;
        }
        Ok(0)
    }
}

/// A reader that transforms `source` block by block with `next_block`. An empty block marks the
/// end.
struct BlockReader<R> {
    source: R,
    next_block: fn(&mut dyn Read) -> io::Result<Vec<u8>>,
    block: Cursor<Vec<u8>>,
}

impl<R> BlockReader<R> {
    const fn new(source: R, next_block: fn(&mut dyn Read) -> io::Result<Vec<u8>>) -> Self {
        Self { source, next_block, block: Cursor::new(Vec::new()) }
    }
}

impl<R: Read> Read for BlockReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.block.position() == self.block.get_ref().len() as u64 {
            self.block = Cursor::new((self.next_block)(&mut self.source)?);
        }
        self.block.read(into)
    }
}

pub(crate) fn compress_block(source: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    if source.take(BLOCK_BYTES as u64).read_to_end(&mut plain)? == 0 {
        return Ok(plain);
    }
    let compressed = lz4_flex::block::compress(&plain);
    let stored = if compressed.len() < plain.len() { &compressed } else { &plain };
    let lengths = [plain.len(), stored.len()].map(|length| (length as u32).to_le_bytes());
    Ok([lengths.as_flattened(), stored].concat())
}

pub(crate) fn decompress_block(source: &mut dyn Read) -> io::Result<Vec<u8>> {
    let unreadable = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => damaged_archive_error("the archive is truncated"),
        _ => damaged_archive_error(error),
    };
    let mut lengths = [[0; 4]; 2];
    source.read_exact(lengths.as_flattened_mut()).map_err(unreadable)?;
    let [plain, stored] = lengths.map(|length| u32::from_le_bytes(length) as usize);
    if plain.max(stored) > BLOCK_BYTES {
        return Err(damaged_archive_error("a compressed block exceeds the size limit"));
    }
    let mut bytes = vec![0; stored];
    source.read_exact(&mut bytes).map_err(unreadable)?;
    if plain == stored {
        Ok(bytes)
    } else {
        lz4_flex::block::decompress(&bytes, plain).map_err(damaged_archive_error)
    }
}
