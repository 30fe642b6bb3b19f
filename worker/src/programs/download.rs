//! Brings one program onto this worker.
//!
//! The manifest comes from the leader. Chunks that another stored program already has are copied
//! locally. The rest is fetched from a *holder*, a node that the leader suggests, and is passed on
//! to further workers as it arrives. Chunks that no holder delivers come from the leader, because a
//! firewall may block every other connection.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use allhands_common::chain::chain;
use allhands_common::net::spawn::spawn_blocking;
use allhands_common::program::{Piece, ProgramId};
use allhands_store::program::{Assembly, AssemblyError};
use allhands_transfer::node::FetchError;
use bytes::Bytes;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use super::ProgramStep;
use super::reachability::{Holders, Reachability};
use crate::fetch::{Fetcher, ProgramFetch};

/// How many holders in a row may deliver nothing before the leader is asked for the chunks.
const HOLDER_FAILURES_MAX: u32 = 3;

/// What the leader says about a program.
#[derive(Debug)]
pub(crate) enum LeaderMessage {
    Holders(Holders),
    Piece(Piece, Bytes),
    Unknown,
    /// A leader has accepted this worker, and knows none of its requests.
    NewLeader,
}

/// Why the download of a program has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DownloadError {
    #[error("no coordinator has the program's executable any more: submit the call again")]
    Unknown,
    #[error("the worker is shutting down")]
    Stopped,
    #[error(transparent)]
    Assembly(#[from] AssemblyError),
}

#[derive(Debug)]
pub(super) struct Download {
    pub(super) id: ProgramId,
    /// The program's announced length.
    pub(super) program_bytes: u64,
    pub(super) directory: PathBuf,
    pub(super) fetcher: Option<Fetcher>,
    pub(super) reachability: Reachability,
    pub(super) steps: UnboundedSender<ProgramStep>,
    pub(super) from_leader: UnboundedReceiver<LeaderMessage>,
}

impl Download {
    pub(super) async fn run(mut self) -> Result<(), DownloadError> {
        let id = self.id;
        let bytes = self.program_bytes;
        let directory = self.directory.clone();
        let begin = move |manifest: Bytes| Assembly::begin(&directory, id, &manifest, bytes);
        let (assembly, holders) = self.fetch_piece(Piece::Manifest, begin).await?;
        let assembly = Arc::new(assembly);
        // Keep this until the end, so that chunks from the leader are served to other workers too.
        let fetch =
            self.fetcher.as_ref().and_then(|fetcher| fetcher.begin_program_fetch(&assembly));
        if let Some(fetch) = &fetch {
            self.fetch_from_holders(fetch, &assembly, holders).await?;
        }
        let missing = assembly.missing_chunks();
        for chunk in missing.iter().copied() {
            let assembly = Arc::clone(&assembly);
            self.fetch_piece(Piece::Chunk(chunk), move |bytes| assembly.add_chunk(chunk, bytes))
                .await?;
        }
        self.log_progress("the leader", missing.len());
        Ok(run_blocking(move || Ok(assembly.finish().map(drop)?)).await?)
    }

    /// Fetches from one holder after the other, until the program is complete or none is left to
    /// try.
    async fn fetch_from_holders(
        &mut self,
        fetch: &ProgramFetch,
        assembly: &Assembly,
        mut holders: Holders,
    ) -> Result<(), DownloadError> {
        let mut missing = assembly.missing_chunks().len();
        let mut failures = 0;
        while missing > 0
            && failures < HOLDER_FAILURES_MAX
            && let Some(holder) = self.reachability.choose(holders, Instant::now())
        {
            let node = holder.node.clone();
            let fetched = fetch.fetch_from(holder).await;
            let came = missing - assembly.missing_chunks().len();
            missing -= came;
            self.log_progress(&node.name, came);
            let Err(error) = fetched else { break };
            let cause = chain(&error);
            tracing::info!(program = %self.id, %node, cause, "cannot fetch a program from a peer");
            let FetchError::BlobLost { has_unreachable_holder, .. } = error else { break };
            failures = if came > 0 { 0 } else { failures + 1 };
            if has_unreachable_holder && came == 0 {
                self.reachability.mark_unreachable(node.role, Instant::now());
            }
            (_, holders) = self.request_piece(Piece::Manifest).await?;
        }
        Ok(())
    }

    fn log_progress(&self, from: &str, chunks: usize) {
        if chunks > 0 {
            tracing::info!(program = %self.id, chunks, from, "downloaded parts of a program's executable");
        }
    }

    /// Asks the leader for a piece, and calls `keep` with it on a blocking thread. A damaged piece
    /// is asked for once more.
    async fn fetch_piece<T: Send + 'static>(
        &mut self,
        piece: Piece,
        keep: impl FnOnce(Bytes) -> Result<T, AssemblyError> + Clone + Send + 'static,
    ) -> Result<(T, Holders), DownloadError> {
        let mut may_repeat = true;
        loop {
            let (bytes, holders) = self.request_piece(piece).await?;
            let keep = keep.clone();
            match run_blocking(move || keep(bytes)).await {
                Err(AssemblyError::WrongManifest | AssemblyError::Damaged { .. }) if may_repeat => {
                    may_repeat = false;
                }
                kept => return Ok((kept?, holders)),
            }
        }
    }

    /// Asks the leader for a piece. For the manifest, this also returns the holders that the leader
    /// suggests.
    async fn request_piece(&mut self, piece: Piece) -> Result<(Bytes, Holders), DownloadError> {
        // Discard the responses to earlier requests.
        while self.from_leader.try_recv().is_ok() {}
        loop {
            self.steps
                .send(ProgramStep::RequestPiece(self.id, piece))
                .map_err(|_| DownloadError::Stopped)?;
            let mut holders = Holders::default();
            loop {
                match self.from_leader.recv().await.ok_or(DownloadError::Stopped)? {
                    LeaderMessage::Holders(named) => holders = named,
                    LeaderMessage::Piece(number, bytes) if number == piece => {
                        return Ok((bytes, holders));
                    }
                    // This is a duplicate response to a request that was resent.
                    LeaderMessage::Piece(..) => {}
                    LeaderMessage::Unknown => return Err(DownloadError::Unknown),
                    LeaderMessage::NewLeader => break,
                }
            }
        }
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, AssemblyError> + Send + 'static,
) -> Result<T, AssemblyError> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}
