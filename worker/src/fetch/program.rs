//! Fetches the chunks of a program into its file, and serves them to other workers meanwhile.

use std::sync::Arc;

use allhands_common::blob::BlobRef;
use allhands_common::wire::data::Holder;
use allhands_store::program::Assembly;
use allhands_transfer::inquiry::FETCH_TIMEOUT;
use allhands_transfer::node::{Fetch, FetchError, Transfer};
use allhands_transfer::store::AssemblyGuard;

use super::Fetcher;

/// An ongoing download of a program. The chunks that have arrived are already served to other
/// workers.
#[derive(Debug)]
pub(crate) struct ProgramFetch {
    transfer: Transfer,
    blob: BlobRef,
    _assembly_guard: AssemblyGuard,
}

impl Fetcher {
    /// Prepares the download of a program. Returns `None` if the same bytes are being fetched as an
    /// ordinary blob, because a blob can have only one destination at a time.
    pub(crate) fn begin_program_fetch(&self, assembly: &Arc<Assembly>) -> Option<ProgramFetch> {
        let blob = BlobRef { id: assembly.manifest().id(), bytes: assembly.manifest().bytes() };
        // Register first, and then check for an ordinary fetch of the same blob. That fetch uses
        // the same order, so at least one of the two sees the other and yields.
        let _assembly_guard = self.programs.register_assembly(Arc::clone(assembly));
        let transfer = self.transfer.clone();
        (!self.requests.has_waiters(blob.id)).then_some(ProgramFetch {
            transfer,
            blob,
            _assembly_guard,
        })
    }
}

impl ProgramFetch {
    /// Fetches the missing chunks from `holder`, which may still be fetching them itself.
    pub(crate) async fn fetch_from(&self, holder: Holder) -> Result<(), FetchError> {
        let blob = self.blob.id;
        let blob_bytes = self.blob.bytes;
        let holders = vec![(holder, true)];
        let fetch = Fetch { blob, blob_bytes, byte_range: None, holders, timeout: FETCH_TIMEOUT };
        self.transfer.fetch_pipelined(fetch).await.map(drop)
    }
}
