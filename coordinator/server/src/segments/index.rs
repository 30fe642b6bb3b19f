//! The location of each segment, and the live bytes of each file. In RAM; rebuilt from the headers
//! at start.
//!
//! Headers are not kept here, to save memory: a coordinator has as many segments as batches.

use std::io;
use std::path::Path;
use std::sync::Arc;

use allhands_common::id::SegmentId;
use allhands_common::net::random;
use allhands_common::paged::PagedMap;
use allhands_common::sorted::SortedMap;
use allhands_os::disk::Disk;
use bytes::Bytes;

use super::error::ReadError;
use super::format::{
    self, FILE_HEADER_BYTES, SEGMENT_HEADER_BYTES, Salt, SegmentHead, SegmentPlace,
};
use super::scan::{OpenSegmentsError, scan};
use super::tail::BufferedFile;

/// The location of a segment. Takes 16 bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Location {
    file: u32,
    /// Offset of the segment's bytes, just after its header.
    offset: u32,
    length: u32,
    /// Whether this process has written or verified the segment. Initially `false` for segments
    /// that the scan at startup found.
    pub(super) is_verified: bool,
}

impl Location {
    fn stored_bytes(self) -> u64 {
        SEGMENT_HEADER_BYTES as u64 + u64::from(self.length)
    }

    pub(super) fn file(self) -> u64 {
        u64::from(self.file)
    }
}

/// A file that segments can be read from.
#[derive(Debug, Clone)]
pub(super) struct SegmentReader {
    number: u64,
    file: Arc<BufferedFile>,
    salt: Salt,
}

impl SegmentReader {
    /// Reads and checks the header of a segment.
    pub(super) fn read_head(
        &self,
        dir: &Path,
        id: SegmentId,
        location: Location,
    ) -> Result<SegmentPlace, ReadError> {
        let mut header = [0; SEGMENT_HEADER_BYTES];
        self.read_into(dir, id, location, &mut header)?;
        self.parse_head(dir, id, location, &header)
    }

    /// Reads a segment, and verifies it against the hash in its header.
    pub(super) fn read(
        &self,
        dir: &Path,
        id: SegmentId,
        location: Location,
    ) -> Result<(SegmentHead, Bytes), ReadError> {
        let mut bytes = vec![0; SEGMENT_HEADER_BYTES + location.length as usize];
        self.read_into(dir, id, location, &mut bytes)?;
        let SegmentPlace { head, offset, .. } = self.parse_head(dir, id, location, &bytes)?;
        let bytes = Bytes::from(bytes).slice(SEGMENT_HEADER_BYTES..);
        if !head.matches(&bytes) {
            return Err(ReadError::Mismatch {
                id,
                path: format::file_path(dir, self.number),
                offset,
            });
        }
        Ok((head, bytes))
    }

    /// Hands buffered writes to the operating system.
    pub(super) fn flush(&self) -> io::Result<()> {
        self.file.flush()
    }

    fn read_into(
        &self,
        dir: &Path,
        id: SegmentId,
        location: Location,
        bytes: &mut [u8],
    ) -> Result<(), ReadError> {
        let begin = u64::from(location.offset) - SEGMENT_HEADER_BYTES as u64;
        let read = self.file.read_at(bytes, begin);
        read.map_err(|source| ReadError::Io {
            id,
            path: format::file_path(dir, self.number),
            source,
        })
    }

    fn parse_head(
        &self,
        dir: &Path,
        id: SegmentId,
        location: Location,
        header: &[u8],
    ) -> Result<SegmentPlace, ReadError> {
        let offset = u64::from(location.offset);
        format::parse_header(self.salt, offset - SEGMENT_HEADER_BYTES as u64, header)
            .filter(|head| head.id == id && head.length == location.length)
            .map(|head| SegmentPlace { head, file: self.number, offset })
            .ok_or_else(|| ReadError::Mismatch {
                id,
                path: format::file_path(dir, self.number),
                offset,
            })
    }
}

#[derive(Debug)]
struct SegmentFile {
    file: Arc<BufferedFile>,
    salt: Salt,
    length: u64,
    live_bytes: u64,
    needs_sync: bool,
    /// Whether compaction has copied a segment from this file to another. If so, this file must
    /// stay until the copy is synced, even if it has no live segments.
    has_moved_segments: bool,
}

#[derive(Debug)]
pub(super) struct Index {
    segments: PagedMap<Location>,
    files: SortedMap<u64, SegmentFile>,
    /// The number of the file that is being appended to. All other files are closed for writing.
    active_file: Option<u64>,
    next_file_number: u64,
    is_directory_unsynced: bool,
}

impl Index {
    pub(super) fn scan(disk: &dyn Disk, dir: &Path) -> Result<Self, OpenSegmentsError> {
        let io = |source| OpenSegmentsError::Io { dir: dir.to_owned(), source };
        let mut numbers = Vec::new();
        for entry in std::fs::read_dir(dir).map_err(io)? {
            let name = entry.map_err(io)?.file_name();
            numbers.extend(name.to_str().and_then(format::parse_file_number));
        }
        numbers.sort_unstable();
        let mut index = Self {
            segments: PagedMap::new(),
            files: SortedMap::new(),
            active_file: None,
            next_file_number: numbers.last().map_or(0, |last| last + 1),
            is_directory_unsynced: true,
        };
        for number in numbers {
            let Some(found) = scan(disk, dir, number)? else {
                continue;
            };
            let salt = found.salt;
            let length = found.length;
            let file = Arc::new(BufferedFile::new(found.file));
            // The previous process may have died before it synced the file.
            let entry = SegmentFile {
                file,
                salt,
                length,
                live_bytes: 0,
                needs_sync: true,
                has_moved_segments: false,
            };
            index.files.insert(number, entry);
            index.active_file = Some(number);
            for (head, offset) in found.segments {
                // If compaction has left two copies of a segment, the later copy wins.
                index.insert(head.id, number, offset, head.length, false);
            }
        }
        Ok(index)
    }

    pub(super) fn get(&self, id: SegmentId) -> Option<Location> {
        self.segments.get(id.0).copied()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = SegmentId> + '_ {
        self.segments.iter().map(|(id, _)| SegmentId(id))
    }

    /// A reader for the file that contains `location`.
    pub(super) fn reader(&self, location: Location) -> Option<SegmentReader> {
        let number = location.file();
        let SegmentFile { file, salt, .. } = self.files.get(&number)?;
        Some(SegmentReader { number, file: Arc::clone(file), salt: *salt })
    }

    pub(super) fn mark_verified(&mut self, id: SegmentId) {
        if let Some(location) = self.segments.get_mut(id.0) {
            location.is_verified = true;
        }
    }

    pub(super) fn disk_bytes(&self) -> (u64, u64) {
        self.files
            .values()
            .fold((0, 0), |(all, live), file| (all + file.length, live + file.live_bytes))
    }

    /// Appends a segment. An error comes with the number of the file.
    pub(super) fn write(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        file_bytes: u64,
        head: SegmentHead,
        bytes: &[u8],
    ) -> Result<(), (u64, io::Error)> {
        let stored = SEGMENT_HEADER_BYTES as u64 + u64::from(head.length);
        let number = self.file_with_room(disk, dir, file_bytes, stored)?;
        let Some(file) = self.files.get_mut(&number) else {
            return Err((number, io::ErrorKind::NotFound.into()));
        };
        let header = format::encode_header(file.salt, file.length, &head);
        let begin = file.length + SEGMENT_HEADER_BYTES as u64;
        let written = file.file.write_at(&header, file.length);
        let written = written.and_then(|()| file.file.write_at(bytes, begin));
        written.map_err(|error| (number, error))?;
        file.length += stored;
        file.needs_sync = true;
        self.insert(head.id, number, begin, head.length, true);
        Ok(())
    }

    fn file_with_room(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        file_bytes: u64,
        needed: u64,
    ) -> Result<u64, (u64, io::Error)> {
        if let Some(number) = self.active_file
            && let Some(file) = self.files.get(&number)
            && file.length + needed <= file_bytes
        {
            return Ok(number);
        }
        if let Some((full, file)) =
            self.active_file.and_then(|full| Some((full, self.files.get(&full)?)))
        {
            file.file.flush().map_err(|error| (full, error))?;
        }
        let number = self.next_file_number;
        let failed = |error| (number, error);
        let salt = Salt(random::bytes().map_err(failed)?);
        let file = disk.create(&format::file_path(dir, number)).map_err(failed)?;
        let file = Arc::new(BufferedFile::new(file));
        file.write_at(&format::encode_file_header(number, salt), 0).map_err(failed)?;
        let length = FILE_HEADER_BYTES as u64;
        self.files.insert(
            number,
            SegmentFile {
                file,
                salt,
                length,
                live_bytes: 0,
                needs_sync: true,
                has_moved_segments: false,
            },
        );
        self.next_file_number += 1;
        self.active_file = Some(number);
        self.is_directory_unsynced = true;
        Ok(number)
    }

    fn insert(&mut self, id: SegmentId, number: u64, offset: u64, length: u32, is_verified: bool) {
        let short = |number| u32::try_from(number).unwrap_or(u32::MAX);
        let location = Location { file: short(number), offset: short(offset), length, is_verified };
        if let Some(before) = self.segments.insert(id.0, location) {
            self.subtract_live_bytes(before);
            if let Some(file) = self.files.get_mut(&before.file()) {
                file.has_moved_segments = true;
            }
        }
        if let Some(file) = self.files.get_mut(&number) {
            file.live_bytes += location.stored_bytes();
        }
    }

    fn subtract_live_bytes(&mut self, location: Location) {
        if let Some(file) = self.files.get_mut(&location.file()) {
            file.live_bytes -= location.stored_bytes();
        }
    }

    /// Forgets a segment. If that empties a closed file, forgets the file too and returns its
    /// number.
    pub(super) fn remove(&mut self, id: SegmentId) -> Option<u64> {
        let location = self.segments.remove(id.0)?;
        self.subtract_live_bytes(location);
        let number = location.file();
        let file = self.files.get(&number)?;
        if self.active_file == Some(number) || file.has_moved_segments || file.live_bytes > 0 {
            return None;
        }
        self.files.remove(&number).map(|_| number)
    }

    pub(super) fn is_file_empty(&self, number: u64) -> bool {
        self.files.get(&number).is_some_and(|file| file.live_bytes == 0)
    }

    pub(super) fn forget_file(&mut self, number: u64) {
        self.files.remove(&number);
    }

    /// Closed files without a live segment. They were emptied by compaction, or while they were
    /// still the active file.
    pub(super) fn empty_files(&self) -> Vec<u64> {
        self.closed_files()
            .filter(|(_, file)| file.live_bytes == 0)
            .map(|(number, _)| *number)
            .collect()
    }

    /// A closed file in which live segments take less than half of the bytes.
    pub(super) fn mostly_dead_file(&self) -> Option<u64> {
        self.closed_files()
            .find(|(_, file)| file.live_bytes > 0 && file.live_bytes * 2 < file.length)
            .map(|(number, _)| *number)
    }

    fn closed_files(&self) -> impl Iterator<Item = (&u64, &SegmentFile)> {
        self.files.iter().filter(|(number, _)| Some(**number) != self.active_file)
    }

    pub(super) fn segments_in_file(&self, number: u64) -> Vec<SegmentId> {
        let of_file = self.segments.iter().filter(|(_, location)| location.file() == number);
        of_file.map(|(id, _)| SegmentId(id)).collect()
    }

    /// Takes the files written since the last sync, and whether the directory needs a sync too.
    pub(super) fn take_unsynced(&mut self) -> (Vec<Arc<BufferedFile>>, bool) {
        let mut files = Vec::new();
        for file in self.files.values_mut() {
            if std::mem::take(&mut file.needs_sync) {
                files.push(Arc::clone(&file.file));
            }
        }
        (files, std::mem::take(&mut self.is_directory_unsynced))
    }
}
