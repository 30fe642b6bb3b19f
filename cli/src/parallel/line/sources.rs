//! Finds the sources of values among the line's words, and opens them.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;
use std::vec;

use anyhow::{Context, ensure};

use super::reader::{Reader, Value};
use crate::output;

#[derive(Debug)]
pub(super) enum Source {
    Values(Vec<Vec<u8>>),
    File(PathBuf),
    StandardInput,
}

/// Sources that advance together, since `:::+` or `::::+` has paired them.
pub(super) type Group = Vec<Source>;

pub(super) fn is_marker(word: &OsString) -> bool {
    matches!(word.as_bytes(), b":::" | b":::+" | b"::::" | b"::::+")
}

/// `files` are those of `-a`, and `words` begin with a marker.
pub(super) fn parse(
    files: &[PathBuf],
    words: &[OsString],
    separator: u8,
) -> anyhow::Result<Vec<Group>> {
    let mut groups: Vec<Group> = Vec::new();
    for section in words.chunk_by(|_, next| !is_marker(next)) {
        let Some((marker, words)) = section.split_first() else { continue };
        let sources = if marker.as_bytes().starts_with(b"::::") {
            words.iter().map(|word| Source::file(Path::new(word))).collect()
        } else {
            let values =
                words.iter().flat_map(|word| word.as_bytes().split(|&byte| byte == separator));
            vec![Source::Values(values.map(Vec::from).collect())]
        };
        for source in sources {
            match groups.last_mut() {
                Some(group) if marker.as_bytes().ends_with(b"+") => group.push(source),
                _ => groups.push(vec![source]),
            }
        }
    }
    groups.splice(..0, files.iter().map(|path| vec![Source::file(path)]));
    if groups.is_empty() {
        groups.push(vec![Source::StandardInput]);
    }
    ensure!(
        groups.iter().flatten().filter(|source| source.is_standard_input()).count() <= 1,
        "`-` is given twice, but standard input can be read only once: save it in a file"
    );
    Ok(groups)
}

impl Source {
    fn file(path: &Path) -> Self {
        if path == Path::new("-") { Self::StandardInput } else { Self::File(path.into()) }
    }

    pub(super) fn is_standard_input(&self) -> bool {
        match self {
            Self::Values(_) => false,
            Self::File(path) => path == Path::new("/dev/stdin"),
            Self::StandardInput => true,
        }
    }

    pub(super) fn open(self, separator: u8, started: Instant) -> anyhow::Result<Stream> {
        let (name, file) = match self {
            Self::Values(values) => {
                return Ok(Stream::Values {
                    count: values.len(),
                    rest: values.into_iter(),
                    started,
                });
            }
            Self::File(path) => (path.display().to_string(), File::open(path)),
            Self::StandardInput => {
                ("standard input".into(), io::stdin().as_fd().try_clone_to_owned().map(File::from))
            }
        };
        let file = Arc::new(file.with_context(|| failure(&name))?);
        let is_regular = file.metadata().with_context(|| failure(&name))?.is_file();
        let start = if is_regular { (&*file).stream_position().ok() } else { None };
        let again = start.map(|offset| Rereader { file: Arc::clone(&file), offset });
        Ok(Stream::File { name, reader: Reader::new(file, separator), again, separator })
    }
}

fn failure(name: &str) -> String {
    format!("cannot read values from {name}")
}

#[derive(Debug)]
pub(super) enum Stream {
    Values { rest: vec::IntoIter<Vec<u8>>, count: usize, started: Instant },
    File { name: String, reader: Reader<Arc<File>>, again: Option<Rereader>, separator: u8 },
}

impl Stream {
    pub(super) fn next(&mut self) -> anyhow::Result<Option<Value>> {
        match self {
            Self::Values { rest, started, .. } => {
                Ok(rest.next().map(|bytes| Value { bytes, read_at: *started }))
            }
            Self::File { name, reader, .. } => {
                let value = reader.next().with_context(|| failure(name));
                if std::mem::take(&mut reader.has_unsplit_lines) {
                    output::notice(format_args!(
                        "warning: {name} has carriage returns without newlines, which do not end a \
                         value. If they should, convert it with `tr '\\r' '\\n'`"
                    ));
                }
                value
            }
        }
    }

    /// The number of values from the start, unless they come from a pipe.
    pub(super) fn count(&self) -> Option<u64> {
        match self {
            Self::Values { count, .. } => Some(*count as u64),
            Self::File { again, separator, .. } => {
                let mut reader = Reader::new(again.clone()?, *separator);
                let mut count = 0;
                // An error is reported when the commands get there.
                while let Ok(Some(_)) = reader.next() {
                    count += 1;
                }
                Some(count)
            }
        }
    }
}

/// Reads a regular file without moving its position.
#[derive(Debug, Clone)]
pub(super) struct Rereader {
    file: Arc<File>,
    offset: u64,
}

impl Read for Rereader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read_at(buffer, self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}
