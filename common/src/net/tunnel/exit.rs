//! The far end of a tunnel: it sends the datagrams of a stream from a UDP socket, and writes back what that socket receives.

use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime as _, TokioRuntime};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::lookup_host;

use super::socket::mapped;
use super::stream::{self, BUFFER_BYTES, DATAGRAMS_BYTES_MAX, Datagrams, Frame, GREETING, Outbox};
use crate::net::endpoint::udp_socket;

/// After so long a silence the near end is gone, although `sshd` may not know for hours.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Serves until `input` ends. Must be called inside a tokio runtime.
///
/// # Errors
/// There is no socket, the stream breaks, or the near end falls silent.
pub async fn serve(
    input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let socket = udp_socket((Ipv6Addr::UNSPECIFIED, 0).into(), false)
        .or_else(|_| udp_socket((Ipv4Addr::UNSPECIFIED, 0).into(), false))?;
    let socket = TokioRuntime.wrap_udp_socket(socket.into())?;
    output.write_all(GREETING).await?;
    let (outbox, mut queued) = stream::queue();
    let ended = tokio::select! {
        ended = send(BufReader::with_capacity(BUFFER_BYTES, input), &socket, &outbox) => ended,
        ended = receive(&*socket, &outbox) => ended,
        ended = queued.write(&mut output) => ended,
    };
    ended.or_else(|error| (error.kind() == io::ErrorKind::UnexpectedEof).then_some(()).ok_or(error))
}

async fn send(
    mut input: impl AsyncRead + Unpin,
    socket: &Arc<dyn AsyncUdpSocket>,
    outbox: &Outbox,
) -> io::Result<()> {
    let has_ipv6 = socket.local_addr()?.is_ipv6();
    let mut writable = Arc::clone(socket).create_io_poller();
    loop {
        let Datagrams { peer, stride, bytes } = match stream::read(&mut input, SILENCE_MAX).await? {
            Frame::Datagrams(datagrams) => datagrams,
            Frame::Lookup(name) => {
                tokio::spawn(look_up(name, outbox.clone()));
                continue;
            }
            Frame::Beat | Frame::Found(..) => continue,
        };
        let destination = match has_ipv6 {
            true => mapped(peer),
            false => SocketAddr::new(peer.ip().to_canonical(), peer.port()),
        };
        for contents in bytes.chunks(stride.saturating_mul(socket.max_transmit_segments()).max(1)) {
            let segment_size = Some(stride).filter(|stride| *stride < contents.len());
            let transmit =
                Transmit { destination, ecn: None, contents, segment_size, src_ip: None };
            // Any other failure is a lost packet.
            while socket.try_send(&transmit).is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock) {
                poll_fn(|context| writable.as_mut().poll_writable(context)).await?;
            }
        }
    }
}

async fn look_up(name: String, outbox: Outbox) {
    let addresses = lookup_host(&name).await.map(Iterator::collect).unwrap_or_default();
    outbox.send(Frame::Found(name, addresses));
}

async fn receive(socket: &dyn AsyncUdpSocket, outbox: &Outbox) -> io::Result<()> {
    let (mut buffer, mut metas) = (vec![0; DATAGRAMS_BYTES_MAX], [RecvMeta::default()]);
    loop {
        let mut buffers = [IoSliceMut::new(&mut buffer)];
        poll_fn(|context| socket.poll_recv(context, &mut buffers, &mut metas)).await?;
        let [RecvMeta { addr: peer, len, stride, .. }] = metas;
        let bytes = Bytes::copy_from_slice(&buffer[..len]);
        outbox.send(Frame::Datagrams(Datagrams { peer, stride, bytes }));
    }
}
