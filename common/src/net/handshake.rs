//! The handshake that turns a new QUIC stream into a link, which carries typed messages.
//!
//! The opener sends [`Hello`] with the cluster and the link's purpose. The acceptor checks version,
//! cluster and the [`access`](super::access) table, and answers [`Welcome`] or [`Refused`]. From
//! then on the stream carries the purpose's two frame kinds. The protocol version is in each
//! frame's header, whose layout never changes, and each side checks it first. These messages never
//! change either, see [`frame`](crate::frame).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::access::{Purpose, Role};
use super::cause::Cause;
use super::connection::Connection;
use super::endpoint::HANDSHAKE_TIMEOUT;
use super::link::{FrameReader, FrameWriter, Link, LinkError};
use crate::frame::{FrameError, Kind, Message};
use crate::id::ClusterId;
use crate::net::spawn::BoxFuture;

mod error;

pub use error::{AcceptLinkError, OpenError};

/// The first message on a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub cluster: ClusterId,
    pub purpose: Purpose,
    /// Release and commit of the opener, for logs.
    pub build_version: String,
}

impl Message for Hello {
    const KIND: Kind = Kind::Hello;
}

/// The response to [`Hello`] that accepts the link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// Release and commit of the acceptor, for logs.
    pub build_version: String,
}

impl Message for Welcome {
    const KIND: Kind = Kind::Welcome;
}

/// The response that refuses the link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    pub reason: Refusal,
}

impl Message for Refused {
    const KIND: Kind = Kind::Refused;
}

/// Why a link was refused, from the acceptor's point of view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error(
        "the connecting side speaks protocol {theirs}, the accepting side protocol {ours}; \
         upgrade the older one: only consecutive releases are compatible"
    )]
    Version { theirs: u16, ours: u16 },
    #[error(
        "the connecting side belongs to cluster {theirs}, the accepting side to cluster {ours}"
    )]
    Cluster { theirs: ClusterId, ours: ClusterId },
    #[error(
        "{opener} certificates cannot open {purpose} connections to {acceptor}s; \
         connect with a certificate that was issued for another role"
    )]
    Role { opener: Role, purpose: Purpose, acceptor: Role },
    #[error("too many connections are open; try again in a moment")]
    Busy,
    #[error(
        "this coordinator serves {limit} programs, which is its limit; wait until some have ended, or start the coordinators \
         with a larger --programs-max"
    )]
    TooManyPrograms { limit: u32 },
}

impl Refusal {
    /// Whether opening the same link again can succeed without intervention.
    pub const fn retry_can_help(&self) -> bool {
        matches!(self, Self::Busy | Self::TooManyPrograms { .. })
    }
}

/// Opens a link on a connection. `Out` and `In` must be the message types for `purpose`.
pub async fn open_link<Out: Message, In: Message>(
    connection: &Connection,
    purpose: Purpose,
    build_version: &str,
) -> Result<(Link<Out, In>, Welcome), OpenError> {
    if purpose.frame_kinds() != (Out::KIND, In::KIND) {
        return Err(OpenError::WrongFrameKinds { purpose, out: Out::KIND, back: In::KIND });
    }
    let (writer, reader, welcome) = open_stream(connection, purpose, build_version).await?;
    Ok((Link::new(writer, reader), welcome))
}

fn open_stream<'a>(
    connection: &'a Connection,
    purpose: Purpose,
    build_version: &str,
) -> BoxFuture<'a, Result<(FrameWriter, FrameReader, Welcome), OpenError>> {
    let peer = connection.peer_label();
    let (cluster, _) = connection.own_cluster_and_role();
    let hello = Hello { cluster, purpose, build_version: build_version.to_owned() };
    let exchange = async move {
        let (send, receive) = connection.quinn().open_bi().await.map_err(|error| {
            LinkError::Lost { peer: peer.clone(), source: Cause::from_error(&error) }
        })?;
        let mut writer = FrameWriter::new(send, connection);
        let mut reader = FrameReader::new(receive, connection);
        writer.enqueue(&hello, Bytes::new())?;
        writer.flush().await?;
        let (kind, head, _) = reader
            .read_frame(&[Kind::Welcome, Kind::Refused])
            .await?
            .ok_or_else(|| LinkError::Truncated { peer: peer.clone() })?;
        if kind == Kind::Refused {
            let Refused { reason } = reader.decode(&head)?;
            return Err(OpenError::Refused { peer: peer.clone(), source: reason });
        }
        let welcome = reader.decode(&head)?;
        Ok((writer, reader, welcome))
    };
    Box::pin(async move {
        let answered = tokio::time::timeout(HANDSHAKE_TIMEOUT, exchange).await;
        answered.map_err(|_| OpenError::NoResponse { peer: peer.clone() })?
    })
}

/// Waits for the next stream that the peer opens, reads its [`Hello`] and refuses what is not
/// allowed. Returns `None` once the connection has been closed gracefully.
///
/// Not cancel-safe: run this in a dedicated loop for each connection. An error affects only one
/// stream, unless [`AcceptLinkError::connection_is_gone`] says otherwise.
pub async fn accept_link(connection: &Connection) -> Result<Option<IncomingLink>, AcceptLinkError> {
    let peer = connection.peer_label();
    let (send, receive) = match connection.quinn().accept_bi().await {
        Ok(streams) => streams,
        Err(error) => {
            let source = Cause::from_error(&error);
            return if source.is_graceful() {
                Ok(None)
            } else {
                Err(AcceptLinkError::ConnectionLost { peer: peer.clone(), source })
            };
        }
    };
    let writer = FrameWriter::new(send, connection);
    let mut reader = FrameReader::new(receive, connection);
    let greeting = tokio::time::timeout(HANDSHAKE_TIMEOUT, reader.read_message::<Hello>())
        .await
        .map_err(|_| AcceptLinkError::NoHello { peer: peer.clone() })?;
    let hello = match greeting {
        Ok(Some((hello, _))) => hello,
        Ok(None) => return Err(LinkError::Truncated { peer: peer.clone() }.into()),
        Err(LinkError::BadFrame { source: FrameError::Version { theirs, ours }, .. }) => {
            let refusal = Refusal::Version { theirs, ours };
            return Err(refuse(writer, connection, refusal).await);
        }
        Err(error) => return Err(error.into()),
    };
    let (cluster, role) = connection.own_cluster_and_role();
    if hello.cluster != cluster {
        let refusal = Refusal::Cluster { theirs: hello.cluster, ours: cluster };
        return Err(refuse(writer, connection, refusal).await);
    }
    let opener = connection.peer().role;
    if !hello.purpose.allows(opener, role) {
        let refusal = Refusal::Role { opener, purpose: hello.purpose, acceptor: role };
        return Err(refuse(writer, connection, refusal).await);
    }
    Ok(Some(IncomingLink { connection: connection.clone(), hello, writer, reader }))
}

/// A peer's request for a link, which has passed the access checks.
#[derive(Debug)]
pub struct IncomingLink {
    connection: Connection,
    hello: Hello,
    writer: FrameWriter,
    reader: FrameReader,
}

impl IncomingLink {
    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    pub fn hello(&self) -> &Hello {
        &self.hello
    }

    /// Accepts the link by sending [`Welcome`]. `Out` and `In` must be the message types that the
    /// accepting side sends and receives for the link's purpose.
    pub async fn accept<Out: Message, In: Message>(
        mut self,
        build_version: &str,
    ) -> Result<Link<Out, In>, AcceptLinkError> {
        let purpose = self.hello.purpose;
        if purpose.frame_kinds() != (In::KIND, Out::KIND) {
            return Err(AcceptLinkError::WrongFrameKinds {
                purpose,
                out: Out::KIND,
                back: In::KIND,
            });
        }
        self.writer.enqueue(&Welcome { build_version: build_version.to_owned() }, Bytes::new())?;
        self.writer.flush().await?;
        Ok(Link::new(self.writer, self.reader))
    }

    /// Refuses the link for a reason beyond the access checks, such as overload. Returns an error
    /// for the caller to log.
    pub fn refuse(self, reason: Refusal) -> BoxFuture<'static, AcceptLinkError> {
        Box::pin(async move { refuse(self.writer, &self.connection, reason).await })
    }
}

/// Sends the refusal, waits for its acknowledgement or the deadline, and returns the error for the
/// log.
async fn refuse(
    mut writer: FrameWriter,
    connection: &Connection,
    reason: Refusal,
) -> AcceptLinkError {
    let peer = connection.peer_label().clone();
    let send_refusal = async {
        writer.enqueue(&Refused { reason: reason.clone() }, Bytes::new())?;
        writer.finish().await
    };
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, send_refusal).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "cannot tell the peer that its connection was refused");
        }
        Err(_) => {
            tracing::debug!(
                %peer,
                "the peer did not acknowledge in time that its connection was refused"
            );
        }
    }
    AcceptLinkError::Refused { peer, source: reason }
}
