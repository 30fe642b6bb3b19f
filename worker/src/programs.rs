//! The program store: executables by id, which is a hash over their chunks.
//!
//! Each missing program has a task, its [`download`]. The worker's loop carries the messages
//! between those tasks and the leader.

mod download;
mod reachability;

use std::io;
use std::path::PathBuf;

use allhands_common::chain::chain;
use allhands_common::failure::Cause;
use allhands_common::net::spawn::JoinSet;
use allhands_common::program::{Piece, Platform, Program, ProgramId};
use allhands_common::sorted::SortedMap;
use allhands_store::program;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::fetch::Fetcher;
use download::Download;
pub(crate) use download::LeaderMessage;
pub(crate) use reachability::Holders;
use reachability::Reachability;

/// The programs of a worker.
#[derive(Debug)]
pub(crate) struct Programs {
    /// The store's directory. `None` in an embedded cluster, which runs only this process's own
    /// program.
    directory: Option<PathBuf>,
    /// What this machine can run.
    platform: Platform,
    fetcher: Option<Fetcher>,
    reachability: Reachability,
    /// The channel to each download. It needs no bound, because the leader sends at most two
    /// messages per request.
    downloads: SortedMap<ProgramId, UnboundedSender<LeaderMessage>>,
    /// The channel from the downloads. It needs no bound, because each download has one open
    /// request at a time.
    steps: (UnboundedSender<ProgramStep>, UnboundedReceiver<ProgramStep>),
    /// The download tasks, which are aborted on drop.
    tasks: JoinSet<()>,
}

/// What the worker's loop has to do for a program.
#[derive(Debug)]
pub(crate) enum ProgramStep {
    Nothing,
    /// Ask the leader for this piece.
    RequestPiece(ProgramId, Piece),
    /// The program is in the store.
    Ready(ProgramId),
    /// The program cannot be fetched, or cannot run here.
    Failed(ProgramId, Cause),
}

impl Programs {
    /// Opens the store, and creates `directory`. Without a directory, every program is this
    /// process's own. Without a `fetcher`, all chunks come from the leader.
    pub(crate) fn open(
        directory: Option<PathBuf>,
        platform: Platform,
        fetcher: Option<Fetcher>,
    ) -> io::Result<Self> {
        if let Some(directory) = &directory {
            std::fs::create_dir_all(directory)?;
        }
        let reachability = Reachability::default();
        let downloads = SortedMap::new();
        let steps = unbounded_channel();
        let tasks = JoinSet::new();
        Ok(Self { directory, platform, fetcher, reachability, downloads, steps, tasks })
    }

    /// Starts fetching `program`, unless it is in the store.
    pub(crate) fn fetch(&mut self, program: Program) -> ProgramStep {
        let Program { id, bytes: program_bytes, name, platform } = program;
        let Some(directory) = self.directory.clone() else {
            return ProgramStep::Ready(id);
        };
        if let Some(message) = platform.incompatibility(&self.platform) {
            let message = format!("{name} cannot run on this worker: {message}");
            return ProgramStep::Failed(id, Cause::Program { message });
        }
        if self.downloads.contains_key(&id) {
            return ProgramStep::Nothing;
        }
        if std::fs::metadata(program::path(&directory, id))
            .is_ok_and(|file| file.len() == program_bytes)
        {
            return ProgramStep::Ready(id);
        }
        let (sender, from_leader) = unbounded_channel();
        self.downloads.insert(id, sender);
        let steps = self.steps.0.clone();
        let reachability = self.reachability.clone();
        let fetcher = self.fetcher.clone();
        let download = Download {
            id,
            program_bytes,
            directory,
            fetcher,
            reachability,
            steps: steps.clone(),
            from_leader,
        };
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(async move {
            // This fails only if the worker's loop has ended.
            _ = steps.send(match download.run().await {
                Ok(()) => ProgramStep::Ready(id),
                Err(error) => {
                    let message = format!("this worker cannot fetch {name}: {}", chain(&error));
                    ProgramStep::Failed(id, Cause::Program { message })
                }
            });
        });
        ProgramStep::Nothing
    }

    /// Waits for the next step of any download. Cancel-safe.
    pub(crate) async fn next(&mut self) -> ProgramStep {
        // The channel never closes: `self` holds a sender.
        let step = self.steps.1.recv().await.unwrap_or(ProgramStep::Nothing);
        if let ProgramStep::Ready(id) | ProgramStep::Failed(id, _) = &step {
            self.downloads.remove(id);
        }
        step
    }

    /// Passes a message of the leader to a download.
    pub(crate) fn deliver(&self, id: ProgramId, message: LeaderMessage) {
        if let Some(download) = self.downloads.get(&id) {
            // The download may have just ended.
            _ = download.send(message);
        }
    }

    /// Makes the downloads repeat their open requests, which an earlier leader may have dropped.
    pub(crate) fn resend_requests(&self) {
        for id in self.downloads.keys() {
            self.deliver(*id, LeaderMessage::NewLeader);
        }
    }
}

#[cfg(test)]
mod tests;
