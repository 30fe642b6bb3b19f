//! Uploads the program's executable to coordinators that request it. The chunks are read and
//! compressed on blocking threads, so that the session's loop is not held up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use allhands_common::net::host_port::builds_directory;
use allhands_common::net::spawn::spawn_blocking;
use allhands_common::program::Piece;
use allhands_common::wire::client::FromClient;
use allhands_store::program::builds::Builds;
use tokio::sync::mpsc::UnboundedSender;

use crate::notice::notice;
use crate::program::Executable;

/// Once this many bytes are sent, the user is told that an upload delays the tasks.
const NOTICE_THRESHOLD_BYTES: u64 = 32 << 20;

/// The executable, and how much of it was sent.
#[derive(Debug)]
pub(super) struct Upload {
    executable: Executable,
    sent_bytes: AtomicU64,
    has_saved_copy: AtomicBool,
}

impl Upload {
    pub(super) fn new(executable: Executable) -> Arc<Self> {
        Arc::new(Self { executable, sent_bytes: 0.into(), has_saved_copy: false.into() })
    }

    /// Sends a piece of the executable from a blocking thread. The coordinator requests only a few
    /// pieces at a time, which limits the number of threads.
    pub(super) fn send_piece(self: &Arc<Self>, piece: Piece, out: UnboundedSender<FromClient>) {
        let upload = Arc::clone(self);
        spawn_blocking(move || upload.send_blocking(piece, &out));
    }

    fn send_blocking(&self, piece: Piece, out: &UnboundedSender<FromClient>) {
        let program = self.executable.program.id;
        let builds = Builds(builds_directory());
        // A failed send is ignored, because the session's loop learns of a closed link separately.
        let send = |message| _ = out.send(message);
        if piece == Piece::Manifest {
            let earlier = builds.closest_in_size(self.executable.program.bytes);
            send(FromClient::OfferCompression { program, earlier });
        }
        match self.executable.read_piece(piece, &builds) {
            Ok(bytes) => {
                self.record_sent(bytes.len() as u64);
                send(FromClient::ProgramPiece { program, piece, bytes: bytes.into() });
            }
            Err(error) => tracing::error!(%error, "cannot upload the program's executable"),
        }
        if matches!(piece, Piece::Compressed { .. })
            && !self.has_saved_copy.swap(true, Ordering::Relaxed)
            && let Err(error) = self.executable.save_copy(&builds)
        {
            let folder = builds.0.display();
            tracing::info!(%error, %folder, "cannot keep a copy of the executable, so the next build is uploaded whole");
        }
    }

    fn record_sent(&self, bytes: u64) {
        let before = self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
        if (before..before + bytes).contains(&NOTICE_THRESHOLD_BYTES) {
            notice(format_args!(
                "uploading this program to the cluster: {} MB",
                self.executable.program.bytes / 1_000_000
            ));
        }
    }
}
