//! Reads a file of exported results, after checking every byte of it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use allhands_common::blob::BlobRef;
use allhands_common::limit::ENTRY_BYTES_MAX;
use allhands_common::wire::cache_transfer::ResultPage;
use allhands_common::{bulk, codec};
use bytes::Bytes;

use super::{
    BLOB_RECORD, Checksum, END_RECORD, MAGIC, PAGE_RECORD, RecordHead, VERSION, checksum,
    verify_blob,
};
use crate::saved_results::progress::Progress;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("it is not a regular file; a pipe will not do, because the file is read several times")]
    NotRegular,
    #[error("it is not a file that `allhands cache export` has written")]
    Foreign,
    #[error("it has format {0}, and this release reads format {VERSION}: use a newer allhands")]
    Version(u32),
    #[error("it ends too early: copy or export it again")]
    Truncated,
    #[error("it is damaged after byte {0}: copy or export it again")]
    Damaged(u64),
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof { Self::Truncated } else { Self::Io(error) }
    }
}

/// A file that was found intact. It holds only the places of pages and blobs in memory.
pub(crate) struct Reader {
    file: File,
    pages: Vec<Position>,
    blob_offsets: BTreeMap<BlobRef, u64>,
}

/// The start of a record.
#[derive(Clone, Copy, Default)]
struct Position {
    offset: u64,
    previous_checksum: Checksum,
}

impl Reader {
    /// Checks the whole file, and shows each page to `visit` on the way.
    pub(crate) fn open(path: &Path, mut visit: impl FnMut(ResultPage)) -> Result<Self, ReadError> {
        if !path.metadata()?.is_file() {
            return Err(ReadError::NotRegular);
        }
        let mut reader =
            Self { file: File::open(path)?, pages: Vec::new(), blob_offsets: BTreeMap::new() };
        let length = reader.file.metadata()?.len();
        let mut progress = Progress::new("checking the file", length);
        let mut at = reader.read_header()?;
        loop {
            let start = at;
            let damaged = || ReadError::Damaged(start.offset);
            let (kind, payload) = reader.read_record(&mut at)?;
            progress.advance(at.offset - start.offset);
            match kind {
                BLOB_RECORD => {
                    let blob = BlobRef::from_bytes(&payload).ok_or_else(damaged)?;
                    let is_intact = verify_blob(blob, |chunk, offset| {
                        progress.advance(chunk.len() as u64);
                        reader.file.read_exact_at(chunk, at.offset + offset)
                    })?;
                    if !is_intact {
                        return Err(damaged());
                    }
                    reader.blob_offsets.insert(blob, at.offset);
                    at.offset += blob.bytes;
                }
                PAGE_RECORD => {
                    visit(reader.decode_page(&payload).ok_or_else(damaged)?);
                    reader.pages.push(start);
                }
                END_RECORD if at.offset == length => return Ok(reader),
                _ => return Err(damaged()),
            }
        }
    }

    /// The pages, which are all well formed.
    pub(crate) fn pages(&self) -> impl Iterator<Item = Result<ResultPage, ReadError>> {
        self.pages.iter().map(|start| {
            let mut at = *start;
            let (_, payload) = self.read_record(&mut at)?;
            self.decode_page(&payload).ok_or(ReadError::Damaged(start.offset))
        })
    }

    /// The bytes of a blob that a page names. Only one blob can be read at a time.
    pub(crate) fn blob(&self, blob: BlobRef) -> io::Result<impl Read + Send> {
        let offset = self.blob_offsets.get(&blob).ok_or(io::ErrorKind::NotFound)?;
        (&self.file).seek(SeekFrom::Start(*offset))?;
        Ok((&self.file).take(blob.bytes))
    }

    fn read_header(&self) -> Result<Position, ReadError> {
        let mut at = Position::default();
        if self.read_array(&mut at)? != *MAGIC {
            return Err(ReadError::Foreign);
        }
        match u32::from_le_bytes(self.read_array(&mut at)?) {
            VERSION => Ok(at),
            other => Err(ReadError::Version(other)),
        }
    }

    /// Returns the kind and the payload of a record.
    fn read_record(&self, at: &mut Position) -> Result<(u8, Bytes), ReadError> {
        let damaged = ReadError::Damaged(at.offset);
        let head: RecordHead = self.read_array(at)?;
        let [kind, length @ ..] = head;
        let length = u32::from_le_bytes(length);
        if length as usize > ENTRY_BYTES_MAX {
            return Err(damaged);
        }
        let mut payload = vec![0; length as usize];
        self.file.read_exact_at(&mut payload, at.offset)?;
        at.offset += u64::from(length);
        let stored: Checksum = self.read_array(at)?;
        if stored != checksum(&at.previous_checksum, head, &payload) {
            return Err(damaged);
        }
        at.previous_checksum = stored;
        Ok((kind, payload.into()))
    }

    fn read_array<const N: usize>(&self, at: &mut Position) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.file.read_exact_at(&mut bytes, at.offset)?;
        at.offset += N as u64;
        Ok(bytes)
    }

    /// Returns `None` if the page is malformed, or needs a blob that the file lacks.
    fn decode_page(&self, payload: &Bytes) -> Option<ResultPage> {
        let (mut page, values) = codec::decode_prefix::<ResultPage>(payload).ok()?;
        bulk::attach(&mut page, payload.slice_ref(values)).ok()?;
        let has_blobs = page
            .results
            .iter()
            .flat_map(|result| result.blobs())
            .all(|blob| self.blob_offsets.contains_key(&blob));
        (has_blobs && page.is_well_formed()).then_some(page)
    }
}
