//! Presents the local end of a tunnel to quinn as a UDP socket. Sending never blocks: datagrams are
//! dropped if the queue is full.

use std::io::{self, IoSliceMut};
use std::net::{Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use allhands_os::sync::Mutex;
use bytes::Bytes;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;

use super::stream::{DATAGRAMS_BYTES_MAX, Datagrams, Frame, Outbox};
use crate::net::transport::UDP_PAYLOAD_BYTES_MAX;

#[derive(Debug)]
pub(super) struct Socket {
    outbox: Outbox,
    inbox: Mutex<mpsc::Receiver<Datagrams>>,
}

impl Socket {
    pub(super) const fn new(outbox: Outbox, inbox: mpsc::Receiver<Datagrams>) -> Self {
        Self { outbox, inbox: Mutex::new(inbox) }
    }
}

/// Converts an IPv4 address to its IPv6-mapped form, as a dual-stack socket reports it.
pub(super) fn to_ipv6_mapped(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(address) => (address.ip().to_ipv6_mapped(), address.port()).into(),
        SocketAddr::V6(_) => address,
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.outbox.send(Frame::Datagrams(Datagrams {
            peer: transmit.destination,
            stride: transmit.segment_size.unwrap_or(transmit.contents.len()),
            bytes: Bytes::copy_from_slice(transmit.contents),
        }));
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbox = self.inbox.lock();
        let Some(Datagrams { peer, stride, bytes }) = ready!(inbox.poll_recv(context)) else {
            return Poll::Pending;
        };
        let len = bytes.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&bytes[..len]);
        metas[0] = RecvMeta { addr: to_ipv6_mapped(peer), len, stride: stride.max(1), ..metas[0] };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv6Addr::UNSPECIFIED, 0).into())
    }

    fn max_transmit_segments(&self) -> usize {
        DATAGRAMS_BYTES_MAX / usize::from(UDP_PAYLOAD_BYTES_MAX)
    }

    /// quinn multiplies this number by the maximum payload size to size its receive buffers.
    fn max_receive_segments(&self) -> usize {
        DATAGRAMS_BYTES_MAX.div_ceil(UDP_PAYLOAD_BYTES_MAX.into())
    }

    /// The tunnel's remote end sends with fragmentation disabled, so QUIC's MTU discovery works.
    fn may_fragment(&self) -> bool {
        false
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
