//! Stores new arrays in the memory of this process, where none is ever lost.

use std::io::Read;
use std::sync::Arc;

use allhands_calls::arrays::mapping::{Mapping, StoredBlob};
use allhands_calls::error::{Error, ErrorKind, Result};
use allhands_calls::platform::Blob;
use allhands_common::id::ClusterId;
use allhands_common::segment::Segment;
use allhands_threads::task::{current_token, is_program_thread};

use super::link::{ANY_POOL, Link};

impl Link {
    pub(crate) fn put_bytes(&self, bytes: &[u8]) -> Result<StoredBlob> {
        store(self.pool_of_arrays(), bytes)
    }

    /// A thread that a task has started uses the default pool, which may not be that of its task.
    fn pool_of_arrays(&self) -> ClusterId {
        if is_program_thread() { self.id() } else { ANY_POOL }
    }

    pub(crate) fn put_reader(&self, mut reader: impl Read + Send) -> Result<StoredBlob> {
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).map_err(Error::data)?;
        self.put_bytes(&bytes)
    }
}

pub(crate) fn put_in_task(bytes: &[u8]) -> Result<Arc<Mapping>> {
    Mapping::from_stored_blob(store(pool_of_task()?, bytes)?)
}

fn pool_of_task() -> Result<ClusterId> {
    current_token().map(|token| token.pool().id()).ok_or_else(|| Error::new(ErrorKind::NoTask))
}

fn store(pool: ClusterId, bytes: &[u8]) -> Result<StoredBlob> {
    Ok(StoredBlob::local(pool, Blob::copy_of(bytes).map_err(Error::data)?))
}

pub(crate) struct Sink {
    pool: ClusterId,
    bytes: Vec<u8>,
}

impl Sink {
    pub(crate) fn in_task() -> Result<Self> {
        Ok(Self { pool: pool_of_task()?, bytes: Vec::new() })
    }

    pub(crate) fn in_program(link: &Link) -> Result<Self> {
        Ok(Self { pool: link.pool_of_arrays(), bytes: Vec::new() })
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        self.bytes.try_reserve(bytes.len()).map_err(Error::data)?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    pub(crate) fn into_error(self, error: Error) -> Error {
        error
    }

    pub(crate) fn finish(self) -> Result<Arc<Mapping>> {
        Mapping::from_stored_blob(store(self.pool, &self.bytes)?)
    }
}

pub(crate) const fn has_lineage(_: &Mapping) -> bool {
    false
}

pub(crate) const fn is_lost(_: &Mapping) -> bool {
    false
}

pub(crate) const fn take_replacement(_: &Mapping) -> Option<(Segment, Vec<Arc<Mapping>>)> {
    None
}
