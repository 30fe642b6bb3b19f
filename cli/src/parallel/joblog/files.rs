//! The list beside the log, of the files that each command has sent back.
//!
//! A line has the hash of a line of the log, and then for each file a tab, its time in
//! milliseconds, a space and its path. A file that is older now counts as missing: the version from
//! before the command has taken its place, as after the restart of a job.  A hash alone says that
//! one of those files was once missing. That entry never counts again, since the file may come back
//! half-written, from a later try that fails.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::Context;

use super::done::Contents;
use super::{Key, key, read_lines};

#[derive(Debug)]
pub(super) struct FileList {
    path: PathBuf,
    /// It is created for the first command that has files.
    file: Option<File>,
}

impl FileList {
    pub(super) fn open(path: PathBuf, log: &Contents) -> anyhow::Result<Self> {
        let mut list = Self { path, file: None };
        // A file of this name that we did not write stays as it is.
        if !is_list(&list.path) {
            return Ok(list);
        }
        if log.length == 0 {
            fs::remove_file(&list.path).with_context(|| list.failure())?;
            return Ok(list);
        }
        let length = log.losses.list_length;
        list.file().and_then(|file| file.set_len(length)).with_context(|| list.failure())?;
        for &entry in log.losses.missing.difference(&log.losses.recorded) {
            list.append(entry, &[])?;
        }
        Ok(list)
    }

    pub(super) fn append(&mut self, entry: Key, paths: &[PathBuf]) -> anyhow::Result<()> {
        let mut line = format!("{entry:032x}").into_bytes();
        for path in paths {
            line.extend(format!("\t{} ", modified_ms(path).unwrap_or(0)).as_bytes());
            for &byte in path.as_os_str().as_bytes() {
                match byte {
                    b'\\' => line.extend(br"\\"),
                    b'\t' => line.extend(br"\t"),
                    b'\n' => line.extend(br"\n"),
                    _ => line.push(byte),
                }
            }
        }
        line.push(b'\n');
        self.file().and_then(|file| file.write_all(&line)).with_context(|| self.failure())
    }

    fn file(&mut self) -> io::Result<&mut File> {
        let file = match self.file.take() {
            Some(file) => file,
            None if self.path.exists() && !is_list(&self.path) => {
                return Err(io::Error::other("it holds something else: rename it, or the log"));
            }
            None => File::options().append(true).create(true).open(&self.path)?,
        };
        Ok(self.file.insert(file))
    }

    fn failure(&self) -> String {
        format!("cannot write the job log's list of files {}", self.path.display())
    }
}

/// The entries of the log whose files are gone.
#[derive(Debug, Default)]
pub(super) struct Losses {
    listed: BTreeSet<Key>,
    missing: BTreeSet<Key>,
    recorded: BTreeSet<Key>,
    /// Without a last line that a crash has torn.
    list_length: u64,
}

impl Losses {
    pub(super) fn find(list: &Path) -> anyhow::Result<Self> {
        let mut losses = Self::default();
        let visit = |line: &[u8]| {
            let Some(line) = line.strip_suffix(b"\n") else { return };
            losses.list_length += line.len() as u64 + 1;
            let mut columns = line.split(|&byte| byte == b'\t');
            let Some(entry) = columns.next().and_then(parse_key) else { return };
            losses.listed.insert(entry);
            if !line.contains(&b'\t') {
                losses.recorded.insert(entry);
            } else if !columns.all(is_present) {
                losses.missing.insert(entry);
            }
        };
        read_lines(list, visit).with_context(|| {
            format!("cannot read the job log's list of files {}", list.display())
        })?;
        Ok(losses)
    }

    /// Whether the files of `log_line`, which has some, are not known to be there. The log may have
    /// been copied without its list.
    pub(super) fn affect(&self, log_line: &[u8]) -> bool {
        let entry = key(log_line);
        !self.listed.contains(&entry)
            || self.missing.contains(&entry)
            || self.recorded.contains(&entry)
    }
}

fn modified_ms(path: &Path) -> Option<u128> {
    let modified = fs::symlink_metadata(path).ok()?.modified().ok()?;
    Some(modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis())
}

fn is_present(column: &[u8]) -> bool {
    let mut parts = column.splitn(2, |&byte| byte == b' ');
    let sent = parts.next().and_then(|time| str::from_utf8(time).ok()?.parse::<u128>().ok());
    let now = parts.next().and_then(|path| modified_ms(unescape(path).as_ref()));
    sent.zip(now).is_some_and(|(sent, now)| now >= sent)
}

/// Whether the file begins with a hash, or with as much of one as a crash has left.
fn is_list(path: &Path) -> bool {
    let mut start = Vec::new();
    let read = File::open(path).and_then(|file| file.take(32).read_to_end(&mut start));
    read.is_ok() && start.iter().all(u8::is_ascii_hexdigit)
}

fn parse_key(column: &[u8]) -> Option<Key> {
    Key::from_str_radix(str::from_utf8(column).ok()?, 16).ok()
}

fn unescape(column: &[u8]) -> OsString {
    let mut path = Vec::with_capacity(column.len());
    let mut bytes = column.iter().copied();
    while let Some(byte) = bytes.next() {
        path.push(match byte {
            b'\\' => match bytes.next() {
                Some(b't') => b'\t',
                Some(b'n') => b'\n',
                _ => b'\\',
            },
            _ => byte,
        });
    }
    OsString::from_vec(path)
}
