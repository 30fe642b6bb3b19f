//! Stores new arrays: with the worker in a task, and otherwise in the program's own store.

use std::io::{self, PipeWriter, Read};
use std::sync::Arc;
use std::thread::JoinHandle;

use allhands_calls::arrays::blob_socket::{self, BlobStream};
use allhands_calls::arrays::mapping::{self, Mapping, StoredBlob};
use allhands_calls::error::{Error, ErrorKind, Result};
use allhands_calls::running::TaskCallError;
use allhands_common::blob::Manifest;
use allhands_common::wire::executor::StartedTaskRef;
use allhands_executor::tasks;
pub(crate) use allhands_session::remote::{has_lineage, is_lost, take_replacement};
use allhands_store::pieces::{PiecesReader, PiecesWriter};

use super::link::Link;

impl Link {
    pub(crate) fn put_bytes(&self, bytes: &[u8]) -> Result<StoredBlob> {
        self.blobs().put_bytes(bytes)
    }

    pub(crate) fn put_reader(&self, reader: impl Read + Send) -> Result<StoredBlob> {
        self.blobs().put_reader(reader)
    }
}

pub(crate) fn put_in_task(bytes: &[u8]) -> Result<Arc<Mapping>> {
    let task = owning_task()?;
    Manifest::chunk_count(bytes.len() as u64).map_err(Error::data)?;
    blob_socket::store_array(task, bytes).and_then(mapping::map_new_array).map_err(Error::blob)
}

fn owning_task() -> Result<StartedTaskRef> {
    tasks::owning_task().map_err(|why| match why {
        TaskCallError::AnotherThread => Error::new(ErrorKind::NoTask),
        why => Error::new(ErrorKind::InTask(why.to_string())),
    })
}

/// Takes the bytes of an array piece by piece.
pub(crate) enum Sink {
    /// The worker that runs this task.
    Worker(BlobStream),
    /// A pipe to a thread that writes the bytes to this process's blob store.
    Local { pieces: PiecesWriter<PipeWriter>, store_thread: JoinHandle<Result<StoredBlob>> },
}

impl Sink {
    pub(crate) fn in_task() -> Result<Self> {
        blob_socket::open_stream(owning_task()?).map(Self::Worker).map_err(Error::blob)
    }

    pub(crate) fn in_program(link: &Link) -> Result<Self> {
        let (reader, writer) = io::pipe().map_err(Error::data)?;
        let blobs = link.blobs().clone();
        let store_thread = std::thread::Builder::new()
            .name("allhands-writer".into())
            .spawn(move || blobs.put_reader(PiecesReader::new(reader)))
            .map_err(Error::data)?;
        Ok(Self::Local { pieces: PiecesWriter::new(writer), store_thread })
    }

    /// After an error, the sink is good only for [`into_error`](Self::into_error).
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        match self {
            Self::Worker(stream) => stream.push(bytes).map_err(Error::blob),
            Self::Local { pieces, .. } => pieces.push(bytes).map_err(Error::data),
        }
    }

    /// The cause of the `error` that a push has given.
    pub(crate) fn into_error(self, error: Error) -> Error {
        match self {
            Self::Worker(_) => error,
            // The storing thread has the real cause of the broken pipe.
            Self::Local { pieces, store_thread } => {
                drop(pieces);
                join(store_thread).err().unwrap_or(error)
            }
        }
    }

    pub(crate) fn finish(self) -> Result<Arc<Mapping>> {
        match self {
            Self::Worker(stream) => {
                stream.finish().and_then(mapping::map_new_array).map_err(Error::blob)
            }
            Self::Local { pieces, store_thread } => {
                // If this fails, the storing thread reports the cause.
                _ = pieces.finish();
                Mapping::from_stored_blob(join(store_thread)?)
            }
        }
    }
}

fn join(store_thread: JoinHandle<Result<StoredBlob>>) -> Result<StoredBlob> {
    store_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
