//! A [`ChunkStore`] that serves executables from a directory of programs, and passes all other
//! blobs on to the data store.
//!
//! A program's chunks go straight into its file and are served from there. So a program is on the
//! disk only once, and uses none of the data store's quota.

use std::error::Error;
use std::fmt;
use std::fs::File;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use allhands_common::blob::{BlobId, Manifest, chunks_covering};
use allhands_common::program::ProgramId;
use allhands_common::sorted::SortedMap;
use allhands_common::wire::data::{ChunkRange, ChunkSet};
use allhands_store::program::{self, Assembly};
use tokio::sync::watch;

use super::{BlobGuard, ChunkLookup, ChunkStore, StoreError, VerifiedChunk};

/// A chunk store that holds the chunks of programs, and delegates all other blobs to the data
/// store.
pub struct ProgramOverlay {
    directory: Option<PathBuf>,
    assemblies: watch::Sender<SortedMap<BlobId, Arc<Assembly>>>,
    data_store: Arc<dyn ChunkStore>,
}

/// While this exists, fetched chunks of one blob go into a program's file.
#[derive(Debug)]
pub struct AssemblyGuard {
    store: Arc<ProgramOverlay>,
    blob: BlobId,
}

impl ProgramOverlay {
    /// Serves the programs in `directory`, if there is one.
    pub fn new(directory: Option<PathBuf>, data_store: Arc<dyn ChunkStore>) -> Arc<Self> {
        Arc::new(Self { directory, assemblies: watch::Sender::default(), data_store })
    }

    /// Starts to keep and serve the chunks of a program that is being assembled.
    pub fn register_assembly(self: &Arc<Self>, assembly: Arc<Assembly>) -> AssemblyGuard {
        let blob = assembly.manifest().id();
        self.assemblies.send_modify(|arriving| _ = arriving.insert(blob, assembly));
        AssemblyGuard { store: Arc::clone(self), blob }
    }

    /// Waits until `blob` is no longer being assembled as a program, so that its fetched chunks go
    /// to the data store. This matters when a task uses a program's executable as data.
    pub async fn wait_until_not_assembling(&self, blob: BlobId) {
        // This cannot fail: `self` holds the sender.
        _ = self.assemblies.subscribe().wait_for(|arriving| !arriving.contains_key(&blob)).await;
    }

    fn assembly(&self, blob: BlobId) -> Option<Arc<Assembly>> {
        self.assemblies.borrow().get(&blob).cloned()
    }

    /// Opens a complete program's file, and returns it with its number of chunks. The file is not
    /// verified, because the node that receives a chunk hashes it.
    fn open_program(&self, blob: BlobId) -> Option<(File, u32)> {
        let file = File::open(program::path(self.directory.as_ref()?, ProgramId(blob.0))).ok()?;
        let chunks = chunks_covering(0..file.metadata().ok()?.len()).end;
        Some((file, chunks))
    }
}

impl ChunkStore for ProgramOverlay {
    /// Does not return the manifest of a complete program: workers get that from the leader.
    fn manifest(&self, blob: BlobId) -> Result<Option<Arc<Manifest>>, StoreError> {
        match self.assembly(blob) {
            Some(assembly) => Ok(Some(Arc::clone(assembly.manifest()))),
            None => self.data_store.manifest(blob),
        }
    }

    fn open_blob(&self, manifest: &Manifest) -> Result<BlobGuard, StoreError> {
        match self.assembly(manifest.id()) {
            Some(assembly) => Ok(BlobGuard::new(assembly)),
            None => self.data_store.open_blob(manifest),
        }
    }

    fn prepare_fetch(
        &self,
        manifest: &Manifest,
        bytes: Range<u64>,
    ) -> Result<(ChunkSet, BlobGuard), StoreError> {
        match self.assembly(manifest.id()) {
            Some(assembly) => Ok((assembled_chunks(&assembly), BlobGuard::new(assembly))),
            None => self.data_store.prepare_fetch(manifest, bytes),
        }
    }

    fn present_chunks(&self, blob: BlobId) -> Result<ChunkSet, StoreError> {
        if let Some(assembly) = self.assembly(blob) {
            return Ok(assembled_chunks(&assembly));
        }
        match self.open_program(blob) {
            Some((_, chunks)) => Ok(first_chunks(chunks)),
            None => self.data_store.present_chunks(blob),
        }
    }

    fn read(&self, blob: BlobId, chunk: u32) -> Result<ChunkLookup, StoreError> {
        let read = match self.assembly(blob) {
            Some(assembly) => assembly.read_chunk(chunk),
            None => match self.open_program(blob) {
                Some((file, chunks)) if chunk < chunks => {
                    program::read_chunk(&file, chunk).map(Some)
                }
                Some(_) | None => Ok(None),
            },
        };
        match read.map_err(|source| store_error("read", blob, chunk, source))? {
            Some(bytes) => Ok(ChunkLookup::Intact(bytes)),
            None => self.data_store.read(blob, chunk),
        }
    }

    fn write(&self, blob: BlobId, chunk: u32, bytes: &VerifiedChunk) -> Result<(), StoreError> {
        let Some(assembly) = self.assembly(blob) else {
            return self.data_store.write(blob, chunk, bytes);
        };
        assembly
            .add_verified_chunk(chunk, bytes)
            .map_err(|source| store_error("write", blob, chunk, source))
    }
}

impl fmt::Debug for ProgramOverlay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WithPrograms").field("directory", &self.directory).finish_non_exhaustive()
    }
}

impl Drop for AssemblyGuard {
    fn drop(&mut self) {
        self.store.assemblies.send_modify(|arriving| _ = arriving.remove(&self.blob));
    }
}

fn first_chunks(chunks: u32) -> ChunkSet {
    (chunks > 0).then(|| ChunkRange::new(0, chunks)).into_iter().collect()
}

fn assembled_chunks(assembly: &Assembly) -> ChunkSet {
    let mut present = first_chunks(chunks_covering(0..assembly.manifest().bytes()).end);
    for chunk in assembly.missing_chunks() {
        present.remove(ChunkRange::new(chunk, chunk + 1));
    }
    present
}

fn store_error(
    verb: &str,
    blob: BlobId,
    chunk: u32,
    source: impl Error + Send + Sync + 'static,
) -> StoreError {
    let what = format!("cannot {verb} chunk {chunk} of program {blob}");
    StoreError { what, retry_can_help: true, source: Some(Box::new(source)) }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use allhands_common::blob::CHUNK_BYTES;
    use allhands_common::id::ClusterId;
    use allhands_store::blobs::Store;
    use bytes::Bytes;

    use super::*;

    #[test]
    fn partly_downloaded_executable_is_served_and_does_not_count_toward_the_store_quota() {
        let programs = tempfile::tempdir().unwrap();
        let blobs = tempfile::tempdir().unwrap();
        let data = Store::open(blobs.path(), ClusterId([1; 16]), 1 << 20).unwrap();
        let store = ProgramOverlay::new(Some(programs.path().into()), Arc::new(data.clone()));
        let chunks = [Bytes::from(vec![1; CHUNK_BYTES as usize]), Bytes::from("the end")];
        let manifest = Manifest::from_data(&chunks.concat()).unwrap();
        let blob = manifest.id();
        let list = program::encode_manifest(&manifest).unwrap();
        let assembly = Assembly::begin(programs.path(), ProgramId(blob.0), &list, u64::MAX);
        let assembly = Arc::new(assembly.unwrap());
        let write = |chunk: usize| {
            let verified = VerifiedChunk::check(chunks[chunk].clone(), &manifest.chunks()[chunk]);
            store.write(blob, chunk as u32, &verified.unwrap()).unwrap();
        };

        let arrival = store.register_assembly(Arc::clone(&assembly));
        let mut as_data = pin!(store.wait_until_not_assembling(blob));
        let mut context = Context::from_waker(Waker::noop());
        assert!(as_data.as_mut().poll(&mut context).is_pending());
        write(0);
        assert_eq!(store.prepare_fetch(&manifest, 0..manifest.bytes()).unwrap().0, first_chunks(1));
        assert_eq!(store.read(blob, 0).unwrap(), ChunkLookup::Intact(chunks[0].clone()));
        assert_eq!(store.read(blob, 1).unwrap(), ChunkLookup::Absent);
        write(1);
        assembly.finish().unwrap();
        drop(arrival);

        assert!(as_data.poll(&mut context).is_ready());
        assert_eq!(store.present_chunks(blob).unwrap(), first_chunks(2));
        assert_eq!(store.read(blob, 1).unwrap(), ChunkLookup::Intact(chunks[1].clone()));
        assert_eq!(store.read(blob, 2).unwrap(), ChunkLookup::Absent);
        assert!(data.list().is_empty());
    }
}
