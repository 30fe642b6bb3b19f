//! Getting a program from another coordinator.

use std::io;
use std::sync::Arc;

use allhands_common::blob::Manifest;
use allhands_common::chain::chain;
use allhands_common::id::CoordinatorId;
use allhands_common::net::spawn::spawn_blocking;
use allhands_common::program::{Piece, ProgramId};
use allhands_store::program::{Assembly, AssemblyError};
use bytes::Bytes;

use crate::peers::OtherCoordinators;

/// Starts the assembly of a file from its encoded manifest.
type Begin = Arc<dyn Fn(&[u8]) -> Result<Assembly, AssemblyError> + Send + Sync>;

impl OtherCoordinators {
    /// Fetches a program from the coordinator `from`, or from the first that has it if
    /// `from` is `None`. Returns its manifest, or `None` if no coordinator delivers it.
    ///
    /// # Errors
    /// The program cannot be stored.
    pub(super) async fn fetch(
        &self,
        id: ProgramId,
        begin: Begin,
        from: Option<CoordinatorId>,
    ) -> io::Result<Option<Arc<Manifest>>> {
        for other in from.as_ref().map_or(&self.ids[..], std::slice::from_ref) {
            match self.fetch_from(*other, id, Arc::clone(&begin)).await {
                Ok(Some(manifest)) => return Ok(Some(manifest)),
                Ok(None) => {}
                Err(AssemblyError::Io(error)) => return Err(error),
                Err(error) => {
                    let cause = chain(&error);
                    tracing::warn!(coordinator = other.0, program = %id, cause, "received a damaged program from a coordinator");
                }
            }
        }
        Ok(None)
    }

    async fn fetch_from(
        &self,
        other: CoordinatorId,
        id: ProgramId,
        begin: Begin,
    ) -> Result<Option<Arc<Manifest>>, AssemblyError> {
        let Some(manifest) = self.fetch_piece(other, id, Piece::Manifest).await else {
            return Ok(None);
        };
        let assembly = Arc::new(run_blocking(move || begin(&manifest)).await?);
        for chunk in assembly.missing_chunks() {
            let bytes = self.fetch_piece(other, id, Piece::Chunk(chunk)).await;
            let Some(bytes) = bytes else { return Ok(None) };
            let assembly = Arc::clone(&assembly);
            run_blocking(move || assembly.add_chunk(chunk, bytes)).await?;
        }
        run_blocking(move || Ok(Some(assembly.finish()?))).await
    }

    async fn fetch_piece(
        &self,
        other: CoordinatorId,
        id: ProgramId,
        piece: Piece,
    ) -> Option<Bytes> {
        let got = self.peers.fetch_program(other, id, piece).await;
        got.unwrap_or_else(|error| {
            let cause = chain(&*error);
            tracing::warn!(coordinator = other.0, program = %id, cause, "cannot fetch a program from a coordinator");
            None
        })
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, AssemblyError> + Send + 'static,
) -> Result<T, AssemblyError> {
    // The work does not panic, and is not aborted.
    spawn_blocking(work).await.map_err(io::Error::other)?
}
