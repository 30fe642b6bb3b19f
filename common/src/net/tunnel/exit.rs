//! The remote end of a tunnel. It reads datagrams from a stream and sends them over UDP, and writes
//! the responses back to the stream.

use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use allhands_os::sync::Mutex;
use bytes::Bytes;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime as _, TokioRuntime, UdpPoller};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::lookup_host;
use tokio::time::Instant;

use super::socket::to_ipv6_mapped;
use super::stream::{self, BUFFER_BYTES, DATAGRAMS_BYTES_MAX, Datagrams, Frame, GREETING, Outbox};
use crate::net::endpoint::udp_socket;
use crate::net::spawn::{JoinSet, spawn};
use crate::sorted::SortedMap;

/// The tunnel closes after this long without input, because `sshd` may take hours to notice that
/// its client is gone.
const INPUT_TIMEOUT: Duration = Duration::from_secs(30);

/// If a peer is silent for this long, its QUIC connection has timed out, and further datagrams to
/// it use a new source port.
const PEER_SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of extra source ports for silent peers. Each takes a file descriptor.
const FRESH_PORTS_MAX: usize = 256;

/// For each peer, the time of the oldest datagram that got no response.
type PeerSilenceTimes = Arc<Mutex<SortedMap<SocketAddr, Instant>>>;

/// A socket, and the task that receives on it.
struct Port {
    socket: Arc<dyn AsyncUdpSocket>,
    write_poller: Pin<Box<dyn UdpPoller>>,
    has_ipv6: bool,
    _receive_task: JoinSet<()>,
}

impl Port {
    fn open(outbox: &Outbox, silent_since: &PeerSilenceTimes) -> io::Result<Self> {
        let socket = udp_socket((Ipv6Addr::UNSPECIFIED, 0).into(), false)
            .or_else(|_| udp_socket((Ipv4Addr::UNSPECIFIED, 0).into(), false))?;
        let socket = TokioRuntime.wrap_udp_socket(socket.into())?;
        let mut _receive_task = JoinSet::new();
        _receive_task.spawn(forward_from_udp(
            Arc::clone(&socket),
            outbox.clone(),
            Arc::clone(silent_since),
        ));
        let write_poller = Arc::clone(&socket).create_io_poller();
        let has_ipv6 = socket.local_addr()?.is_ipv6();
        Ok(Self { socket, write_poller, has_ipv6, _receive_task })
    }
}

/// Records that a datagram is sent to `peer`. Returns whether the peer has been silent for so long
/// that another port should be tried.
fn record_send_and_check_timeout(silent_since: &PeerSilenceTimes, peer: SocketAddr) -> bool {
    let mut silent_since = silent_since.lock();
    let now = Instant::now();
    let since = silent_since.entry(to_ipv6_mapped(peer)).or_insert(now);
    (now - *since > PEER_SILENCE_TIMEOUT).then(|| *since = now).is_some()
}

/// Serves until `input` ends. Must be called inside a tokio runtime.
///
/// # Errors
/// No UDP socket can be opened, the stream breaks, or `input` stays silent for too long.
pub async fn serve(
    input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    output.write_all(GREETING).await?;
    let (outbox, mut queued) = stream::frame_queue();
    let ended = tokio::select! {
        ended = forward_to_udp(BufReader::with_capacity(BUFFER_BYTES, input), &outbox) => ended,
        ended = queued.write_loop(&mut output) => ended,
    };
    ended.or_else(|error| (error.kind() == io::ErrorKind::UnexpectedEof).then_some(()).ok_or(error))
}

async fn forward_to_udp(mut input: impl AsyncRead + Unpin, outbox: &Outbox) -> io::Result<()> {
    let silent_since = PeerSilenceTimes::default();
    let mut usual = Port::open(outbox, &silent_since)?;
    let mut fresh = SortedMap::new();
    loop {
        let Datagrams { peer, stride, bytes } =
            match stream::read_frame(&mut input, INPUT_TIMEOUT).await? {
                Frame::Datagrams(datagrams) => datagrams,
                Frame::Lookup(name) => {
                    spawn(resolve_and_reply(name, outbox.clone()));
                    continue;
                }
                Frame::Heartbeat | Frame::Resolved(..) => continue,
            };
        if record_send_and_check_timeout(&silent_since, peer) {
            fresh.remove(&peer);
            if fresh.len() < FRESH_PORTS_MAX {
                fresh.insert(peer, Port::open(outbox, &silent_since)?);
            }
        }
        let Port { socket, write_poller, has_ipv6, .. } =
            fresh.get_mut(&peer).unwrap_or(&mut usual);
        let destination = match has_ipv6 {
            true => to_ipv6_mapped(peer),
            false => SocketAddr::new(peer.ip().to_canonical(), peer.port()),
        };
        for contents in bytes.chunks(stride.saturating_mul(socket.max_transmit_segments()).max(1)) {
            let segment_size = Some(stride).filter(|stride| *stride < contents.len());
            let transmit =
                Transmit { destination, ecn: None, contents, segment_size, src_ip: None };
            // Errors other than `WouldBlock` are treated as packet loss.
            while socket.try_send(&transmit).is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock) {
                poll_fn(|context| write_poller.as_mut().poll_writable(context)).await?;
            }
        }
    }
}

async fn resolve_and_reply(name: String, outbox: Outbox) {
    let addresses = lookup_host(&name).await.map(Iterator::collect).unwrap_or_default();
    outbox.send(Frame::Resolved(name, addresses));
}

/// Forwards the socket's datagrams into the tunnel. If the socket fails, its peers seem silent, and
/// are moved to other ports.
async fn forward_from_udp(
    socket: Arc<dyn AsyncUdpSocket>,
    outbox: Outbox,
    silent_since: PeerSilenceTimes,
) {
    let mut buffer = vec![0; DATAGRAMS_BYTES_MAX];
    let mut metas = [RecvMeta::default()];
    loop {
        let mut buffers = [IoSliceMut::new(&mut buffer)];
        if poll_fn(|context| socket.poll_recv(context, &mut buffers, &mut metas)).await.is_err() {
            return;
        }
        let [RecvMeta { addr: peer, len, stride, .. }] = metas;
        silent_since.lock().remove(&to_ipv6_mapped(peer));
        let bytes = Bytes::copy_from_slice(&buffer[..len]);
        outbox.send(Frame::Datagrams(Datagrams { peer, stride, bytes }));
    }
}
