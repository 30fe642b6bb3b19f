//! Writes a file of exported results. It gets its name only once it is complete and durable.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use allhands_common::blob::BlobRef;
use allhands_common::wire::cache_transfer::ResultPage;
use allhands_common::{bulk, codec};
use allhands_os::disk::{Disk as _, RealDisk};
use anyhow::ensure;

use super::{
    BLOB_RECORD, Checksum, END_RECORD, MAGIC, PAGE_RECORD, VERSION, checksum, verify_blob,
};

pub(crate) struct Writer {
    file: File,
    path: PathBuf,
    partial_path: PathBuf,
    is_finished: bool,
    last_checksum: Checksum,
    blobs: BTreeSet<BlobRef>,
}

impl Writer {
    pub(crate) fn create(path: &Path) -> anyhow::Result<Self> {
        ensure!(!path.exists() || path.is_file(), "it is not a regular file");
        // A symbolic link stays, and its target is replaced.
        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let partial_path = path.with_added_extension("partial");
        if let Ok(leftover) = File::options().write(true).open(&partial_path) {
            let is_in_use = matches!(leftover.try_lock(), Err(TryLockError::WouldBlock));
            ensure!(!is_in_use, "another export is writing it");
            fs::remove_file(&partial_path)?;
        }
        let file = File::options().write(true).create_new(true).mode(0o600).open(&partial_path)?;
        // Some network file systems have no locks.
        _ = file.try_lock();
        let mut writer = Self {
            file,
            path,
            partial_path,
            is_finished: false,
            last_checksum: Checksum::default(),
            blobs: BTreeSet::new(),
        };
        writer.file.write_all(&[&MAGIC[..], &VERSION.to_le_bytes()].concat())?;
        Ok(writer)
    }

    pub(crate) fn has_blob(&self, blob: &BlobRef) -> bool {
        self.blobs.contains(blob)
    }

    /// Copies a blob from `source`. Adds nothing if that file does not have the blob's bytes.
    pub(crate) fn add_blob(&mut self, blob: BlobRef, source: &File) -> io::Result<()> {
        if source.metadata()?.len() < blob.bytes {
            return Ok(());
        }
        let start = self.file.stream_position()?;
        let checksum_before = self.last_checksum;
        self.add_record(BLOB_RECORD, &blob.to_bytes())?;
        let is_intact = verify_blob(blob, |chunk, offset| {
            source.read_exact_at(chunk, offset)?;
            self.file.write_all(chunk)
        })?;
        if is_intact {
            self.blobs.insert(blob);
        } else {
            self.file.set_len(start)?;
            self.file.seek(SeekFrom::Start(start))?;
            self.last_checksum = checksum_before;
        }
        Ok(())
    }

    /// Adds a page, whose blobs the file must have already.
    pub(crate) fn add_page(&mut self, mut page: ResultPage) -> anyhow::Result<()> {
        let mut payload = Vec::new();
        codec::encode(&page, &mut payload)?;
        payload.extend_from_slice(&bulk::gather(&mut page));
        Ok(self.add_record(PAGE_RECORD, &payload)?)
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.add_record(END_RECORD, &[])?;
        self.file.sync_all()?;
        fs::rename(&self.partial_path, &self.path)?;
        self.is_finished = true;
        self.path.parent().map_or(Ok(()), |directory| RealDisk.sync_directory(directory))
    }

    fn add_record(&mut self, kind: u8, payload: &[u8]) -> io::Result<()> {
        let [a, b, c, d] = u32::try_from(payload.len()).map_err(io::Error::other)?.to_le_bytes();
        let head = [kind, a, b, c, d];
        self.last_checksum = checksum(&self.last_checksum, head, payload);
        self.file.write_all(&[&head[..], payload, &self.last_checksum].concat())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if !self.is_finished {
            // If this fails, the next export to the same path removes the file.
            _ = fs::remove_file(&self.partial_path);
        }
    }
}
