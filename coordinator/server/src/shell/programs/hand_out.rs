//! Serves stored programs to workers.
//!
//! Along with the manifest, a worker learns two sources for the chunks: a worker that requested the
//! program earlier ([`Tree`](super::tree::Tree)), and the relay. Only workers that reach neither
//! source request chunks here.

use std::fs::File;
use std::io;
use std::sync::Arc;

use allhands_common::id::WorkerId;
use allhands_common::net::spawn::{spawn, spawn_blocking};
use allhands_common::program::{Piece, ProgramId};
use allhands_common::wire::worker::ToWorker;
use allhands_store::program;
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use crate::shell::Shell;

/// The most chunks that are being read or sent to all workers together. The limit protects Raft's
/// traffic, which shares the socket. Eight chunks keep a network busy even if some go to slow
/// workers.
pub(super) const CHUNKS_IN_FLIGHT_MAX: usize = 8;

/// Sending a program of up to this size, such as a script, costs less than opening a connection
/// between two workers.
const SMALL_PROGRAM_BYTES_MAX: u64 = 64 << 10;

/// A chunk that holds its permit until QUIC drops it, which is when the worker has acknowledged it.
struct InFlightChunk {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for InFlightChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Shell {
    /// Sends a worker a piece of a verified program.
    pub(super) fn send_program_piece(&mut self, worker: WorkerId, id: ProgramId, piece: Piece) {
        let Some(store) = &self.programs.store else { return };
        let (Some(link), Some(manifest)) = (self.links.worker_link(worker), store.manifest(id))
        else {
            return;
        };
        let chunk = match piece {
            Piece::Manifest => {
                if manifest.bytes() > SMALL_PROGRAM_BYTES_MAX {
                    self.send_program_holders(worker, id);
                }
                let message = piece_response(id, piece, program::encode_manifest(&manifest));
                return self.links.send_to_worker(worker, message);
            }
            Piece::Chunk(chunk) => chunk,
            // Compressed pieces are requested only from clients.
            Piece::Compressed { .. } | Piece::Patch { .. } => return,
        };
        // Use a weak sender, so that this task does not keep a link open after the loop has dropped
        // it.
        let out = link.outgoing.downgrade();
        let path = store.path(id);
        let permits = Arc::clone(&self.programs.chunk_permits);
        spawn(async move {
            let _permit = permits.acquire_owned().await.ok()?;
            let out = out.upgrade()?;
            let read = spawn_blocking(move || program::read_chunk(&File::open(path)?, chunk));
            let read =
                read.await.ok()?.map(|bytes| Bytes::from_owner(InFlightChunk { bytes, _permit }));
            out.send(piece_response(id, piece, read)).ok()
        });
    }

    fn send_program_holders(&mut self, to: WorkerId, program: ProgramId) {
        let relay = self.relay_address();
        let trees = &mut self.programs.distribution_trees;
        if !trees.contains_key(&program) {
            trees.retain(|id, _| self.state.jobs.values().any(|job| job.program.id == *id));
        }
        let hangs = |id| self.dispatcher.as_ref().is_some_and(|it| it.disk_hangs(id));
        let mut ancestors =
            trees.entry(program).or_default().next_sources(to).filter(|id| !hangs(*id));
        let worker = ancestors.find_map(|id| self.links.worker_link(id)?.address.clone());
        self.links.send_to_worker(to, ToWorker::ProgramHolders { program, worker, relay });
    }
}

fn piece_response(program: ProgramId, piece: Piece, read: io::Result<Bytes>) -> ToWorker {
    match read {
        Ok(bytes) => ToWorker::ProgramPiece { program, piece, bytes: bytes.into() },
        Err(error) => {
            tracing::error!(%error, %program, "cannot read a program's executable");
            ToWorker::ProgramUnknown { program }
        }
    }
}
