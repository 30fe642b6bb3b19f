//! Reads the journals of 0.1.4.
//!
//! ```text
//! journal = "AHJRNL1" | is undoing, u8 | end of the finished records, u64 LE | header | records
//! record  = length, u64 LE | the encoded steps of one transaction
//! ```
//!
//! A complete record after that end is pending. That release has staged each file as `N.slot`, and
//! exchanged it for the old one. Without exchanges, the old one was `N.spare` for a moment.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use allhands_common::codec;
use allhands_common::wire::folder::Attributes;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{Contents, Header, Record, State};
use crate::backup::Creation;
use crate::disk::{self, disk};
use crate::names;
use crate::step::{Action, FileChange, FileStat, New, Old, Step};

pub(super) const MAGIC: &[u8] = b"AHJRNL1";

/// The number of the pending transaction. Only one journal of a job has one.
const PENDING: u64 = u64::MAX;

#[derive(Deserialize)]
struct StoredHeader {
    program: String,
    working_directory: OsString,
    made_at: OsString,
    creation: Creation,
}

#[derive(Deserialize)]
enum StoredAction {
    File { staged: OsString, new: Option<StoredStat>, old: Option<StoredStat>, keeps_old: bool },
    MakeDirectory { mode: u16 },
    RemoveDirectory { mode: u16 },
    SetAttributes { before: Attributes, after: Attributes },
    Linked,
}

#[derive(Clone, Copy, Deserialize)]
struct StoredStat {
    inode: u64,
    bytes: u64,
    modified: (i64, i64),
}

pub(super) fn decode(backup: &Path, bytes: &[u8]) -> Option<Contents> {
    let ([is_undoing, end @ ..], mut rest) = bytes.split_first_chunk::<9>()?;
    let StoredHeader { program, working_directory, made_at, creation } = take(&mut rest)?;
    let header = Header { program, working_directory, made_at, creation, holder: None };
    let mut contents = Contents::new(backup, header);
    while let Some(stored) = take::<Vec<(OsString, StoredAction)>>(&mut rest) {
        let made_at = Path::new(&contents.header.made_at);
        let steps = stored.into_iter().filter_map(|step| convert(step, made_at, backup));
        let steps: Vec<_> = (0..).zip(steps).collect();
        let is_pending = (MAGIC.len() + bytes.len() - rest.len()) as u64 > u64::from_le_bytes(*end);
        let (number, state) = match (is_pending, *is_undoing != 0) {
            (false, _) => (contents.records.len() as u64, State::Done),
            (true, false) => (PENDING, State::Applying),
            (true, true) => (PENDING, State::Undoing),
        };
        contents.records.push(Record { number, state, steps, offset: None });
        if is_pending {
            break;
        }
    }
    Some(contents)
}

fn convert(
    (path, action): (OsString, StoredAction),
    made_at: &Path,
    backup: &Path,
) -> Option<Step> {
    let action = match action {
        StoredAction::File { staged, new, old, keeps_old } => {
            let staged = PathBuf::from(staged);
            let number = staged.file_stem()?.to_str()?.parse().ok()?;
            // A record has the steps of all the job's backup directories.
            let backup = staged.parent().filter(|it| *it != made_at).unwrap_or(backup).to_owned();
            // Inode numbers only decide between two files that are otherwise alike.
            let is_alike = new
                .zip(old)
                .is_some_and(|(new, old)| (new.bytes, new.modified) == (old.bytes, old.modified));
            let stat = |StoredStat { inode, bytes, modified }| FileStat {
                inode: is_alike.then_some(inode),
                bytes,
                modified,
            };
            Action::File(FileChange {
                original_name: original_name(&backup, number, path.as_ref()),
                backup,
                number,
                new: new.map(|new| New::ByStat(stat(new))),
                old: old.map(|old| Old { stat: stat(old), digest: None, is_kept: keeps_old }),
            })
        }
        StoredAction::MakeDirectory { mode } => Action::MakeDirectory { mode },
        StoredAction::RemoveDirectory { mode } => Action::RemoveDirectory { mode },
        StoredAction::SetAttributes { before, after } => Action::SetAttributes { before, after },
        StoredAction::Linked => Action::Linked,
    };
    Some(Step { path, action })
}

/// The name that 0.1.4 has given an original, or else one that the disk is sure to hold.
fn original_name(backup: &Path, number: u64, path: &Path) -> OsString {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let given = [format!("{number}-").as_bytes(), &name[..name.len().min(200)]].concat();
    let (given, safe) = (OsStr::from_bytes(&given), names::of_original(number, path));
    if given != safe && disk().stat(&backup.join(given)).is_ok() { given.into() } else { safe }
}

pub(super) fn upgrade_files(step: &Step) -> io::Result<()> {
    let Some(change @ FileChange { new: Some(New::ByStat(new)), old, .. }) = step.file() else {
        return Ok(());
    };
    let in_transit = change.in_transit();
    if new.is_at(&in_transit) {
        disk::rename(&in_transit, &change.staged())?;
    }
    let spare = in_transit.with_extension("spare");
    if old.is_some_and(|old| old.stat.is_at(&spare)) && !disk::exists(&change.original())? {
        disk::rename(&spare, &change.original())?;
    }
    Ok(())
}

/// The format has no record that is cancelled, so such a one stays as being undone.
pub(super) fn set_state(journal: &File, state: State) -> io::Result<()> {
    let bytes = match state {
        State::Prepared | State::Applying => return Ok(()),
        State::Undoing | State::Cancelled => vec![1],
        State::Done => [&[0][..], &journal.metadata()?.len().to_le_bytes()].concat(),
    };
    disk().write_at(journal, &bytes, MAGIC.len() as u64)
}

fn take<T: DeserializeOwned>(bytes: &mut &[u8]) -> Option<T> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (value, rest) = rest.split_at_checked(u64::from_le_bytes(*length).try_into().ok()?)?;
    let value = codec::decode_snapshot(value).ok()?;
    *bytes = rest;
    Some(value)
}
