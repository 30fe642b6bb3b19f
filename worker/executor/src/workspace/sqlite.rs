//! Recognises a task that has only read a SQLite database in WAL mode.
//!
//! Such a database consists of its file, a log `-wal` with newer pages, and an index `-shm`. Even a
//! reader writes the index, and the last one to close the database moves the log's pages into the
//! file. If every page is as it was, those changes are dropped. Otherwise the file and the log both
//! count as changed, since one without the other would corrupt the database. The formats are those of
//! <https://sqlite.org/fileformat2.html>.

#![expect(clippy::big_endian_bytes, reason = "SQLite's formats are big-endian")]

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use allhands_common::sorted::{SortedMap, SortedSet};

const DATABASE_MAGIC: &[u8; 16] = b"SQLite format 3\0";

/// Its lowest bit is set if the log's checksums are of big-endian words.
const LOG_MAGIC: u32 = 0x377f_0682;
const LOG_HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;

/// The database, if `path` is named like its log or its index.
pub(super) fn database_of(path: &Path) -> Option<&Path> {
    let path = path.as_os_str().as_bytes();
    let database = path.strip_suffix(b"-wal").or_else(|| path.strip_suffix(b"-shm"))?;
    Some(OsStr::from_bytes(database).as_ref())
}

/// A database, its log and its index.
pub(super) fn files_of(database: &Path) -> [PathBuf; 3] {
    let database = database.as_os_str().as_bytes();
    [&b""[..], b"-wal", b"-shm"].map(|end| OsStr::from_bytes(&[database, end].concat()).into())
}

pub(super) fn is_database(file: &Path) -> bool {
    File::open(file).is_ok_and(|file| page_bytes(&file).is_some())
}

fn page_bytes(database: &File) -> Option<usize> {
    let mut header = [0; 18];
    database.read_exact_at(&mut header, 0).ok()?;
    match header.strip_prefix(DATABASE_MAGIC)? {
        [0, 1] => Some(1 << 16),
        &[high, low] => Some(usize::from(u16::from_be_bytes([high, low]))).filter(|it| *it >= 512),
        _ => None,
    }
}

/// Where one version of a database is.
#[derive(Debug)]
pub(super) struct Version {
    pub(super) database: PathBuf,
    pub(super) log: Option<PathBuf>,
}

/// Whether a reader finds the same pages in both versions.
pub(super) fn has_same_pages(one: &Version, other: &Version) -> io::Result<bool> {
    let (Some(first), Some(second)) = (Pages::open(one)?, Pages::open(other)?) else {
        return Ok(false);
    };
    if (first.page_bytes, first.count) != (second.page_bytes, second.count) {
        return Ok(false);
    }
    let logged: SortedSet<_> = first.in_log.keys().chain(second.in_log.keys()).collect();
    let may_differ = |number: &u32| one.database != other.database || logged.contains(number);
    for number in (1..=first.count).filter(may_differ) {
        if first.read(number)? != second.read(number)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The committed pages of a database, which are numbered from one.
struct Pages {
    database: File,
    log: Option<File>,
    page_bytes: usize,
    count: u32,
    /// Where the log has the newest version of a page.
    in_log: SortedMap<u32, u64>,
}

impl Pages {
    fn open(version: &Version) -> io::Result<Option<Self>> {
        let database = File::open(&version.database)?;
        let Some(page_bytes) = page_bytes(&database) else { return Ok(None) };
        let count = database.metadata()?.len().div_ceil(page_bytes as u64) as u32;
        let mut pages = Self { database, log: None, page_bytes, count, in_log: SortedMap::new() };
        if let Some(log) = version.log.as_ref().map(File::open).transpose()? {
            match pages.read_log(BufReader::new(&log)) {
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
                Ok(()) | Err(_) => pages.log = Some(log),
            }
        }
        Ok(Some(pages))
    }

    /// Reads the frames up to the first that is torn, or is left from an earlier use of the log.
    fn read_log(&mut self, mut log: impl Read) -> io::Result<()> {
        let mut header = [0; LOG_HEADER_BYTES];
        log.read_exact(&mut header)?;
        let is_big_endian = word(&header, 0) & 1 == 1;
        let mut sum = checksum([0, 0], &header[..24], is_big_endian);
        if word(&header, 0) & !1 != LOG_MAGIC
            || word(&header, 8) as usize != self.page_bytes
            || sum != [word(&header, 24), word(&header, 28)]
        {
            return Ok(());
        }
        let mut frame = vec![0; FRAME_HEADER_BYTES + self.page_bytes];
        let mut uncommitted = Vec::new();
        for start in (LOG_HEADER_BYTES as u64..).step_by(frame.len()) {
            log.read_exact(&mut frame)?;
            sum = checksum(sum, &frame[..8], is_big_endian);
            sum = checksum(sum, &frame[FRAME_HEADER_BYTES..], is_big_endian);
            let has_salt = frame[8..16] == header[16..24];
            if !has_salt || sum != [word(&frame, 16), word(&frame, 20)] {
                break;
            }
            uncommitted.push((word(&frame, 0), start + FRAME_HEADER_BYTES as u64));
            // Only the last frame of a transaction has the size of the database.
            if let count @ 1.. = word(&frame, 4) {
                self.count = count;
                self.in_log.extend(uncommitted.drain(..));
            }
        }
        Ok(())
    }

    fn read(&self, number: u32) -> io::Result<Vec<u8>> {
        let mut page = vec![0; self.page_bytes];
        let in_file = (&self.database, u64::from(number - 1) * self.page_bytes as u64);
        let (file, offset) =
            self.log.as_ref().zip(self.in_log.get(&number).copied()).unwrap_or(in_file);
        match file.read_exact_at(&mut page, offset) {
            // A free page that was never written counts as zeros.
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            Ok(()) | Err(_) => Ok(page),
        }
    }
}

fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|index| bytes[at + index]))
}

fn checksum([mut first, mut second]: [u32; 2], bytes: &[u8], is_big_endian: bool) -> [u32; 2] {
    let read = if is_big_endian { u32::from_be_bytes } else { u32::from_le_bytes };
    for [one, other] in bytes.as_chunks::<4>().0.as_chunks().0 {
        first = first.wrapping_add(read(*one)).wrapping_add(second);
        second = second.wrapping_add(read(*other)).wrapping_add(first);
    }
    [first, second]
}
