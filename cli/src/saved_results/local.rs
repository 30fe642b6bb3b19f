//! The embedded cache as the source of an export, or the destination of an import.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use allhands_common::blob::BlobRef;
use allhands_common::caching::{CacheRequest, CacheResponse};
use allhands_common::id::ClusterId;
use allhands_common::wire::cache_transfer::{ResultPage, TransferRequest, TransferResponse};
use allhands_server::cache::{LocalCache, query_directory};
use allhands_store::blobs::Store;
use allhands_store::scratch::{Directory, usable_bytes};
use anyhow::{Context, bail};

use super::cache::{Cache, blobs_of, failure};
use super::file::Reader;

pub(super) struct DirectoryCache {
    cache: LocalCache,
    directory: PathBuf,
    /// Holds the blobs of a page until the cache has linked their files. Opened on first use.
    staging: Option<(Store, Directory)>,
}

impl DirectoryCache {
    pub(super) fn open(directory: &Path) -> anyhow::Result<Self> {
        Ok(Self { cache: LocalCache::open(directory)?, directory: directory.into(), staging: None })
    }

    /// The size that counts against the cache's limit.
    pub(super) fn stored_bytes(&self) -> anyhow::Result<u64> {
        match query_directory(&self.directory, None, CacheRequest::Functions)? {
            CacheResponse::Functions { namespaces, .. } => {
                Ok(namespaces.iter().map(|it| it.bytes).sum())
            }
            _ => bail!("cannot read the result cache in {}", self.directory.display()),
        }
    }

    fn staging_store(&mut self) -> anyhow::Result<Store> {
        if let Some((store, _)) = &self.staging {
            return Ok(store.clone());
        }
        let scratch = Directory::temporary_in(&self.directory)?;
        let store =
            Store::open(scratch.path(), ClusterId::default(), usable_bytes(scratch.path())?)?;
        store.enable_eager_removal();
        self.staging = Some((store.clone(), scratch));
        Ok(store)
    }
}

impl Cache for DirectoryCache {
    fn request(&mut self, request: TransferRequest) -> anyhow::Result<TransferResponse> {
        Ok(self.cache.transfer(request, Vec::new()))
    }

    fn read_blobs(
        &mut self,
        blobs: &[BlobRef],
        save: &mut dyn FnMut(BlobRef, &File) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let unreadable = || format!("cannot read a result in {}", self.directory.display());
        for blob in blobs {
            match self.cache.open_blob(&blob.id) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                opened => save(*blob, &opened.with_context(unreadable)?)?,
            }
        }
        Ok(())
    }

    fn write(&mut self, page: ResultPage, file: &Reader) -> anyhow::Result<()> {
        let stage = |blob| anyhow::Ok(self.staging_store()?.put(file.blob(blob)?)?);
        let blobs = blobs_of(&page).into_iter().map(stage).collect::<Result<_, _>>();
        let blobs = blobs
            .with_context(|| format!("cannot copy a result to {}", self.directory.display()))?;
        match self.cache.transfer(TransferRequest::Write(page), blobs) {
            TransferResponse::Found(_) => Ok(()),
            other => Err(failure(other)),
        }
    }
}
