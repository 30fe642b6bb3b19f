//! The command line's access to the cache directory of embedded clusters, which programs may use at
//! the same time.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Arc, mpsc};

use allhands_common::id::BlobId;
use allhands_common::wire::cache_transfer::{TransferRequest, TransferResponse};
use allhands_store::blobs::Blob;

use super::lmdb::OpenError;
use super::{Cache, Config, LocalStore, Request, Responder, Table, Transfer};

/// An open cache directory. It evicts nothing by itself, because only programs know its size limit.
#[derive(Debug)]
pub struct LocalCache {
    pub(super) cache: Cache,
    /// The service shares this handle.
    pub(super) table: Arc<Table>,
}

impl LocalCache {
    /// Opens the cache in `directory`, or creates it.
    ///
    /// # Errors
    /// The table cannot be opened.
    pub fn open(directory: &Path) -> Result<Self, OpenError> {
        let table = Table::open(directory)?;
        let cache = Cache::new(Config {
            directory: directory.to_owned(),
            bytes_max: u64::MAX,
            namespace_bytes_max: u64::MAX,
            local_store: Some(LocalStore::new(|| None)),
        });
        Ok(Self { cache, table })
    }

    /// Serves a request like a leader. For a write, `blobs` are those that its results need.
    pub fn transfer(&mut self, request: TransferRequest, blobs: Vec<Blob>) -> TransferResponse {
        let (sender, receiver) = mpsc::channel();
        let responder = Responder::new(move |reply| _ = sender.send(reply));
        self.cache
            .send(Request::Transfer(Transfer { blobs, ..Transfer::new(request, Some(responder)) }));
        receiver
            .recv()
            .unwrap_or_else(|_| TransferResponse::Failed { cause: "its thread has failed".into() })
    }

    /// Opens the file of a blob, without checking its bytes.
    ///
    /// # Errors
    /// The file is gone or unreadable.
    pub fn open_blob(&self, blob: &BlobId) -> io::Result<File> {
        File::open(self.table.blob_path(blob))
    }
}
