//! The driver's copies of the program's files, from which it makes each save.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use allhands::interpreter::workspace::driver::ChangedPath;
use allhands_calls::outputs::change::{Change, file_clock, truncate_hash};
use allhands_calls::outputs::save::{Checkpoints, Extent, Index, SavedFile, encode_pages};
use allhands_common::blob::BlobRef;
use allhands_common::codec;
use allhands_common::outputs::OutputFileInfo;
use allhands_os::disk::is_full;
use allhands_store::tree::under_root;
use rustix::fs::OFlags;

use super::packs::{Mark, Packs, Store};

const BLOCK_BYTES: u64 = 256 << 10;

/// A file that is younger than this can change again without getting a new time.
const CLOCK_TICK_MAX: Duration = Duration::from_millis(50);

/// The device and inode of each file that the program can overwrite.
pub(super) type OpenFiles = BTreeSet<(u64, u64)>;

/// Changes whenever a file is written or replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChangeMark {
    pub(super) inode: u64,
    pub(super) bytes: u64,
    changed_at: (i64, i64),
}

impl ChangeMark {
    pub(super) fn of(stat: &Metadata) -> Self {
        Self { inode: stat.ino(), bytes: stat.len(), changed_at: (stat.ctime(), stat.ctime_nsec()) }
    }

    fn is_settled(self) -> bool {
        let (seconds, nanoseconds) = self.changed_at;
        let since_1970 = Duration::new(seconds.max(0) as u64, nanoseconds as u32);
        SystemTime::UNIX_EPOCH + since_1970 + CLOCK_TICK_MAX < file_clock()
    }
}

/// Each copy comes with the change mark under which it need not be read again.
type FileSet = BTreeMap<PathBuf, (SavedFile, Option<ChangeMark>)>;

/// A file that a save lacks.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Omission {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    pub(super) is_stray: bool,
    /// `None` if it does not fit.
    pub(super) error: Option<String>,
}

/// What one round of copying works on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Round<'a> {
    pub(super) changed: &'a [ChangedPath],
    pub(super) open: &'a OpenFiles,
    /// How many new bytes may be stored.
    pub(super) budget: u64,
}

#[derive(Debug)]
pub(super) struct Copies<S> {
    root: PathBuf,
    packs: Packs<S>,
    files: FileSet,
    checkpoints: Option<(Checkpoints, FileSet)>,
    pages: Vec<Extent>,
    /// The end of the last save. `None` once compacting is no longer worth it.
    saved_until: Option<Mark>,
}

impl<S: Store> Copies<S> {
    /// `restored` are the checkpoints of an earlier start, which lie in `packs`.
    pub(super) fn new(
        root: PathBuf,
        packs: Packs<S>,
        restored: Option<(Checkpoints, Vec<SavedFile>)>,
    ) -> Self {
        let unmarked = |file: SavedFile| (file.path.clone(), (file, None));
        let checkpoints = restored.map(|(it, all)| (it, all.into_iter().map(unmarked).collect()));
        let (files, pages) = Default::default();
        Self { root, saved_until: Some(packs.first_mark()), packs, files, checkpoints, pages }
    }

    /// Replaces the checkpoints by the paths of `round`, unless they have changed meanwhile, which
    /// `is_unchanged` tells. Returns whether they were replaced, or else the files that are
    /// missing.
    pub(super) fn copy_checkpoints(
        &mut self,
        checkpoints: Checkpoints,
        round: Round<'_>,
        is_unchanged: impl FnOnce() -> bool,
    ) -> io::Result<Result<bool, Vec<Omission>>> {
        let mark = self.packs.seal()?;
        let copied = self.copy_all(round).map(|(files, omissions)| match is_unchanged() {
            false => Ok(false),
            true if !omissions.is_empty() => Err(omissions),
            true => {
                self.checkpoints = Some((checkpoints, files));
                Ok(true)
            }
        });
        if !matches!(copied, Ok(Ok(true))) {
            self.packs.return_to(mark);
        }
        copied
    }

    /// The size of the copied checkpoints, if there are any.
    pub(super) fn checkpoint_bytes(&self) -> Option<u64> {
        let files = self.checkpoints.as_ref()?.1.values();
        Some(files.flat_map(|(file, _)| &file.contents).map(|extent| extent.bytes).sum())
    }

    pub(super) fn drop_checkpoints(&mut self) {
        self.checkpoints = None;
    }

    /// Has all files read again, since a write through a memory map need not change a file's time.
    pub(super) fn prepare_last_save(&mut self) {
        let checkpoints = self.checkpoints.iter_mut().flat_map(|(_, files)| files.values_mut());
        checkpoints.for_each(|(_, change_mark)| *change_mark = None);
        self.files.clear();
        self.saved_until = None;
    }

    /// Copies as many paths of `round` as fit, and completes and stores `index`. Returns that blob,
    /// the packs, and the files that are missing or older.
    pub(super) fn save(
        &mut self,
        mut round: Round<'_>,
        mut index: impl FnMut(&[Omission]) -> Index,
    ) -> io::Result<(BlobRef, Vec<BlobRef>, Vec<Omission>)> {
        let (mut blob, omissions) = loop {
            let mark = self.packs.seal()?;
            let stored = self.copy_all(round).and_then(|(files, omissions)| {
                Ok((self.store_index(files, index(&omissions))?, omissions))
            });
            let error = match stored {
                Ok(stored) => break stored,
                Err(error) => error,
            };
            let written = self.packs.bytes_since(mark);
            self.packs.return_to(mark);
            if !is_full(&error) || round.budget == 0 {
                return Err(error);
            }
            // Only the failure tells how much the store and its disk take.
            round.budget = (round.budget.min(written) / 8 * 7).saturating_sub(BLOCK_BYTES);
        };
        let mut packs = self.packs.sealed.clone();
        if let Some(compacted) = self.compact(|| index(&omissions))? {
            (blob, packs) = (compacted, self.packs.sealed.clone());
        }
        Ok((blob, packs.into_values().collect(), omissions))
    }

    /// Frees the packs that this save has left mostly unused, and returns the index after that. It
    /// is skipped without room.
    fn compact(&mut self, index: impl FnOnce() -> Index) -> io::Result<Option<BlobRef>> {
        let Some(beginning) = self.saved_until else { return Ok(None) };
        let mut mark = self.packs.seal()?;
        let moved = self.packs.compact(&self.live(&self.files, &self.pages), beginning);
        let mut blob = None;
        if let Some(moved) = moved.ok().filter(|moved| !moved.is_empty()) {
            let checkpoints = self.checkpoints.iter_mut().flat_map(|(_, files)| files.values_mut());
            let files = self.files.values_mut().chain(checkpoints);
            for extent in files.flat_map(|(file, _)| &mut file.contents) {
                *extent = moved.get(extent).copied().unwrap_or(*extent);
            }
            mark = self.packs.seal()?;
            blob = self.store_index(self.files.clone(), index()).ok();
        }
        if blob.is_none() {
            self.packs.return_to(mark);
        }
        self.saved_until = Some(self.packs.seal()?);
        Ok(blob)
    }

    fn live(&self, files: &FileSet, pages: &[Extent]) -> BTreeSet<Extent> {
        let checkpoints = self.checkpoints.iter().flat_map(|(_, files)| files.values());
        let contents = files.values().chain(checkpoints).flat_map(|(file, _)| &file.contents);
        contents.chain(pages).copied().collect()
    }

    /// If this succeeds, `files` are the saved ones, and what only earlier saves need is released.
    fn store_index(&mut self, files: FileSet, mut index: Index) -> io::Result<BlobRef> {
        index.pages = store_pages(&mut self.packs, &files)?;
        let mut pages = index.pages.clone();
        if let Some((checkpoints, files)) = &self.checkpoints {
            let own_pages = store_pages(&mut self.packs, files)?;
            pages.extend(&own_pages);
            index.checkpoints = Some(Checkpoints { pages: own_pages, ..checkpoints.clone() });
        }
        self.packs.seal()?;
        let live = self.live(&files, &pages);
        let used: BTreeSet<_> = live.iter().map(|extent| extent.pack).collect();
        index.packs = self.packs.sealed.clone();
        index.packs.retain(|pack, _| used.contains(pack));
        let mut encoded = Vec::new();
        codec::encode(&index, &mut encoded).map_err(io::Error::other)?;
        let blob = self.packs.store_index(&encoded)?;
        self.packs.retain(&live);
        (self.files, self.pages) = (files, pages);
        Ok(blob)
    }

    /// Small files come first, so that a large one costs no other its place.
    fn copy_all(&mut self, round: Round<'_>) -> io::Result<(FileSet, Vec<Omission>)> {
        let Round { changed, open, mut budget } = round;
        let size = |changed: &ChangedPath| changed.stat.as_ref().map_or(0, Metadata::len);
        let mut changed: Vec<_> = changed.iter().collect();
        changed.sort_by_key(|it| (it.is_stray, size(it)));
        let (mut files, mut omissions) = (FileSet::new(), Vec::new());
        for changed @ ChangedPath { path, is_stray, .. } in changed {
            let error = match self.copy(changed, open, &mut budget)? {
                Ok(copy) => {
                    files.extend(copy.map(|copy| (path.clone(), copy)));
                    continue;
                }
                Err(error) => error,
            };
            files.extend(self.files.get(path).map(|older| (path.clone(), older.clone())));
            let (path, bytes, is_stray) = (path.clone(), size(changed), *is_stray);
            omissions.push(Omission { path, bytes, is_stray, error });
        }
        self.packs.seal()?;
        Ok((files, omissions))
    }

    /// The outer error is the store's, and the inner one that of an [`Omission`].
    #[expect(clippy::type_complexity, reason = "only the loop above reads it")]
    fn copy(
        &mut self,
        changed: &ChangedPath,
        open: &OpenFiles,
        budget: &mut u64,
    ) -> io::Result<Result<Option<(SavedFile, Option<ChangeMark>)>, Option<String>>> {
        let &ChangedPath { ref path, ref stat, attributes, seen_at, .. } = changed;
        let saved =
            |change, contents| SavedFile { path: path.clone(), change, attributes, contents };
        let Some(stat) = stat.as_ref().filter(|stat| stat.is_file()) else {
            let change =
                if stat.is_some() { Some(Change::Directory) } else { seen_at.map(Change::Removal) };
            return Ok(Ok(change.map(|change| (saved(change, Vec::new()), None))));
        };
        let change_mark = Some(ChangeMark::of(stat)).filter(|change_mark| {
            change_mark.is_settled() && !open.contains(&(stat.dev(), stat.ino()))
        });
        let sets = [&self.files].into_iter().chain(self.checkpoints.iter().map(|(_, it)| it));
        let mut earlier = sets.filter_map(|files| files.get(path));
        if let Some((copy, _)) = earlier.find(|(_, its)| its.is_some() && *its == change_mark) {
            return Ok(Ok(Some((saved(copy.change, copy.contents.clone()), change_mark))));
        }
        let file = match open_file(&under_root(&self.root, path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Ok(None)),
            Err(error) => return Ok(Err(Some(error.to_string()))),
            Ok(file) => file,
        };
        // A part of a file is of no use, so it must not share a pack with others.
        let mark = (stat.len() > *budget).then(|| self.packs.seal()).transpose()?;
        let mut rest = file.take(stat.len());
        let (mut hasher, mut contents, mut block) = (blake3::Hasher::new(), Vec::new(), Vec::new());
        loop {
            block.clear();
            match rest.by_ref().take(BLOCK_BYTES).read_to_end(&mut block) {
                Ok(0) => break,
                Ok(_) => hasher.update(&block),
                Err(error) => return Ok(Err(Some(error.to_string()))),
            };
            let Some(extent) = self.packs.add(&block, budget)? else {
                mark.inspect(|mark| self.packs.return_to(*mark));
                return Ok(Err(None));
            };
            contents.push(extent);
        }
        let (bytes, digest) = (hasher.count(), truncate_hash(hasher.finalize()));
        let info = OutputFileInfo { bytes, digest, is_executable: stat.mode() & 0o100 != 0 };
        let change = Change::File { contents: info, is_private: stat.mode() & 0o077 == 0, seen_at };
        Ok(Ok(Some((saved(change, contents), change_mark))))
    }
}

fn store_pages<S: Store>(packs: &mut Packs<S>, files: &FileSet) -> io::Result<Vec<Extent>> {
    let mut budget = u64::MAX;
    let pages = encode_pages(files.values().map(|(file, _)| file))?;
    pages.iter().filter_map(|page| packs.add(page, &mut budget).transpose()).collect()
}

/// The program may have put a link or a pipe in the file's place.
pub(super) fn open_file(place: &Path) -> io::Result<File> {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
    File::options().read(true).custom_flags(flags.bits().cast_signed()).open(place)
}

#[cfg(test)]
mod tests;
