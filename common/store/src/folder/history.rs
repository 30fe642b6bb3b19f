//! The names, sizes and attributes in all versions of a folder. A version costs only as much as its
//! changes.

use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use allhands_common::codec;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::folder::{Attributes, FileTime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::tree::pack::damaged_archive_error;
use crate::tree::{digest, encoded};

/// The most bytes that encoded versions may unpack to.
const ENCODED_BYTES_MAX: u64 = 1 << 30;

/// Begins a frame that zstd skips. Attributes and change times are in such frames, since earlier
/// releases know neither.
const SKIPPABLE_MAGIC: [u8; 4] = 0x184d_2a50_u32.to_le_bytes();

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// A directory that is not whole has only what leads to named paths, and no other contents.
    Directory {
        is_whole: bool,
        /// Only a whole directory has them, and a time only if tasks may change it.
        #[serde(skip)]
        attributes: Option<Attributes>,
    },
    Link(OsString),
    File(FileEntry),
}

/// One version of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    /// Files are numbered in the order in which they enter the history.
    #[serde(skip)]
    pub number: u32,
    pub size_bytes: u64,
    pub is_executable: bool,
    pub(super) mtime: (i64, i64),
    /// `None` from a program of an earlier release.
    #[serde(skip)]
    pub(super) mode: Option<u16>,
    /// The change time that tasks see. It differs between any two files and their versions, since
    /// tasks cannot see the program's inodes. `None` from a program of an earlier release.
    #[serde(skip)]
    pub changed: Option<FileTime>,
}

impl Entry {
    pub fn attributes(&self) -> Option<Attributes> {
        match *self {
            Self::Directory { attributes, .. } => attributes,
            Self::Link(_) => None,
            Self::File(FileEntry { mtime: (seconds, nanoseconds), mode, .. }) => {
                let modified = Some(FileTime { seconds, nanoseconds: nanoseconds as u32 });
                mode.map(|mode| Attributes { mode, modified })
            }
        }
    }
}

impl FileEntry {
    /// The modification time that tasks see for a read-only file of this `name`.
    pub fn modified(&self, name: &OsStr) -> SystemTime {
        let (seconds, nanoseconds) = self.mtime;
        SystemTime::UNIX_EPOCH
            + match name.as_bytes().ends_with(b".py") {
                // Python compares only whole seconds before it reuses bytecode. So each version of
                // a module gets a date of its own, between 1980 and 2014.
                true => Duration::from_secs(
                    u128::from_le_bytes(digest(self)) as u64 % (1 << 30) + 315_705_600,
                ),
                false => Duration::new(
                    seconds.clamp(0, 1 << 40) as u64,
                    nanoseconds.clamp(0, 999_999_999) as u32,
                ),
            }
    }
}

/// What a version has at the paths where it differs from the one before.
pub(super) type Changes = Vec<(OsString, Option<Entry>)>;

/// The entries that a path has had, each with the version from which it holds.
type Timeline = Vec<(u32, Option<Entry>)>;

#[derive(Debug, Default)]
pub struct History {
    /// The names in each directory. The keys are strings, which compare much faster than paths.
    directories: SortedMap<OsString, SortedMap<OsString, Timeline>>,
    changed_paths: Vec<Vec<OsString>>,
    file_sizes: Vec<u64>,
}

fn at_version(timeline: &Timeline, version: u32) -> Option<&Entry> {
    timeline[..timeline.partition_point(|(since, _)| *since <= version)].last()?.1.as_ref()
}

/// Splits an absolute path into its directory and its name.
fn split(path: &OsStr) -> Option<(&OsStr, &OsStr)> {
    let bytes = path.as_bytes();
    let slash = bytes.iter().rposition(|byte| *byte == b'/')?;
    let name = Some(&bytes[slash + 1..]).filter(|name| !matches!(*name, b"" | b"." | b".."))?;
    Some((OsStr::from_bytes(&bytes[..slash.max(1)]), OsStr::from_bytes(name)))
}

impl History {
    /// Versions are numbered from zero.
    pub const fn version_count(&self) -> u32 {
        self.changed_paths.len() as u32
    }

    /// The size of each file, by its number.
    pub fn file_sizes(&self) -> &[u64] {
        &self.file_sizes
    }

    pub fn get(&self, version: u32, path: &Path) -> Option<&Entry> {
        let (directory, name) = split(path.as_os_str())?;
        at_version(self.directories.get(directory)?.get(name)?, version)
    }

    /// The entries of a directory, sorted by name.
    pub fn list(
        &self,
        version: u32,
        directory: &Path,
    ) -> impl Iterator<Item = (&OsStr, &Entry)> + use<'_> {
        let names = self.directories.get(directory.as_os_str()).into_iter().flatten();
        names.filter_map(move |(name, timeline)| Some((&**name, at_version(timeline, version)?)))
    }

    /// All that is below `directory`, depth first.
    pub fn walk(&self, version: u32, directory: &Path) -> impl Iterator<Item = (PathBuf, &Entry)> {
        let mut open = vec![(directory.to_owned(), self.list(version, directory))];
        std::iter::from_fn(move || {
            loop {
                let (directory, entries) = open.last_mut()?;
                let Some((name, entry)) = entries.next() else {
                    open.pop();
                    continue;
                };
                let path = directory.join(name);
                if let Entry::Directory { .. } = entry {
                    open.push((path.clone(), self.list(version, &path)));
                }
                return Some((path, entry));
            }
        })
    }

    /// The paths at which two versions differ, with parents before their children.
    pub fn differences(&self, one: u32, other: u32) -> Vec<PathBuf> {
        let between = self.changed_paths.get(one.min(other) as usize + 1..=one.max(other) as usize);
        let paths: SortedSet<_> = between.into_iter().flatten().flatten().collect();
        let paths = paths.into_iter().map(PathBuf::from);
        paths.filter(|path| self.get(one, path) != self.get(other, path)).collect()
    }

    /// Adds a version, and numbers its files.
    pub(super) fn push(&mut self, changes: Changes) {
        let version = self.version_count();
        let mut paths = Vec::with_capacity(changes.len());
        for (path, mut entry) in changes {
            let Some((directory, name)) = split(&path) else { continue };
            if let Some(Entry::File(file)) = &mut entry {
                file.number = self.file_sizes.len() as u32;
                self.file_sizes.push(file.size_bytes);
            }
            let names = self.directories.entry(directory.into()).or_default();
            names
                .entry(name.into())
                .or_insert_with(|| Vec::with_capacity(1))
                .push((version, entry));
            paths.push(path);
        }
        self.changed_paths.push(paths);
    }

    /// Encodes the changes of these versions for [`Self::extend`].
    ///
    /// # Errors
    /// There are no such versions.
    pub fn encode(&self, versions: Range<u32>) -> io::Result<Vec<u8>> {
        let all = self.changed_paths.get(versions.start as usize..versions.end as usize);
        let all = versions.clone().zip(all.ok_or(io::ErrorKind::NotFound)?);
        let changes: Vec<Vec<_>> = all
            .map(|(version, paths)| {
                paths.iter().map(|it| (it, self.get(version, it.as_ref()))).collect()
            })
            .collect();
        let attributes = changes.iter().flatten().map(|(_, entry)| match entry {
            // The entry has the time already.
            Some(Entry::File(file)) => file.mode.map(|mode| Attributes { mode, modified: None }),
            entry => entry.and_then(Entry::attributes),
        });
        let attributes = zstd::bulk::compress(&encoded(&Vec::from_iter(attributes)), 3)?;
        let times = changes.iter().flatten().map(|(_, entry)| match entry {
            Some(Entry::File(file)) => file.changed,
            _ => None,
        });
        let times = zstd::bulk::compress(&encoded(&Vec::from_iter(times)), 3)?;
        let changes = zstd::bulk::compress(&encoded(&(versions.start, changes)), 3)?;
        Ok([skippable_frame(&attributes), skippable_frame(&times), changes].concat())
    }

    /// Adds the versions that follow the known ones.
    ///
    /// # Errors
    /// The bytes are damaged, or have other versions.
    pub fn extend(&mut self, compressed: &[u8]) -> io::Result<()> {
        let (first, mut versions): (u32, Vec<Changes>) = decompress(compressed)?;
        let mut rest = compressed;
        let all: Vec<Option<Attributes>> = take_skippable_frame(&mut rest)?;
        let times: Vec<Option<FileTime>> = take_skippable_frame(&mut rest)?;

        for ((_, entry), time) in versions.iter_mut().flatten().zip(times) {
            if let Some(Entry::File(file)) = entry {
                file.changed = time;
            }
        }
        for ((_, entry), sent) in versions.iter_mut().flatten().zip(all) {
            match entry {
                Some(Entry::Directory { attributes, .. }) => *attributes = sent,
                Some(Entry::File(file)) => file.mode = sent.map(|it| it.mode),
                Some(Entry::Link(_)) | None => {}
            }
        }
        if first != self.version_count() || versions.is_empty() {
            return Err(damaged_archive_error("it has other versions of the folder"));
        }
        for changes in versions {
            self.push(changes);
        }
        Ok(())
    }
}

fn skippable_frame(contents: &[u8]) -> Vec<u8> {
    [&SKIPPABLE_MAGIC[..], &(contents.len() as u32).to_le_bytes(), contents].concat()
}

/// Decodes the list in the frame that begins `rest`. It is empty if the sender has had no such
/// frame.
fn take_skippable_frame<T: DeserializeOwned>(rest: &mut &[u8]) -> io::Result<Vec<T>> {
    let split = rest.strip_prefix(&SKIPPABLE_MAGIC).and_then(|frame| {
        let (length, rest) = frame.split_first_chunk()?;
        rest.split_at_checked(u32::from_le_bytes(*length) as usize)
    });
    let Some((contents, after)) = split else { return Ok(Vec::new()) };

    *rest = after;
    decompress(contents)
}

fn decompress<T: DeserializeOwned>(compressed: &[u8]) -> io::Result<T> {
    let mut bytes = Vec::new();
    zstd::Decoder::new(compressed)?.take(ENCODED_BYTES_MAX).read_to_end(&mut bytes)?;
    codec::decode_snapshot(&bytes).map_err(damaged_archive_error)
}
