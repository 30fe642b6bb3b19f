//! Reads a blob that a job keeps on workers, and that no outcome refers to.

use std::ops::Range;
use std::sync::Arc;

use allhands_calls::arrays::mapping::{self, Mapping};
use allhands_calls::arrays::transport::{BlobPinner, RemoteBlob};
use allhands_calls::error::chain;
use allhands_common::blob::BlobRef;
use allhands_common::failure::Cause;
use allhands_common::id::ClusterId;
use allhands_common::wire::client::KeepRequest;
use allhands_store::map::{FileRange, Map};

use crate::LoadError;
use crate::data_plane::DataPlane;
use crate::holdings::ReceivedBlob;

#[derive(Debug)]
struct KeptBlob {
    reference: BlobRef,
    local_copy: ReceivedBlob,
    data_plane: Arc<DataPlane>,
}

/// Returns a handle on `blob`, whose chunks are fetched when they are read. While it exists, a
/// worker keeps the blob even if the job lets go of it.
///
/// # Errors
/// This process cannot open its store, or has too many handles.
pub fn open(data_plane: &Arc<DataPlane>, blob: BlobRef) -> Result<Arc<Mapping>, Cause> {
    let holdings = data_plane.holdings().map_err(|it| Cause::Unlent { message: chain(&it) })?;
    let keep = KeepRequest { blob, replicas: 1, known_holder: None, is_recomputable: false };
    if !data_plane.session().pin_blob(keep) {
        return Err(Cause::Unlent { message: mapping::too_many_pins_message() });
    }
    let (local_copy, data_plane) = (holdings.receive(blob.id), Arc::clone(data_plane));
    Ok(Mapping::remote(Box::new(KeptBlob { reference: blob, local_copy, data_plane })))
}

impl KeptBlob {
    fn fetch<T>(&self, range: &Range<u64>, find: impl Fn() -> Option<T>) -> Result<T, Cause> {
        if let Some(found) = find() {
            return Ok(found);
        }
        let unavailable = |message| Cause::Unlent { message };
        match self.data_plane.fetch_range(self.reference, range.clone()) {
            Ok(_hold) => find().ok_or_else(|| {
                unavailable("the local copy has disappeared: was TMPDIR cleaned?".into())
            }),
            Err(LoadError::Lost(why)) => Err(Cause::BlobLost {
                message: format!("the workers that kept them are lost ({why})"),
                blob: Some(self.reference.id),
            }),
            Err(LoadError::Transient(why)) => Err(unavailable(why)),
        }
    }
}

impl RemoteBlob for KeptBlob {
    fn blob_ref(&self) -> BlobRef {
        self.reference
    }

    fn cluster(&self) -> ClusterId {
        self.data_plane.cluster()
    }

    fn pinner(&self) -> Arc<dyn BlobPinner> {
        Arc::clone(self.data_plane.session()) as _
    }

    fn load(&self, range: &Range<u64>) -> Result<Map, Cause> {
        self.fetch(range, || self.local_copy.map(range.clone()))
    }

    fn file_range(&self, range: &Range<u64>) -> Result<FileRange, Cause> {
        self.fetch(range, || self.local_copy.file_range(range.clone()))
    }
}

impl Drop for KeptBlob {
    fn drop(&mut self) {
        self.data_plane.session().release(self.reference.id);
    }
}
