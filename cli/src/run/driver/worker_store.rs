//! Keeps packs in the store of the driver's worker, as arrays of the driver's task.

use std::io;
use std::sync::Arc;

use allhands_calls::arrays::blob_socket::{self, BlobStream};
use allhands_calls::arrays::mapping::{self, Mapping};
use allhands_calls::arrays::task::catch_lost_blob;
use allhands_calls::outputs::save::Extent;
use allhands_common::blob::BlobRef;
use allhands_common::failure::Cause;
use allhands_common::wire::executor::StartedTaskRef;

use super::packs::Store;

/// Small files are handed to the worker together.
const BUFFER_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct WorkerStore {
    task: StartedTaskRef,
    stream: Option<BlobStream>,
    buffer: Vec<u8>,
}

/// Has the worker fetch a blob. Its loss does not fail the task.
pub(super) fn find(blob: BlobRef) -> Result<Arc<Mapping>, Cause> {
    catch_lost_blob(|| mapping::map_blob(blob)).0
}

impl WorkerStore {
    pub(super) const fn new(task: StartedTaskRef) -> Self {
        Self { task, stream: None, buffer: Vec::new() }
    }

    fn flush(&mut self) -> Result<BlobStream, Cause> {
        let mut stream =
            self.stream.take().map_or_else(|| blob_socket::open_stream(self.task), Ok)?;
        stream.push(&self.buffer)?;
        self.buffer.clear();
        Ok(stream)
    }
}

impl Store for WorkerStore {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= BUFFER_BYTES {
            self.stream = Some(self.flush().map_err(to_io_error)?);
        }
        Ok(())
    }

    fn finish(&mut self) -> io::Result<BlobRef> {
        self.flush().and_then(BlobStream::finish).map_err(to_io_error)
    }

    fn discard(&mut self) {
        self.stream = None;
        self.buffer.clear();
    }

    fn read(&mut self, blob: BlobRef, Extent { offset, bytes, .. }: Extent) -> io::Result<Vec<u8>> {
        let pack = find(blob).map_err(to_io_error)?;
        let block = pack.bytes_if_mapped(&(offset..offset + bytes));
        block.map(Vec::from).ok_or_else(|| io::Error::other("a pack is not mapped"))
    }

    fn release(&mut self, blob: BlobRef) {
        blob_socket::release(self.task, blob);
    }
}

fn to_io_error(cause: Cause) -> io::Error {
    match cause {
        Cause::Unlent { message } => io::Error::new(io::ErrorKind::StorageFull, message),
        cause => io::Error::other(cause.to_string()),
    }
}
