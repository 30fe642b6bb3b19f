//! A write buffer for the end of a file. Short segments then cost no system call each, and are read
//! back from RAM.
//!
//! The buffer is lost with the process. That is safe: a segment is durable only once its file is
//! synced, and until then the log can replay it.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use allhands_os::disk::DiskFile;

/// Size of the buffer.
const TAIL_BUFFER_BYTES: usize = 128 << 10;

/// A file with a buffered tail.
#[derive(Debug)]
pub(super) struct BufferedFile {
    file: Arc<dyn DiskFile>,
    tail: Mutex<Tail>,
}

/// The bytes that are not in the file yet.
#[derive(Debug, Default)]
struct Tail {
    /// The file offset at which the buffered bytes belong.
    start: u64,
    bytes: Vec<u8>,
}

impl BufferedFile {
    pub(super) fn new(file: Arc<dyn DiskFile>) -> Self {
        Self { file, tail: Mutex::default() }
    }

    fn tail(&self) -> io::Result<MutexGuard<'_, Tail>> {
        self.tail.lock().map_err(|_| {
            io::Error::other("an earlier use of the file panicked (this is a bug in allhands)")
        })
    }

    pub(super) fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut tail = self.tail()?;
        if tail.bytes.is_empty() {
            tail.start = offset;
        }
        if offset != tail.end() || tail.bytes.len() + bytes.len() > TAIL_BUFFER_BYTES {
            tail.flush(&*self.file)?;
            tail.start = offset;
        }
        if bytes.len() > TAIL_BUFFER_BYTES {
            return self.file.write_at(bytes, offset);
        }
        tail.bytes.extend_from_slice(bytes);
        Ok(())
    }

    pub(super) fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let mut tail = self.tail()?;
        let end = offset + bytes.len() as u64;
        if tail.bytes.is_empty() || end <= tail.start || offset >= tail.end() {
            drop(tail);
            return self.file.read_at(bytes, offset);
        }
        if offset < tail.start || end > tail.end() {
            tail.flush(&*self.file)?;
            drop(tail);
            return self.file.read_at(bytes, offset);
        }
        let from = (offset - tail.start) as usize;
        bytes.copy_from_slice(&tail.bytes[from..from + bytes.len()]);
        Ok(())
    }

    /// Hands buffered writes to the operating system, where they survive this process.
    pub(super) fn flush(&self) -> io::Result<()> {
        self.tail()?.flush(&*self.file)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.flush()?;
        self.file.sync()
    }
}

impl Tail {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    fn flush(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        if !self.bytes.is_empty() {
            file.write_at(&self.bytes, self.start)?;
            self.start = self.end();
            self.bytes.clear();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use allhands_os::disk::{Disk, RealDisk};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn reads_from_a_file_include_writes_that_are_still_buffered(
            steps in prop::collection::vec((0usize..200_000, any::<u8>(), any::<(u16, u16)>()), 1..12),
        ) {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("file");
            let file = BufferedFile::new(RealDisk.create(&path).unwrap());
            let mut model = Vec::new();
            for (length, byte, (from, until)) in steps {
                let bytes = vec![byte; length];
                file.write_at(&bytes, model.len() as u64).unwrap();
                model.extend(bytes);
                let place = |share: u16| model.len() * usize::from(share) / usize::from(u16::MAX);
                let (from, until) = (place(from.min(until)), place(from.max(until)));
                let mut read = vec![0; until - from];
                file.read_at(&mut read, from as u64).unwrap();
                prop_assert!(read == model[from..until]);
            }
            file.sync().unwrap();
            prop_assert!(std::fs::read(&path).unwrap() == model);
        }
    }
}
