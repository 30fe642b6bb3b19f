//! Finds the segments of one file when a directory is opened.
//!
//! Only headers are checked here; bytes are checked when they are read. Unparsable data is skipped
//! up to the next header that is valid for its file and offset. If there is none, the data is the
//! torn tail of the last write, and is cut off. Skipped segments count as absent: the log still has
//! them, or `Segments::retain` reports them as missing.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_os::disk::{Access, Disk, DiskFile};

use super::format::{
    self, FILE_HEADER_BYTES, SEGMENT_HEADER_BYTES, SEGMENT_MAGIC, Salt, SegmentHead, parse_header,
};

/// Bytes read at once while searching for the next header.
const SEARCH_WINDOW_BYTES: usize = 1 << 20;

/// The result of scanning one file.
#[derive(Debug)]
pub(super) struct ScannedFile {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) salt: Salt,
    pub(super) length: u64,
    /// The segments, each with the offset of its bytes.
    pub(super) segments: Vec<(SegmentHead, u64)>,
}

/// Why a directory of segments cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenSegmentsError {
    /// An I/O error. Trying again may help.
    #[error("cannot open the task data files in {dir}")]
    Io {
        dir: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file is not a segment file, or its header is damaged. Trying again cannot help.
    #[error(
        "{path} is damaged, or is not a task data file: move this coordinator's data directory \
         away, and start the coordinator with --data-lost. It then copies the other coordinators' data"
    )]
    Header { path: PathBuf },
}

/// Scans one file. If it does not even have a header, removes it and returns `None`.
pub(super) fn scan(
    disk: &dyn Disk,
    dir: &Path,
    number: u64,
) -> Result<Option<ScannedFile>, OpenSegmentsError> {
    let io = |source| OpenSegmentsError::Io { dir: dir.to_owned(), source };
    let path = format::file_path(dir, number);
    let file = disk.open(&path, Access::Write).map_err(io)?;
    let length = file.length().map_err(io)?;
    let mut first = [0; FILE_HEADER_BYTES];
    if length >= FILE_HEADER_BYTES as u64 {
        file.read_at(&mut first, 0).map_err(io)?;
    }
    let Some(salt) = format::parse_file_header(number, &first) else {
        if length < FILE_HEADER_BYTES as u64 || first == [0; FILE_HEADER_BYTES] {
            disk.remove(&path).map_err(io)?;
            return Ok(None);
        }
        return Err(OpenSegmentsError::Header { path });
    };

    let mut segments = Vec::new();
    let mut offset = FILE_HEADER_BYTES as u64;
    while offset < length {
        let Some(head) = header_at(&*file, salt, offset, length).map_err(io)? else {
            let next = next_header(&*file, salt, offset + 1, length).map_err(io)?;
            match next {
                Some(next) => {
                    tracing::error!(
                        ?path,
                        from = offset,
                        to = next,
                        "skipping damaged task data segments"
                    );
                    offset = next;
                    continue;
                }
                None => {
                    tracing::info!(
                        ?path,
                        from = offset,
                        to = length,
                        "truncating an incomplete write of task data; the Raft log has the missing data"
                    );
                    file.set_length(offset).map_err(io)?;
                    break;
                }
            }
        };
        let begin = offset + SEGMENT_HEADER_BYTES as u64;
        segments.push((head, begin));
        offset = begin + u64::from(head.length);
    }
    Ok(Some(ScannedFile { file, salt, length: offset, segments }))
}

/// The segment that begins at `offset`, if all of it lies within the file.
fn header_at(
    file: &dyn DiskFile,
    salt: Salt,
    offset: u64,
    length: u64,
) -> io::Result<Option<SegmentHead>> {
    if length - offset < SEGMENT_HEADER_BYTES as u64 {
        return Ok(None);
    }
    let mut header = [0; SEGMENT_HEADER_BYTES];
    file.read_at(&mut header, offset)?;
    let head = parse_header(salt, offset, &header);
    Ok(head.filter(|head| offset + SEGMENT_HEADER_BYTES as u64 + u64::from(head.length) <= length))
}

/// The first offset from `from` on at which a complete segment begins.
fn next_header(
    file: &dyn DiskFile,
    salt: Salt,
    mut from: u64,
    length: u64,
) -> io::Result<Option<u64>> {
    let mut buffer = Vec::new();
    while length.saturating_sub(from) >= SEGMENT_HEADER_BYTES as u64 {
        let window =
            usize::try_from(length - from).unwrap_or(SEARCH_WINDOW_BYTES).min(SEARCH_WINDOW_BYTES);
        buffer.resize(window, 0);
        file.read_at(&mut buffer, from)?;
        for at in 0..=window - SEGMENT_HEADER_BYTES {
            let offset = from + at as u64;
            if buffer[at..].starts_with(&SEGMENT_MAGIC)
                && header_at(file, salt, offset, length)?.is_some()
            {
                return Ok(Some(offset));
            }
        }
        // Continue at the first offset that was not tested. The reads overlap, so a header on their
        // boundary is found.
        from += (window - SEGMENT_HEADER_BYTES + 1) as u64;
    }
    Ok(None)
}
