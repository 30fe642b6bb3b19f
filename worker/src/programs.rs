//! The program store: executables by id, which is a hash over their chunks.
//!
//! A program is fetched from the leader piece by piece: first its manifest, then the chunks that no earlier program here
//! contains ([`program`](allhands_store::program)). Searching those programs and syncing the file are slow, and run on a
//! blocking thread ([`BlockingJob`]).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use allhands_common::chain::chain;
use allhands_common::failure::Cause;
use allhands_common::program::{Piece, Platform, Program, ProgramId};
use allhands_store::program::{Assembly, AssemblyError};
use bytes::Bytes;

/// The path of a completely fetched program.
pub(crate) fn file(directory: &Path, program: ProgramId) -> PathBuf {
    directory.join(program.to_string())
}

/// The programs of a worker.
#[derive(Debug)]
pub(crate) struct Programs {
    /// `None` where the only program is this process's own.
    directory: Option<PathBuf>,
    /// What this machine can run.
    platform: Platform,
    downloads: BTreeMap<ProgramId, Download>,
}

/// A program that is being fetched.
#[derive(Debug)]
struct Download {
    program: Program,
    stage: Stage,
    /// Whether a damaged piece has arrived before.
    again: bool,
}

#[derive(Debug)]
enum Stage {
    /// The manifest has not arrived.
    Unknown,
    /// A blocking job is working on it.
    Busy,
    /// Chunks are missing.
    Open(Assembly),
}

/// What is to be done next for a program.
#[derive(Debug)]
pub(crate) enum Step {
    Nothing,
    /// Ask the leader for this piece.
    Want(ProgramId, Piece),
    /// The program is in the store.
    Ready(ProgramId),
    /// The program cannot be fetched, or cannot run here.
    Failed(ProgramId, Cause),
    /// Run this job on a blocking thread.
    Do(ProgramId, BlockingJob),
}

/// Work on a program that blocks on the disk.
#[derive(Debug)]
pub(crate) enum BlockingJob {
    /// Start assembling a program from its manifest.
    Begin { directory: PathBuf, program: ProgramId, manifest: Bytes, bytes: u64 },
    /// Finish a program whose chunks are all there.
    Finish(Assembly),
}

/// The result of a [`BlockingJob`].
#[derive(Debug)]
pub(crate) enum Done {
    Begun(Assembly),
    Finished,
}

impl BlockingJob {
    pub(crate) fn run(self) -> Result<Done, AssemblyError> {
        match self {
            Self::Begin { directory, program, manifest, bytes } => {
                Assembly::begin(&directory, program, &manifest, bytes).map(Done::Begun)
            }
            Self::Finish(assembly) => {
                assembly.finish()?;
                Ok(Done::Finished)
            }
        }
    }
}

impl Programs {
    /// Opens the store, and creates `directory`. Without a directory, every program is this process's own.
    pub(crate) fn open(directory: Option<PathBuf>, platform: Platform) -> io::Result<Self> {
        if let Some(directory) = &directory {
            std::fs::create_dir_all(directory)?;
        }
        Ok(Self { directory, platform, downloads: BTreeMap::new() })
    }

    /// Starts fetching `program`, unless it is in the store.
    pub(crate) fn fetch(&mut self, program: Program) -> Step {
        let id = program.id;
        let Some(directory) = &self.directory else {
            return Step::Ready(id);
        };
        if let Some(message) = program.platform.obstacle(&self.platform) {
            let message = format!("{} cannot run on this worker: {message}", program.name);
            return Step::Failed(id, Cause::Program { message });
        }
        if std::fs::metadata(file(directory, id)).is_ok_and(|file| file.len() == program.bytes) {
            return Step::Ready(id);
        }
        self.downloads.insert(id, Download { program, stage: Stage::Unknown, again: false });
        Step::Want(id, Piece::Manifest)
    }

    /// Takes a piece of a program.
    pub(crate) fn take(&mut self, id: ProgramId, piece: Piece, bytes: Bytes) -> Step {
        let (Some(download), Some(directory)) = (self.downloads.get_mut(&id), &self.directory)
        else {
            return Step::Nothing;
        };
        match (&mut download.stage, piece) {
            (stage @ Stage::Unknown, Piece::Manifest) => {
                *stage = Stage::Busy;
                let (directory, length) = (directory.clone(), download.program.bytes);
                Step::Do(
                    id,
                    BlockingJob::Begin { directory, program: id, manifest: bytes, bytes: length },
                )
            }
            (Stage::Open(assembly), Piece::Chunk(chunk)) => match assembly.take(chunk, &bytes) {
                Ok(()) => self.next(id),
                Err(error) => self.failed(id, &error),
            },
            // A duplicate: the question was repeated over another connection.
            (Stage::Unknown | Stage::Busy | Stage::Open(_), _) => Step::Nothing,
        }
    }

    /// Gives up on a program that no coordinator has.
    pub(crate) fn unknown(&mut self, id: ProgramId) -> Step {
        self.give_up(id, "no coordinator has it any more: submit the call again from its client")
    }

    /// The pieces to ask a new leader for: earlier requests may be lost.
    pub(crate) fn wanted(&self) -> impl Iterator<Item = (ProgramId, Piece)> + '_ {
        self.downloads.iter().filter_map(|(id, download)| Some((*id, download.next_missing()?)))
    }

    /// Handles the result of a blocking job.
    pub(crate) fn done(&mut self, id: ProgramId, done: Result<Done, AssemblyError>) -> Step {
        let Some(download) = self.downloads.get_mut(&id) else { return Step::Nothing };
        match done {
            Ok(Done::Begun(assembly)) => {
                download.stage = Stage::Open(assembly);
                self.next(id)
            }
            Ok(Done::Finished) => {
                self.downloads.remove(&id);
                Step::Ready(id)
            }
            Err(error) => self.failed(id, &error),
        }
    }

    fn next(&mut self, id: ProgramId) -> Step {
        let Some(download) = self.downloads.get_mut(&id) else { return Step::Nothing };
        if let Some(piece) = download.next_missing() {
            return Step::Want(id, piece);
        }
        match std::mem::replace(&mut download.stage, Stage::Busy) {
            Stage::Open(assembly) => Step::Do(id, BlockingJob::Finish(assembly)),
            Stage::Unknown | Stage::Busy => Step::Nothing,
        }
    }

    /// Asks again after the first damaged piece. Gives up on any other error.
    fn failed(&mut self, id: ProgramId, error: &AssemblyError) -> Step {
        let Some(download) = self.downloads.get_mut(&id) else { return Step::Nothing };
        let was_damaged = match error {
            AssemblyError::OtherManifest | AssemblyError::Damaged { .. } => true,
            AssemblyError::TooLong { .. } | AssemblyError::Io(_) => false,
        };
        if was_damaged && !std::mem::replace(&mut download.again, true) {
            if matches!(download.stage, Stage::Busy) {
                download.stage = Stage::Unknown;
            }
            return self.next(id);
        }
        self.give_up(id, &chain(error))
    }

    fn give_up(&mut self, id: ProgramId, why: &str) -> Step {
        let Some(Download { program, .. }) = self.downloads.remove(&id) else {
            return Step::Nothing;
        };
        let message = format!("{} cannot be had by this worker: {why}", program.name);
        Step::Failed(id, Cause::Program { message })
    }
}

impl Download {
    /// The next missing piece.
    fn next_missing(&self) -> Option<Piece> {
        match &self.stage {
            Stage::Unknown => Some(Piece::Manifest),
            Stage::Busy => None,
            Stage::Open(assembly) => assembly.next().map(Piece::Chunk),
        }
    }
}

#[cfg(test)]
mod tests;
