//! Plain HTTP and TLS on one port, told apart by the first byte. Prometheus can keep using plain HTTP where pages need TLS.

use std::io;
use std::time::Duration;

use allhands_common::net::peer::PeerIdentity;
use axum::extract::connect_info::Connected;
use axum::serve::{self, IncomingStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

/// The first byte of a TLS handshake. No method of HTTP begins with it.
const HANDSHAKE: u8 = 0x16;

/// Timeout for a connection's first byte and its TLS handshake.
const GREETING: Duration = Duration::from_secs(10);

/// Limit on connections in that stage. More wait in the kernel.
const GREETINGS_MAX: usize = 512;

type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// What is known about the other end of a connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Peer {
    pub(crate) is_encrypted: bool,
    /// The identity in the cluster certificate that it has presented, if any.
    pub(crate) identity: Option<PeerIdentity>,
}

pub(crate) struct Listener {
    tcp: TcpListener,
    tls: TlsAcceptor,
    greetings: JoinSet<Option<(Stream, Peer)>>,
}

impl Listener {
    pub(crate) fn new(tcp: TcpListener, tls: TlsAcceptor) -> Self {
        Self { tcp, tls, greetings: JoinSet::new() }
    }
}

impl serve::Listener for Listener {
    type Io = Stream;
    type Addr = Peer;

    async fn accept(&mut self) -> (Stream, Peer) {
        loop {
            tokio::select! {
                (stream, _) = serve::Listener::accept(&mut self.tcp), if self.greetings.len() < GREETINGS_MAX => {
                    let greeting = timeout(GREETING, greet(stream, self.tls.clone()));
                    self.greetings.spawn(async { greeting.await.ok()?.ok() });
                }
                Some(greeted) = self.greetings.join_next() => {
                    if let Ok(Some(greeted)) = greeted {
                        return greeted;
                    }
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<Peer> {
        Ok(Peer::default())
    }
}

impl Connected<IncomingStream<'_, Listener>> for Peer {
    fn connect_info(stream: IncomingStream<'_, Listener>) -> Self {
        stream.remote_addr().clone()
    }
}

async fn greet(stream: TcpStream, tls: TlsAcceptor) -> io::Result<(Stream, Peer)> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first != [HANDSHAKE] {
        return Ok((Either::Left(stream), Peer::default()));
    }
    let stream = tls.accept(stream).await?;
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let identity = leaf.and_then(|leaf| PeerIdentity::from_certificate(leaf).ok());
    Ok((Either::Right(Box::new(stream)), Peer { is_encrypted: true, identity }))
}
