//! The file in which a job records each transaction before it changes anything.
//!
//! ```text
//! journal = "AHJRNL2" | records
//! record  = state, u8 | length, u32 LE | checksum, 8 bytes | an encoded entry
//! ```
//!
//! A transaction's state is changed in place, which needs no space on most file systems. It is not
//! synced, so after a power cut it may be an earlier one, and the last records may be torn.

mod first_format;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use allhands_common::codec;
use serde::{Deserialize, Serialize};

use crate::backup::{self, Creation};
use crate::disk::{self, Open, disk};
use crate::lock::Holder;
use crate::step::{Action, Step};

const MAGIC: &[u8] = b"AHJRNL2";
const MAGIC_OF_ANY_FORMAT: &[u8] = b"AHJRNL";
const CHECKSUM_BYTES: usize = 8;

const FILE_NAME: &str = "journal";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) program: String,
    pub(crate) working_directory: OsString,
    /// Where the backup directory was made. It moves along if the user renames or copies a
    /// directory above it.
    pub(crate) made_at: OsString,
    pub(crate) creation: Creation,
    /// The journals of 0.1.4 have none.
    pub(crate) holder: Option<Holder>,
}

/// It is stored, so new variants go at the end.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Entry {
    Header(Header),
    /// A path that the user has named, at or below which the job changes files.
    Output(OsString),
    /// A directory in which the job uses its [scratch name](backup::scratch_path).
    Scratch(OsString),
    /// Those steps of a transaction that this journal is for, each with its position among all.
    Transaction(u64, Vec<(u32, Step)>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    /// No path has changed yet.
    Prepared,
    Applying,
    Undoing,
    Done,
    /// It has been undone, or has never begun.
    Cancelled,
}

impl State {
    pub(crate) const fn is_half_done(self) -> bool {
        matches!(self, Self::Applying | Self::Undoing)
    }
}

/// Where a record is in its journal.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Offset(u64);

#[derive(Debug)]
pub(crate) struct Journal {
    file: File,
    length: u64,
}

#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) number: u64,
    pub(crate) state: State,
    pub(crate) steps: Vec<(u32, Step)>,
    /// `None` in a journal of 0.1.4, which has one state for its last record.
    offset: Option<Offset>,
}

/// What a journal says. Its paths have followed the directory if that has moved.
#[derive(Debug)]
pub(crate) struct Contents {
    pub(crate) backup: PathBuf,
    pub(crate) header: Header,
    pub(crate) outputs: Vec<OsString>,
    pub(crate) scratch_directories: Vec<OsString>,
    pub(crate) records: Vec<Record>,
}

pub(crate) fn path_in(backup: &Path) -> PathBuf {
    backup.join(FILE_NAME)
}

impl Journal {
    pub(crate) fn create(backup: &Path, header: Header) -> io::Result<Self> {
        let file = disk().open(&path_in(backup), Open::New(0o666))?;
        let start = [MAGIC, &encode(&Entry::Header(header), State::Done)?].concat();
        disk().write_at(&file, &start, 0)?;
        Ok(Self { file, length: start.len() as u64 })
    }

    /// If this fails, the next record overwrites what it has left.
    pub(crate) fn append(&mut self, entry: &Entry, state: State) -> io::Result<Offset> {
        let (record, offset) = (encode(entry, state)?, Offset(self.length));
        disk().write_at(&self.file, &record, self.length)?;
        self.length += record.len() as u64;
        Ok(offset)
    }

    pub(crate) fn set_state(&self, Offset(offset): Offset, state: State) -> io::Result<()> {
        disk().write_at(&self.file, &[state as u8], offset)
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        disk::sync(&self.file)
    }
}

impl Contents {
    /// Returns `None` if the job was stopped before its journal was on the disk.
    pub(crate) fn read(backup: &Path) -> io::Result<Option<Self>> {
        let bytes = match fs::read(path_in(backup)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            bytes => bytes?,
        };
        let mut contents = if bytes.starts_with(MAGIC) {
            Self::decode(backup, &bytes)
        } else if let Some(rest) = bytes.strip_prefix(first_format::MAGIC) {
            first_format::decode(backup, rest)
        } else if bytes.len() >= MAGIC.len() && bytes.starts_with(MAGIC_OF_ANY_FORMAT) {
            return Err(io::Error::other("its journal is from a later release"));
        } else {
            None
        };
        if let Some(contents) = &mut contents
            && let Some((from, to)) = contents.move_of_folder()
        {
            // A copy of a folder has no say about any file outside it.
            for Record { steps, .. } in &mut contents.records {
                steps.retain(|(_, step)| step.path().starts_with(&from));
            }
            contents.follow_move(&from, &to);
        }
        Ok(contents)
    }

    fn decode(backup: &Path, bytes: &[u8]) -> Option<Self> {
        let mut rest = &bytes[MAGIC.len()..];
        let (_, Entry::Header(header)) = take_record(&mut rest)? else { return None };
        let mut contents = Self::new(backup, header);
        loop {
            let offset = Some(Offset((bytes.len() - rest.len()) as u64));
            match take_record(&mut rest) {
                Some((state, Entry::Transaction(number, mut steps))) => {
                    for (_, step) in &mut steps {
                        if let Action::File(change) = &mut step.action {
                            change.backup = backup.into();
                            // Anybody can have written this journal.
                            change.original_name =
                                Path::new(&change.original_name).file_name()?.into();
                        }
                    }
                    contents.records.push(Record { number, state, steps, offset });
                }
                Some((_, Entry::Output(path))) => contents.outputs.push(path),
                Some((_, Entry::Scratch(path))) => contents.scratch_directories.push(path),
                Some((_, Entry::Header(_))) | None => return Some(contents),
            }
        }
    }

    fn new(backup: &Path, header: Header) -> Self {
        Self {
            backup: backup.into(),
            header,
            outputs: Vec::new(),
            scratch_directories: Vec::new(),
            records: Vec::new(),
        }
    }

    /// Where the user's folder around this journal was and is, if it has been renamed or copied.
    pub(crate) fn move_of_folder(&self) -> Option<(PathBuf, PathBuf)> {
        let [from, to] = [self.header.made_at.as_ref(), &*self.backup].map(backup::base);
        (from != to && !backup::is_central(&self.backup)).then(|| (from.into(), to.into()))
    }

    pub(crate) fn follow_move(&mut self, from: &Path, to: &Path) {
        let steps = self.records.iter_mut().flat_map(|record| &mut record.steps);
        let others = self.outputs.iter_mut().chain(&mut self.scratch_directories);
        let paths = steps.map(|(_, step)| &mut step.path).chain(others);
        for path in paths.chain([&mut self.header.working_directory]) {
            if let Ok(rest) = Path::new(path).strip_prefix(from) {
                *path = to.iter().chain(rest).collect::<PathBuf>().into();
            }
        }
    }

    pub(crate) fn steps(&self) -> impl Iterator<Item = &Step> {
        self.records.iter().flat_map(|record| &record.steps).map(|(_, step)| step)
    }

    /// Gives the files of 0.1.4 the names that its steps now look for.
    pub(crate) fn upgrade_files(&self) -> io::Result<()> {
        self.steps().try_for_each(first_format::upgrade_files)
    }

    /// Changes the state of a killed job's transaction, durably.
    pub(crate) fn set_state(&self, number: u64, state: State) -> io::Result<()> {
        let Some(record) = self.records.iter().find(|record| record.number == number) else {
            return Ok(());
        };
        let file = disk().open(&path_in(&self.backup), Open::Write)?;
        match record.offset {
            Some(Offset(offset)) => disk().write_at(&file, &[state as u8], offset)?,
            None => first_format::set_state(&file, state)?,
        }
        disk::sync(&file)
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = blake3::hash(bytes);
    std::array::from_fn(|at| hash.as_bytes()[at])
}

fn encode(entry: &Entry, state: State) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    codec::encode(entry, &mut bytes).map_err(io::Error::other)?;
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    Ok([&[state as u8][..], &length.to_le_bytes(), &checksum(&bytes), &bytes].concat())
}

fn take_record(bytes: &mut &[u8]) -> Option<(State, Entry)> {
    const STATES: [State; 5] =
        [State::Prepared, State::Applying, State::Undoing, State::Done, State::Cancelled];
    let (state, rest) = bytes.split_first()?;
    let (length, rest) = rest.split_first_chunk()?;
    let (expected, rest) = rest.split_first_chunk()?;
    let (entry, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    if checksum(entry) != *expected {
        return None;
    }
    *bytes = rest;
    Some((*STATES.get(usize::from(*state))?, codec::decode_snapshot(entry).ok()?))
}
