//! The wire format of a tunnel, and a send queue that drops datagrams which have waited too long.
//!
//! ```text
//! the exit's greeting, then each way:
//!     length: u32, little-endian | a `Frame` in the codec of all messages
//! ```

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::codec;

/// The first line that the remote end writes. Anything before it is output of the login shell.
pub(super) const GREETING: &[u8] = b"allhands tunnel 1\n";

/// The maximum size of one [`Datagrams`] batch, which is the most that the kernel passes in one
/// call.
pub(super) const DATAGRAMS_BYTES_MAX: usize = 1 << 16;

/// The maximum size of an encoded frame.
const FRAME_BYTES_MAX: usize = 2 * DATAGRAMS_BYTES_MAX;

/// The size of the buffer for one read or write.
pub(super) const BUFFER_BYTES: usize = 256 << 10;

/// The capacity of the send queue. At one Ethernet packet per frame it holds 12 MB, more than `ssh`
/// has in flight.
const SEND_QUEUE_FRAMES: usize = 8192;

/// Datagrams that have waited this long are dropped. The tunnel's TCP connection loses nothing, so
/// without these drops QUIC would never slow down, and the delay would grow until the connection
/// timed out.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(200);

/// An idle end of the tunnel sends a heartbeat at this interval.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Frame {
    Heartbeat,
    Datagrams(Datagrams),
    /// Asks the remote end to resolve `HOST:PORT`.
    Lookup(String),
    Resolved(String, Vec<SocketAddr>),
}

/// Datagrams to or from one address. All but the last have `stride` bytes.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Datagrams {
    pub(super) peer: SocketAddr,
    pub(super) stride: usize,
    pub(super) bytes: Bytes,
}

/// The sending end of the queue.
#[derive(Debug, Clone)]
pub(super) struct Outbox(mpsc::Sender<(Instant, Frame)>);

/// The receiving end of the queue.
#[derive(Debug)]
pub(super) struct FrameQueue(mpsc::Receiver<(Instant, Frame)>);

pub(super) fn frame_queue() -> (Outbox, FrameQueue) {
    let (outbox, queued) = mpsc::channel(SEND_QUEUE_FRAMES);
    (Outbox(outbox), FrameQueue(queued))
}

impl Outbox {
    /// Queues a frame, or drops it if the queue is full.
    pub(super) fn send(&self, frame: Frame) {
        _ = self.0.try_send((Instant::now(), frame));
    }
}

impl FrameQueue {
    /// Writes frames until all outboxes are dropped.
    pub(super) async fn write_loop(
        &mut self,
        to: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let mut bytes = Vec::new();
        loop {
            let beat = |_| Some((Instant::now(), Frame::Heartbeat));
            let mut next = timeout(HEARTBEAT_INTERVAL, self.0.recv()).await.unwrap_or_else(beat);
            if next.is_none() {
                return Ok(());
            }
            while let Some((since, frame)) = next {
                if since.elapsed() < QUEUE_DELAY_MAX || !matches!(frame, Frame::Datagrams(_)) {
                    encode_frame(&frame, &mut bytes)?;
                }
                next =
                    (bytes.len() < DATAGRAMS_BYTES_MAX).then(|| self.0.try_recv().ok()).flatten();
            }
            to.write_all(&bytes).await?;
            bytes.clear();
        }
    }
}

fn encode_frame(frame: &Frame, bytes: &mut Vec<u8>) -> io::Result<()> {
    let start = bytes.len();
    bytes.extend([0; 4]);
    codec::encode(frame, bytes).map_err(io::Error::other)?;
    let length = (bytes.len() - start - 4) as u32;
    bytes[start..start + 4].copy_from_slice(&length.to_le_bytes());
    Ok(())
}

/// Reads the next frame. Fails if none arrives within `read_timeout`.
pub(super) async fn read_frame(
    from: &mut (impl AsyncRead + Unpin),
    read_timeout: Duration,
) -> io::Result<Frame> {
    let reading = async {
        let length = from.read_u32_le().await? as usize;
        if length > FRAME_BYTES_MAX {
            return Err(io::Error::other(
                "invalid data in the tunnel: something else on the remote host, such as a \
                 login script, may be writing to the tunnel's output",
            ));
        }
        let mut bytes = vec![0; length];
        from.read_exact(&mut bytes).await?;
        codec::decode(&bytes).map_err(io::Error::other)
    };
    timeout(read_timeout, reading).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn datagrams(bytes: &'static [u8]) -> Frame {
        let peer = ([127, 0, 0, 1], 7).into();
        let bytes = Bytes::from_static(bytes);
        Frame::Datagrams(Datagrams { peer, stride: 2, bytes })
    }

    #[tokio::test]
    async fn tunnel_drops_datagrams_that_were_queued_too_long_but_keeps_control_frames() {
        let (outbox, mut queued) = frame_queue();
        let old = Instant::now() - QUEUE_DELAY_MAX;
        let new = Instant::now() + TIMEOUT;
        let lookup = || Frame::Lookup("a:1".into());
        for one in [(old, datagrams(b"old")), (old, lookup()), (new, datagrams(b"new"))] {
            outbox.0.try_send(one).unwrap();
        }
        drop(outbox);
        let mut written = Vec::new();
        queued.write_loop(&mut written).await.unwrap();
        let mut written = written.as_slice();
        assert_eq!(read_frame(&mut written, TIMEOUT).await.unwrap(), lookup());
        assert_eq!(read_frame(&mut written, TIMEOUT).await.unwrap(), datagrams(b"new"));
        assert!(written.is_empty());
    }

    #[tokio::test]
    async fn stray_text_in_the_tunnel_stream_is_an_error() {
        assert!(read_frame(&mut &b"You have new mail.\n"[..], TIMEOUT).await.is_err());
    }
}
