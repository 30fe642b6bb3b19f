//! The file in which a job records each transaction before it changes anything.
//!
//! ```text
//! journal = "AHJRNL1" | is undoing, u8 | end of the finished records, u64 LE | header | records
//! record  = the encoded steps of one transaction
//! ```
//!
//! A complete record after that end is *pending*. Its end is moved in place, which needs no space
//! on most file systems.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use allhands_common::codec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::faults;
use super::shelf::Birth;
use super::step::{Action, Step};

const MAGIC: &[u8; 7] = b"AHJRNL1";
const STATE_BYTES: usize = 1 + size_of::<u64>();

const FILE_NAME: &str = "journal";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) program: String,
    pub(super) working_directory: OsString,
    /// Where the shelf was made. It moves along if the user renames a directory above it.
    pub(super) shelf: OsString,
    /// What tells the shelf from a copy.
    pub(super) birth: Birth,
}

#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    finished_bytes: u64,
    /// The end of the pending record, if there is one.
    written_bytes: u64,
}

#[derive(Debug)]
pub(super) struct Contents {
    pub(super) header: Header,
    pub(super) finished: Vec<Vec<Step>>,
    pub(super) pending: Option<Vec<Step>>,
    /// Whether the pending transaction has failed.
    pub(super) is_undoing: bool,
}

pub(super) fn path_in(shelf: &Path) -> PathBuf {
    shelf.join(FILE_NAME)
}

impl Journal {
    pub(super) fn create(shelf: &Path, header: &Header) -> io::Result<Self> {
        faults::point()?;
        let header = framed(header)?;
        let end = (MAGIC.len() + STATE_BYTES + header.len()) as u64;
        let file = File::create_new(path_in(shelf))?;
        file.write_all_at(&[&MAGIC[..], &state(false, end), &header].concat(), 0)?;
        Ok(Self { file, finished_bytes: end, written_bytes: end })
    }

    /// Reads the journal of `shelf`. Returns `None` if its job was killed before it had one.
    pub(super) fn open(shelf: &Path) -> io::Result<Option<(Self, Contents)>> {
        let bytes = match fs::read(path_in(shelf)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Ok(bytes) if bytes.is_empty() => return Ok(None),
            bytes => bytes?,
        };
        let damaged = || io::Error::other("its journal is damaged, or is from a later release");
        let ([is_undoing, end @ ..], mut rest) = bytes
            .strip_prefix(MAGIC)
            .and_then(<[u8]>::split_first_chunk::<STATE_BYTES>)
            .ok_or_else(damaged)?;
        let header: Header = take_framed(&mut rest).ok_or_else(damaged)?;
        let position = |rest: &[u8]| (bytes.len() - rest.len()) as u64;
        let mut finished_bytes = position(rest);
        let mut finished = Vec::new();
        let mut pending = None;
        while let Some(mut steps) = take_framed::<Vec<Step>>(&mut rest) {
            follow_move(&mut steps, header.shelf.as_ref(), shelf);
            if position(rest) > u64::from_le_bytes(*end) {
                pending = Some(steps);
                break;
            }
            finished_bytes = position(rest);
            finished.push(steps);
        }
        // A journal on a read-only disk can still be listed.
        let file = File::options().write(true).open(path_in(shelf));
        let file = file.or_else(|_| File::open(path_in(shelf)))?;
        let journal = Self { file, finished_bytes, written_bytes: position(rest) };
        Ok(Some((journal, Contents { header, finished, pending, is_undoing: *is_undoing != 0 })))
    }

    /// Makes `steps` the pending transaction.
    pub(super) fn begin(&mut self, steps: &[Step]) -> io::Result<()> {
        let record = framed(&steps)?;
        let written =
            faults::point().and_then(|()| self.file.write_all_at(&record, self.finished_bytes));
        written.inspect_err(|_| _ = self.file.set_len(self.finished_bytes))?;
        self.written_bytes = self.finished_bytes + record.len() as u64;
        Ok(())
    }

    pub(super) fn mark_undoing(&self) -> io::Result<()> {
        self.write_state(true, self.finished_bytes)
    }

    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.write_state(false, self.written_bytes)?;
        self.finished_bytes = self.written_bytes;
        Ok(())
    }

    /// Forgets the pending transaction, which has left no trace.
    pub(super) fn cancel(&mut self) -> io::Result<()> {
        faults::point()?;
        self.file.set_len(self.finished_bytes)?;
        self.written_bytes = self.finished_bytes;
        self.finish()
    }

    /// Records a transaction that is over.
    pub(super) fn add_finished(&mut self, steps: &[Step]) -> io::Result<()> {
        // The end moves first, so that the record is never pending.
        let record = framed(&steps)?;
        self.written_bytes = self.finished_bytes + record.len() as u64;
        self.write_state(false, self.written_bytes)?;
        let written = self.file.write_all_at(&record, self.finished_bytes);
        written.inspect_err(|_| _ = self.cancel())?;
        self.finished_bytes = self.written_bytes;
        Ok(())
    }

    fn write_state(&self, is_undoing: bool, end: u64) -> io::Result<()> {
        faults::point()?;
        self.file.write_all_at(&state(is_undoing, end), MAGIC.len() as u64)
    }
}

fn state(is_undoing: bool, end: u64) -> Vec<u8> {
    [&[u8::from(is_undoing)][..], &end.to_le_bytes()].concat()
}

fn framed(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    codec::encode(value, &mut bytes).map_err(io::Error::other)?;
    Ok([&(bytes.len() as u64).to_le_bytes()[..], &bytes].concat())
}

fn take_framed<T: DeserializeOwned>(bytes: &mut &[u8]) -> Option<T> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (value, rest) = rest.split_at_checked(u64::from_le_bytes(*length).try_into().ok()?)?;
    let value = codec::decode_snapshot(value).ok()?;
    *bytes = rest;
    Some(value)
}

/// Rewrites the paths that have moved along with their shelf.
fn follow_move(steps: &mut [Step], made_at: &Path, shelf: &Path) {
    let [Some(from), Some(to)] = [made_at, shelf].map(|it| it.ancestors().nth(2)) else { return };
    for Step { path, action } in steps.iter_mut().filter(|_| from != to) {
        let slot = if let Action::File { slot, .. } = action { Some(slot) } else { None };
        for path in [path].into_iter().chain(slot) {
            if let Ok(rest) = Path::new(path).strip_prefix(from) {
                *path = to.join(rest).into();
            }
        }
    }
}
