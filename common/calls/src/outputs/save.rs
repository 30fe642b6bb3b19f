//! The format of a [save](allhands_common::wire::saves), and how one is read.
//!
//! Unlike an archive, a save shares most of its bytes with the one before. They lie in blobs called
//! *packs*. The index lists the packs, and says where in them the *pages* are. Each page describes
//! some files, in the order of their paths, and says where their contents are.
//!
//! Jobs keep their saves for days, so this is a format on disk.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_common::blob::BlobRef;
use allhands_common::codec;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::outputs::Entry;
use allhands_common::time::ClusterTime;
use allhands_common::wire::folder::Attributes;
use allhands_common::wire::saves::ProgramEnd;
use serde::{Deserialize, Serialize};

use super::archive::{ArchiveReader, BlobReader, OpenArchive};
use super::attributes::OutputAttributes;
use super::change::{Change, FileKind};
use super::provenance::{Predecessors, Provenance};
use super::{FindArchive, OutputReceiver, ReceivedChange, bad_result, hash_path};
use crate::arrays::mapping::Mapping;
use crate::lookups::Lookup;
use crate::questions;

/// A page ends after one path in this many. The path's hash decides, so that a new file changes
/// only its own page.
const FILES_PER_PAGE: u8 = 128;

/// A range of the pack with this number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Extent {
    pub pack: u32,
    pub offset: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    pub packs: BTreeMap<u32, BlobRef>,
    /// The pages of all that the program has changed, as it was found.
    pub pages: Vec<Extent>,
    /// The paths of `--checkpoints`.
    pub checkpoint_paths: Vec<OsString>,
    /// Whether `pages` may have those torn, or only some of them.
    pub are_checkpoints_unsound: bool,
    pub checkpoints: Option<Checkpoints>,
    /// For whoever collects the files.
    pub warnings: Vec<String>,
    /// Whether the program has used the user's folder itself, so that there are no files.
    pub is_in_place: bool,
    pub end: Option<ProgramEnd>,
}

/// What a driver has learned by observing its program. Only a final save has this.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// When the job was made, on its owner's machine. The program cannot have missed a later file.
    pub made_at_ns: u64,
    /// For that machine to judge.
    pub lookups: Vec<Lookup>,
    /// Whether the program was stopped for lack of a variable or of its input.
    pub was_stopped: bool,
}

/// The paths of `--checkpoints`, as they were when they were last found quiet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoints {
    pub as_of: ClusterTime,
    pub pages: Vec<Extent>,
    pub layout: Layout,
}

/// All directories and symbolic links among the checkpoints, whether changed or not. They serve
/// only the program's next start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub directories: BTreeMap<OsString, Attributes>,
    /// The values are the targets.
    pub links: BTreeMap<OsString, OsString>,
}

/// A file, a directory or a removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedFile {
    pub path: PathBuf,
    pub change: Change,
    pub attributes: OutputAttributes,
    pub contents: Vec<Extent>,
}

impl SavedFile {
    /// Turns a file that was only extended into the append of its new rows.
    pub fn keep_only_new_rows(&mut self) {
        let Change::File { contents, kind, .. } = &mut self.change else { return };
        let FileKind::Extended { id, after_bytes } = *kind else { return };
        (*kind, contents.bytes) =
            (FileKind::Append(id), contents.bytes.saturating_sub(after_bytes));

        let mut old_bytes = after_bytes;
        for extent in &mut self.contents {
            let skipped = old_bytes.min(extent.bytes);
            (extent.offset, extent.bytes) = (extent.offset + skipped, extent.bytes - skipped);
            old_bytes -= skipped;
        }
    }
}

type Row = (Entry, OutputAttributes, Vec<Extent>);

/// Encodes `files`, which are sorted by path.
///
/// # Errors
/// A page cannot be encoded.
pub fn encode_pages<'a>(files: impl Iterator<Item = &'a SavedFile>) -> io::Result<Vec<Vec<u8>>> {
    let files: Vec<_> = files.collect();
    let ends_page = |file: &&SavedFile| hash_path(&file.path)[0].is_multiple_of(FILES_PER_PAGE);
    let encode = |page: &[&SavedFile]| {
        let row =
            |it: &&SavedFile| (it.change.to_entry(&it.path), it.attributes, join(&it.contents));
        let mut encoded = Vec::new();
        let rows: Vec<Row> = page.iter().map(row).collect();
        codec::encode(&rows, &mut encoded).map(|()| encoded).map_err(io::Error::other)
    };
    files.split_inclusive(ends_page).map(encode).collect()
}

/// # Errors
/// The page is damaged.
pub fn decode_page(encoded: &[u8]) -> Result<Vec<SavedFile>, codec::DecodeError> {
    let decode = |(entry, attributes, contents): Row| {
        let (path, change) = Change::from_entry(&entry);
        SavedFile { path, change, attributes, contents }
    };
    Ok(codec::decode_snapshot::<Vec<Row>>(encoded)?.into_iter().map(decode).collect())
}

fn join(extents: &[Extent]) -> Vec<Extent> {
    let follows = |one: &Extent, next: &Extent| {
        (one.pack, one.offset + one.bytes) == (next.pack, next.offset)
    };
    let joined = |run: &[Extent]| Extent { bytes: run.iter().map(|it| it.bytes).sum(), ..run[0] };
    extents.chunk_by(follows).map(joined).collect()
}

impl Index {
    /// Releases up to 0.1.5 refuse a further field. So the findings stand among the paths of the
    /// checkpoints, after a zero byte, where they match no file.
    pub fn add_findings(&mut self, findings: &Findings) {
        let encoded = [&[0], &questions::encode(findings)[..]].concat();
        self.checkpoint_paths.push(OsString::from_vec(encoded));
    }

    /// Returns `None` if the save is not final, or is that of a release up to 0.1.5.
    ///
    /// # Errors
    /// The findings are damaged.
    pub fn take_findings(&mut self) -> Result<Option<Findings>, Cause> {
        let entry = self.checkpoint_paths.pop_if(|path| path.as_bytes().starts_with(&[0]));
        let decode = |entry: OsString| codec::decode_snapshot(&entry.as_bytes()[1..]);
        entry.map(decode).transpose().map_err(bad_result)
    }

    /// Whether `path` is one of the checkpoints, or lies in one.
    pub fn is_checkpoint(&self, path: &Path) -> bool {
        self.checkpoint_paths.iter().any(|checkpoint| path.starts_with(checkpoint))
    }

    /// # Errors
    /// The blob is lost or damaged.
    pub fn read(blob: BlobRef, find: FindArchive<'_>) -> Result<Self, Cause> {
        let mapping = find(blob)?;
        let loaded = mapping.load(&(0..blob.bytes))?;
        let bytes = loaded.as_deref().unwrap_or_else(|| mapping.mapped_bytes());
        codec::decode_snapshot(bytes).map_err(bad_result)
    }
}

/// Packs that can be read.
#[derive(Debug, Clone)]
pub struct OpenPacks(BTreeMap<u32, Arc<Mapping>>);

impl OpenPacks {
    /// Opens the packs of `index` that have one of these extents.
    ///
    /// # Errors
    /// One is lost.
    pub fn open<'a>(
        index: &Index,
        extents: impl IntoIterator<Item = &'a Extent>,
        find: FindArchive<'_>,
    ) -> Result<Self, Cause> {
        let mut packs = BTreeMap::new();
        for Extent { pack, .. } in extents {
            if let Some(blob) = index.packs.get(pack).filter(|_| !packs.contains_key(pack)) {
                packs.insert(*pack, find(*blob)?);
            }
        }
        Ok(Self(packs))
    }

    /// # Errors
    /// One is lost.
    pub fn open_all(index: &Index, find: FindArchive<'_>) -> Result<Self, Cause> {
        let open = |(number, blob): (&u32, &BlobRef)| Ok((*number, find(*blob)?));
        index.packs.iter().map(open).collect::<Result<_, _>>().map(Self)
    }

    /// # Errors
    /// A page is lost or damaged.
    pub fn read_pages(&self, pages: &[Extent]) -> Result<Vec<SavedFile>, Cause> {
        let mut files = Vec::new();
        for page in pages {
            let mut encoded = Vec::new();
            ExtentReader::new(self, [*page]).read_to_end(&mut encoded).map_err(bad_result)?;
            files.extend(decode_page(&encoded).map_err(bad_result)?);
        }
        Ok(files)
    }
}

/// Reads extents one after the other.
pub(super) struct ExtentReader {
    packs: OpenPacks,
    rest: VecDeque<Extent>,
    /// Reads the first of those.
    reader: Option<BlobReader>,
}

impl ExtentReader {
    fn new(packs: &OpenPacks, extents: impl IntoIterator<Item = Extent>) -> Self {
        let rest = extents.into_iter().filter(|extent| extent.bytes > 0).collect();
        Self { packs: packs.clone(), rest, reader: None }
    }

    pub(super) fn skip(&mut self, mut bytes: u64) {
        while bytes > 0
            && let Some(first) = self.rest.front()
        {
            let step = bytes.min(first.bytes);
            self.advance(step);
            self.reader = None;
            bytes -= step;
        }
    }

    fn advance(&mut self, bytes: u64) {
        let Some(first) = self.rest.front_mut() else { return };
        (first.offset, first.bytes) = (first.offset.saturating_add(bytes), first.bytes - bytes);
        if first.bytes == 0 {
            self.rest.pop_front();
            self.reader = None;
        }
    }
}

impl Read for ExtentReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Some(&Extent { pack, offset, bytes }) = self.rest.front() else { return Ok(0) };
        let pack =
            self.packs.0.get(&pack).ok_or_else(|| io::Error::other("the save is damaged"))?;
        let reader = self.reader.get_or_insert_with(|| BlobReader::at(Arc::clone(pack), offset));
        let read = reader.take(bytes).read(into)?;
        self.advance(read as u64);
        Ok(read)
    }
}

impl OutputReceiver {
    /// Applies `files` as the changes of one task.
    ///
    /// # Errors
    /// A pack is unavailable, a file of the user's is in the way, or one cannot be written.
    pub fn unpack_save(
        &mut self,
        mut files: Vec<SavedFile>,
        packs: &OpenPacks,
    ) -> Result<(), Cause> {
        files.sort_by_cached_key(|file| (file.change.append_id().is_some(), file.path.clone()));
        let writer = TaskId { batch: BatchId([0; 16]), index: 0 };
        let contents = files.iter().flat_map(|file| &file.contents).copied();
        let reader = ArchiveReader::Saved(ExtentReader::new(packs, contents));
        let receive = |(position, SavedFile { path, change, attributes, .. })| ReceivedChange {
            attributes,
            ..ReceivedChange::new(path, change, writer, position)
        };
        let archive = OpenArchive::new(reader, (0..).zip(files).map(receive).collect());
        let provenance =
            Provenance { writer, predecessors: Predecessors::default(), archives: vec![] };
        let arrival = self.stage(writer, &provenance, true, vec![archive]).map_err(bad_result)?;
        self.commit_one(arrival).map(drop).map_err(bad_result)
    }
}
