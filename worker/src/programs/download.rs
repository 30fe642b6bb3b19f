//! Brings one program onto this worker.
//!
//! The manifest comes from the leader. Chunks that an earlier program here has are copied. The others come from a holder that
//! the leader names, and are passed on to further workers as they arrive. What no holder delivers comes from the leader, piece
//! by piece: a firewall may admit nothing but the link to it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use allhands_common::chain::chain;
use allhands_common::program::{Piece, ProgramId};
use allhands_store::program::{Assembly, AssemblyError};
use allhands_transfer::node::FetchError;
use bytes::Bytes;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::task::spawn_blocking;

use super::Step;
use super::reachability::{Holders, Reach};
use crate::fetch::{Fetcher, ProgramFetch};

/// How many holders in a row may deliver nothing before the leader is asked for the chunks.
const FAILURES_MAX: u32 = 3;

/// What the leader says about a program.
#[derive(Debug)]
pub(crate) enum Heard {
    Holders(Holders),
    Piece(Piece, Bytes),
    Unknown,
    /// A leader has accepted this worker, and knows none of its requests.
    NewLeader,
}

/// Why a program is not here.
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
    pub(super) bytes: u64,
    pub(super) directory: PathBuf,
    pub(super) fetcher: Option<Fetcher>,
    pub(super) reach: Reach,
    pub(super) steps: UnboundedSender<Step>,
    pub(super) heard: UnboundedReceiver<Heard>,
}

impl Download {
    pub(super) async fn run(mut self) -> Result<(), DownloadError> {
        let (id, bytes, directory) = (self.id, self.bytes, self.directory.clone());
        let begin = move |manifest: Bytes| Assembly::begin(&directory, id, &manifest, bytes);
        let (assembly, holders) = self.take(Piece::Manifest, begin).await?;
        let assembly = Arc::new(assembly);
        // It lives to the end, so that chunks from the leader are served too.
        let fetch = self.fetcher.as_ref().and_then(|fetcher| fetcher.program(&assembly));
        if let Some(fetch) = &fetch {
            self.ask_holders(fetch, &assembly, holders).await?;
        }
        let missing = assembly.missing();
        for chunk in missing.iter().copied() {
            let assembly = Arc::clone(&assembly);
            self.take(Piece::Chunk(chunk), move |bytes| assembly.add_chunk(chunk, bytes)).await?;
        }
        self.log("the leader", missing.len());
        Ok(blocking(move || Ok(assembly.finish().map(drop)?)).await?)
    }

    /// Fetches from one holder after the other, until the program is complete or none is left to try.
    async fn ask_holders(
        &mut self,
        fetch: &ProgramFetch,
        assembly: &Assembly,
        mut holders: Holders,
    ) -> Result<(), DownloadError> {
        let (mut missing, mut failures) = (assembly.missing().len(), 0);
        while missing > 0
            && failures < FAILURES_MAX
            && let Some(holder) = self.reach.choose(holders, Instant::now())
        {
            let node = holder.node.clone();
            let fetched = fetch.trail(holder).await;
            let came = missing - assembly.missing().len();
            missing -= came;
            self.log(&node.name, came);
            let Err(error) = fetched else { break };
            let cause = chain(&error);
            tracing::info!(program = %self.id, %node, cause, "cannot fetch a program from a peer");
            let FetchError::BlobLost { is_cut_off, .. } = error else { break };
            failures = if came > 0 { 0 } else { failures + 1 };
            if is_cut_off && came == 0 {
                self.reach.cut_off(node.role, Instant::now());
            }
            (_, holders) = self.ask(Piece::Manifest).await?;
        }
        Ok(())
    }

    fn log(&self, from: &str, chunks: usize) {
        if chunks > 0 {
            tracing::info!(program = %self.id, chunks, from, "downloaded parts of a program's executable");
        }
    }

    /// Asks the leader for a piece, and calls `keep` with it on a blocking thread. A damaged piece is asked for once more.
    async fn take<T: Send + 'static>(
        &mut self,
        piece: Piece,
        keep: impl FnOnce(Bytes) -> Result<T, AssemblyError> + Clone + Send + 'static,
    ) -> Result<(T, Holders), DownloadError> {
        let mut may_repeat = true;
        loop {
            let ((bytes, holders), keep) = (self.ask(piece).await?, keep.clone());
            match blocking(move || keep(bytes)).await {
                Err(AssemblyError::WrongManifest | AssemblyError::Damaged { .. }) if may_repeat => {
                    may_repeat = false;
                }
                kept => return Ok((kept?, holders)),
            }
        }
    }

    /// Asks the leader for a piece. Also returns the holders that it names with a manifest.
    async fn ask(&mut self, piece: Piece) -> Result<(Bytes, Holders), DownloadError> {
        // Discard the responses to earlier requests.
        while self.heard.try_recv().is_ok() {}
        loop {
            self.steps.send(Step::Want(self.id, piece)).map_err(|_| DownloadError::Stopped)?;
            let mut holders = Holders::default();
            loop {
                match self.heard.recv().await.ok_or(DownloadError::Stopped)? {
                    Heard::Holders(named) => holders = named,
                    Heard::Piece(number, bytes) if number == piece => return Ok((bytes, holders)),
                    // This is a duplicate response to a request that was resent.
                    Heard::Piece(..) => {}
                    Heard::Unknown => return Err(DownloadError::Unknown),
                    Heard::NewLeader => break,
                }
            }
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, AssemblyError> + Send + 'static,
) -> Result<T, AssemblyError> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}
