//! Lists the files that a named run reads, so that a later start can name those that differ. No key
//! depends on a list.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_common::codec;

use super::Contents;
use super::runs::{Excuses, RunLog, path_key};
use crate::tree::{digest, encoded};

/// The start of the hash of a file's contents, or of a link's target.
type ShortHash = [u8; 8];

/// The paths, each ended by a zero byte, and their hashes. Apart from those, they compress well.
type List = (Vec<u8>, Vec<ShortHash>);

/// The files with which a named run begins.
#[derive(Debug)]
pub struct Inventory {
    /// What stands for the files in the run's keys.
    pub digest: [u8; 16],
    contents: Arc<Contents>,
    excuses: Excuses,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Differences {
    pub changed: Vec<PathBuf>,
    pub new: Vec<PathBuf>,
    pub removed: Vec<PathBuf>,
}

impl Inventory {
    pub fn new(contents: Arc<Contents>, log: Option<&mut RunLog>) -> Self {
        let (digest, excuses) = match log {
            Some(log) => (log.digest, std::mem::take(&mut log.excuses)),
            None => (contents.digest, Excuses::new()),
        };
        Self { digest, contents, excuses }
    }

    fn entries(&self) -> impl Iterator<Item = (&Path, ShortHash)> {
        let short = |hash: &[u8]| hash.first_chunk().copied().unwrap_or_default();
        let Contents { files, links, .. } = &*self.contents;
        let files = files.iter().map(move |(file, hash)| (file.path(), short(&hash.0)));
        files.chain(links.iter().map(move |(link, target)| (link.as_ref(), short(&digest(target)))))
    }

    /// The list, in about ten bytes for each file.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let (mut paths, mut hashes) = List::default();
        for (path, hash) in self.entries() {
            paths.extend_from_slice(path.as_os_str().as_bytes());
            paths.push(0);
            hashes.push(hash);
        }
        zstd::bulk::compress(&encoded(&(paths, hashes)), 1).ok()
    }

    /// Compares the files with the `list` of a start that had the digest `earlier`. Leaves out what
    /// does not keep a run from resuming, such as its own outputs.
    pub fn compare(&self, earlier: [u8; 16], list: &[u8]) -> Option<Differences> {
        let (paths, hashes): List = codec::decode_snapshot(&zstd::decode_all(list).ok()?).ok()?;
        let mut before: BTreeMap<_, _> = paths.split(|byte| *byte == 0).zip(hashes).collect();
        let mut found = Differences::default();
        for (path, hash) in self.entries() {
            match before.remove(path.as_os_str().as_bytes()) {
                Some(old) if old == hash => {}
                Some(_) => found.changed.push(path.into()),
                None => found.new.push(path.into()),
            }
        }
        found.removed.extend(before.into_keys().map(|path| OsStr::from_bytes(path).into()));
        let excused = self.excuses.get(&earlier);
        for paths in [&mut found.changed, &mut found.new, &mut found.removed] {
            paths.retain(|path| excused.is_none_or(|all| !all.contains(&path_key(path))));
            paths.sort_unstable();
        }
        Some(found)
    }
}
