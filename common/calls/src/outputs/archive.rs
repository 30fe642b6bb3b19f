//! Writes and reads the archive of a task's outputs.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_common::blob::BlobRef;
use allhands_common::codec;
use allhands_common::id::TaskId;
use allhands_common::outputs::Entry;
use allhands_store::map::Map;
use allhands_store::tree::under_root;

use super::attributes::OutputAttributes;
use super::change::Change;
use super::piece::Piece;
use super::save::ExtentReader;
use crate::arrays::mapping::Mapping;

/// How many bytes of a large archive are fetched at a time.
const FETCH_WINDOW_BYTES: u64 = 32 << 20;

/// The maximum encoded size of an archive's list of entries.
const ENTRY_LIST_BYTES_MAX: u64 = 256 << 20;

/// The files and directories of an archive that is yet to be written.
#[derive(Debug)]
pub struct ArchivePlan {
    header: Vec<u8>,
    sources: Vec<(Source, u64)>,
}

/// Where the contents of an entry are.
#[derive(Debug)]
enum Source {
    File(PathBuf),
    Link(PathBuf),
    Piece(Piece),
}

impl ArchivePlan {
    /// Plans an archive of `changes`, whose paths are resolved below `root`. The appends must come
    /// last, each with its piece. Any other file is read unless it has one.
    ///
    /// # Errors
    /// The list cannot be encoded.
    pub fn new<'a>(
        root: &Path,
        changes: impl Iterator<Item = (&'a Path, Change, Option<&'a Piece>)>,
    ) -> io::Result<Self> {
        let mut entries = Vec::new();
        let mut sources = Vec::new();
        for (path, change, piece) in changes {
            let source = match piece {
                Some(piece) => Source::Piece(piece.clone()),
                None if change.is_link() => Source::Link(under_root(root, path)),
                None => Source::File(under_root(root, path)),
            };
            sources.extend(change.contents().map(|it| (source, it.bytes)));
            entries.push(change.to_entry(path));
        }
        let mut list = Vec::new();
        codec::encode(&entries, &mut list).map_err(io::Error::other)?;
        Ok(Self { header: [&(list.len() as u64).to_le_bytes(), &list[..]].concat(), sources })
    }

    /// The length of the archive.
    pub fn archive_bytes(&self) -> u64 {
        self.header.len() as u64 + self.sources.iter().map(|(_, bytes)| bytes).sum::<u64>()
    }

    /// # Errors
    /// A file has become shorter, or `out` fails.
    pub fn write(&self, out: &mut impl Write) -> io::Result<()> {
        out.write_all(&self.header)?;
        self.sources.iter().try_for_each(|(source, bytes)| {
            let copied = match source {
                Source::File(place) => io::copy(&mut File::open(place)?.take(*bytes), out)?,
                Source::Link(place) => io::copy(
                    &mut place.read_link()?.as_os_str().as_encoded_bytes().take(*bytes),
                    out,
                )?,
                Source::Piece(piece) => return piece.write_from(0, out),
            };
            match copied == *bytes {
                true => Ok(()),
                false => Err(io::Error::other("a file has become shorter while it was sent")),
            }
        })
    }
}

/// An archive whose list has been read, and the changes that are wanted from it.
pub(super) struct OpenArchive<'a> {
    pub(super) reader: ArchiveReader<'a>,
    /// All but the appends, whose contents follow those of these.
    pub(super) changes: Vec<ReceivedChange>,
    pub(super) appends: Vec<ReceivedChange>,
}

impl<'a> OpenArchive<'a> {
    pub(super) fn new(reader: ArchiveReader<'a>, changes: Vec<ReceivedChange>) -> Self {
        let (appends, changes) =
            changes.into_iter().partition(|it| it.change.append_id().is_some());
        Self { reader, changes, appends }
    }

    pub(super) fn all_changes(&self) -> impl Iterator<Item = &ReceivedChange> {
        self.changes.iter().chain(&self.appends)
    }

    pub(super) fn all_changes_mut(&mut self) -> impl Iterator<Item = &mut ReceivedChange> {
        self.changes.iter_mut().chain(&mut self.appends)
    }

    /// Reads the pieces of the appends, once the other contents have been read.
    pub(super) fn read_pieces(&mut self) -> io::Result<()> {
        for append in &mut self.appends {
            self.reader.skip(append.gap_bytes);
            let bytes = append.change.contents().map_or(0, |contents| contents.bytes);
            append.piece = Some(Piece::read(&mut self.reader, bytes)?);
        }
        Ok(())
    }
}

pub(super) enum ArchiveReader<'a> {
    Inline(&'a [u8]),
    Stored(BlobReader),
    Saved(ExtentReader),
}

impl ArchiveReader<'_> {
    /// Passes over `bytes` bytes without fetching them.
    pub(super) fn skip(&mut self, bytes: u64) {
        match self {
            Self::Inline(rest) => *rest = &rest[bytes.min(rest.len() as u64) as usize..],
            Self::Stored(blob) => blob.position = blob.position.saturating_add(bytes),
            Self::Saved(extents) => extents.skip(bytes),
        }
    }
}

impl Read for ArchiveReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Inline(rest) => rest.read(into),
            Self::Stored(blob) => blob.read(into),
            Self::Saved(extents) => extents.read(into),
        }
    }
}

/// A change that has arrived.
#[derive(Debug)]
pub struct ReceivedChange {
    pub path: PathBuf,
    pub change: Change,
    pub attributes: OutputAttributes,
    pub writer: TaskId,
    /// The blob of its archive, if that is not inline.
    pub blob: Option<BlobRef>,
    /// Its position among the archive's entries.
    pub position: u32,
    /// How many bytes of unwanted files precede its contents.
    pub(super) gap_bytes: u64,
    /// The contents of an append, once they have been read.
    pub piece: Option<Piece>,
    /// Whether it wins over the file of a task that has run at the same time.
    pub(super) displaces_rival: bool,
}

impl ReceivedChange {
    pub(super) const fn new(path: PathBuf, change: Change, writer: TaskId, position: u32) -> Self {
        Self {
            path,
            change,
            attributes: OutputAttributes::implied_by(change),
            writer,
            blob: None,
            position,
            gap_bytes: 0,
            piece: None,
            displaces_rival: false,
        }
    }
}

/// Reads the list of entries at the start of an archive. The files' contents follow in the same
/// order.
pub(super) fn read_entries(archive: &mut dyn Read) -> io::Result<Vec<Entry>> {
    let mut length = [0; 8];
    let mut list = Vec::new();
    archive.read_exact(&mut length)?;
    archive.take(u64::from_le_bytes(length).min(ENTRY_LIST_BYTES_MAX)).read_to_end(&mut list)?;
    codec::decode_snapshot(&list).map_err(io::Error::other)
}

/// Reads an archive from a blob, fetching one part at a time.
pub(super) struct BlobReader {
    mapping: Arc<Mapping>,
    position: u64,
    /// The start offset and the map of the fetched part that contains `position`.
    fetched_part: Option<(u64, Map)>,
}

impl BlobReader {
    pub(super) const fn new(mapping: Arc<Mapping>) -> Self {
        Self::at(mapping, 0)
    }

    pub(super) const fn at(mapping: Arc<Mapping>, position: u64) -> Self {
        Self { mapping, position, fetched_part: None }
    }
}

impl Read for BlobReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let end = self.mapping.mapped_len().min(self.position.saturating_add(FETCH_WINDOW_BYTES));
        let range = self.position..end;
        if range.is_empty() {
            return Ok(0);
        }
        self.fetched_part.take_if(|(start, map)| *start + map.len() as u64 <= range.start);
        if self.fetched_part.is_none() && self.mapping.bytes_if_mapped(&range).is_none() {
            let loaded = self.mapping.load(&range);
            let loaded = loaded.map_err(|cause| io::Error::other(cause.to_string()))?;
            self.fetched_part = loaded.map(|map| (range.start, map));
        }
        let read = match &self.fetched_part {
            Some((start, map)) => (&map[(self.position - start) as usize..]).read(into)?,
            None => self.mapping.bytes_if_mapped(&range).unwrap_or_default().read(into)?,
        };
        self.position += read as u64;
        Ok(read)
    }
}
