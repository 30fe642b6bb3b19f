//! Uploads the program's executable to coordinators that request it. The chunks are read and
//! compressed on blocking threads, so that the session's loop is not held up.

use std::fs::File;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use allhands_common::blob::CHUNK_BYTES;
use allhands_common::net::host_port::builds_directory;
use allhands_common::net::spawn::spawn_blocking;
use allhands_common::program::Piece;
use allhands_common::wire::client::FromClient;
use allhands_protocol::Peer;
use allhands_store::program::builds::Builds;
use allhands_store::program::patch::Patcher;
use tokio::sync::mpsc::UnboundedSender;

use crate::program::Executable;
use crate::progress::{LARGE_TRANSFER_BYTES, Progress};

/// The executable, and its upload if one is under way.
#[derive(Debug)]
pub(super) struct Uploader {
    executable: Arc<Executable>,
    current: Option<Arc<Upload>>,
}

#[derive(Debug)]
struct Upload {
    executable: Arc<Executable>,
    /// The coordinator that has asked first.
    receiver: Peer,
    builds: Builds,
    /// The earlier build stays open, because saving the copy of this one may remove it.
    base: OnceLock<Option<File>>,
    patcher: Patcher,
    progress: Progress,
    sent_bytes: AtomicU64,
    has_saved_copy: AtomicBool,
}

impl Uploader {
    pub(super) fn new(executable: Executable) -> Self {
        Self { executable: Arc::new(executable), current: None }
    }

    /// Sends a piece of the executable from a blocking thread. The coordinator requests only a few
    /// pieces at a time, which limits the number of threads.
    pub(super) fn send_piece(&mut self, to: Peer, piece: Piece, out: UnboundedSender<FromClient>) {
        let builds = || Builds(builds_directory());
        let begin = || Arc::new(Upload::begin(Arc::clone(&self.executable), to, builds()));
        let upload = Arc::clone(self.current.get_or_insert_with(begin));
        spawn_blocking(move || upload.send_blocking(piece, &out));
    }

    /// Notes that `peer` has the executable, or will request no more of it.
    pub(super) fn end(&mut self, peer: Peer) {
        if let Some(upload) = self.current.take_if(|upload| upload.receiver == peer) {
            // A thread may still be saving the copy.
            upload.progress.end();
        }
    }
}

impl Upload {
    fn begin(executable: Arc<Executable>, receiver: Peer, builds: Builds) -> Self {
        let bytes = executable.program.bytes;
        let line =
            format!("uploading this program to the cluster: {} MB", bytes.div_ceil(1_000_000));
        Self {
            executable,
            receiver,
            builds,
            base: OnceLock::new(),
            patcher: Patcher::default(),
            progress: Progress::begin_transfer(line, "this program", bytes),
            sent_bytes: 0.into(),
            has_saved_copy: false.into(),
        }
    }

    fn send_blocking(&self, piece: Piece, out: &UnboundedSender<FromClient>) {
        let program = self.executable.program.id;
        let builds = &self.builds;
        // A failed send is ignored, because the session's loop learns of a closed link separately.
        let send = |message| _ = out.send(message);
        if piece == Piece::Manifest {
            let earlier = builds.closest_in_size(self.executable.program.bytes);
            send(FromClient::OfferCompression { program, earlier });
        }
        let base = match piece {
            Piece::Patch { base, .. } => self.base.get_or_init(|| builds.open(base).ok()).as_ref(),
            Piece::Manifest | Piece::Chunk(_) | Piece::Compressed { .. } => None,
        };
        match self.executable.read_piece(piece, base, &self.patcher) {
            Ok(bytes) => {
                self.record_sent(piece, bytes.len() as u64);
                send(FromClient::ProgramPiece { program, piece, bytes: bytes.into() });
            }
            Err(error) => tracing::error!(%error, "cannot upload the program's executable"),
        }
        if matches!(piece, Piece::Compressed { .. } | Piece::Patch { .. })
            && !self.has_saved_copy.swap(true, Ordering::Relaxed)
            && let Err(error) = self.executable.save_copy(builds)
        {
            let folder = builds.0.display();
            tracing::info!(%error, %folder, "cannot keep a copy of the executable, so the next build is uploaded whole");
        }
    }

    fn record_sent(&self, piece: Piece, bytes: u64) {
        if self.sent_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > LARGE_TRANSFER_BYTES {
            self.progress.show();
        }
        // Chunks are requested in order, and those that are skipped are there already.
        if let Piece::Chunk(chunk) | Piece::Compressed { chunk, .. } | Piece::Patch { chunk, .. } =
            piece
        {
            let done = u64::from(chunk) * u64::from(CHUNK_BYTES);
            self.progress.set_missing_bytes(self.executable.program.bytes.saturating_sub(done));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use allhands_common::program::ProgramId;
    use allhands_os::proc::OWN_EXECUTABLE;
    use allhands_store::program::path;

    use super::*;

    #[test]
    fn base_serves_the_whole_upload_although_saving_the_new_build_evicts_it() {
        let directory = tempfile::tempdir().unwrap();
        let place = |number| path(directory.path(), ProgramId([number; 32]));
        std::fs::copy(OWN_EXECUTABLE, place(0)).unwrap();
        File::open(place(0)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        for newer in 1..20 {
            File::create(place(newer)).unwrap();
        }
        let executable = Arc::new(Executable::for_remote().unwrap());
        let upload = Upload::begin(executable, Peer(0), Builds(directory.path().into()));
        let (out, mut sent) = tokio::sync::mpsc::unbounded_channel();
        for chunk in 0..2 {
            upload.send_blocking(Piece::Patch { chunk, base: ProgramId([0; 32]) }, &out);
            assert!(!place(0).exists(), "the first patch should have saved the new build");
            let Ok(FromClient::ProgramPiece { bytes, .. }) = sent.try_recv() else {
                panic!("chunk {chunk} should be sent")
            };
            let length = bytes.bytes.len();
            assert!(length < 1000, "chunk {chunk} took {length} bytes");
        }
    }
}
