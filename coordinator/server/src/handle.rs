//! Connects the links of clients and workers to the server's core loop. Each link has its own
//! reader and writer, so the loop never waits for a peer.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use allhands_common::bulk::HasBulk;
use allhands_common::caching::CacheKey;
use allhands_common::chain::chain;
use allhands_common::codec;
use allhands_common::frame::Message;
use allhands_common::id::LogIndex;
use allhands_common::net::channel::Channel;
use allhands_common::net::dial::{self, Event, LinkDown};
use allhands_common::net::join::{JoinReply, JoinRequest};
use allhands_common::net::link::{Link, LinkError};
use allhands_common::net::spawn::{BoxFuture, spawn_blocking};
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::driver::{DriverReport, Scope};
use allhands_common::wire::worker::{FromWorker, ToWorker};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use crate::requester::Requester;
use crate::shell::LinkEvent;
use crate::shell::links::LinkId;

/// The server's end of a connection to a client or a worker.
#[derive(Debug)]
pub enum Transport<Out, In> {
    /// To another process.
    Link(Box<Link<Out, In>>),
    /// Within the embedded cluster.
    Channel(Channel<Out, In>),
}

impl<Out, In> From<Link<Out, In>> for Transport<Out, In> {
    fn from(link: Link<Out, In>) -> Self {
        Self::Link(Box::new(link))
    }
}

impl<Out, In> From<Channel<Out, In>> for Transport<Out, In> {
    fn from(channel: Channel<Out, In>) -> Self {
        Self::Channel(channel)
    }
}

/// A handle that passes links and requests to the loop.
#[derive(Debug, Clone)]
pub struct ServerHandle {
    link_events: mpsc::Sender<LinkEvent>,
    next_link_id: Arc<AtomicU64>,
}

impl ServerHandle {
    pub(crate) fn new(link_events: mpsc::Sender<LinkEvent>) -> Self {
        Self { link_events, next_link_id: Arc::default() }
    }

    /// Serves a client until its link ends.
    pub fn serve_client(
        self,
        owner: String,
        scope: Option<Scope>,
        link: Transport<ToClient, FromClient>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let convert = |link, event| match event {
                Event::Up { out, .. } => {
                    LinkEvent::ClientUp { link, owner: owner.clone(), scope: scope.clone(), out }
                }
                Event::Received(message) => LinkEvent::Client { link, message },
                Event::Down(_) => LinkEvent::Down { link },
            };
            self.serve_link(link, convert).await;
        })
    }

    /// Serves the worker named `node` until its link ends. The embedded worker has no name.
    pub fn serve_worker(
        self,
        node: &str,
        link: Transport<ToWorker, FromWorker>,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let convert = |link, event| match event {
                Event::Up { version, out, .. } => {
                    LinkEvent::WorkerUp { link, node: node.to_owned(), version, out }
                }
                Event::Received(message) => LinkEvent::Worker { link, message },
                Event::Down(_) => LinkEvent::Down { link },
            };
            self.serve_link(link, convert).await;
        })
    }

    async fn serve_link<Out: Message + HasBulk, In: Message + HasBulk>(
        &self,
        link: Transport<Out, In>,
        convert: impl Fn(LinkId, Event<Out, In>) -> LinkEvent,
    ) {
        let id = LinkId(self.next_link_id.fetch_add(1, Ordering::Relaxed));
        let forward = |event| {
            let event = convert(id, event);
            async { self.link_events.send(event).await.is_ok() }
        };
        let down = match link {
            Transport::Link(link) => dial::serve(*link, None, forward).await,
            Transport::Channel(channel) => channel.serve(forward).await,
        };
        // `None` means that the loop has dropped the link.
        let down = down.unwrap_or(LinkDown::Ended);
        match &down {
            // `LinkError::Lost` is no decoding error: if a retry cannot help, this side has closed
            // the link.
            LinkDown::Lost(error)
                if !error.retry_can_help() && !matches!(error, LinkError::Lost { .. }) =>
            {
                tracing::warn!(
                    cause = chain(&down),
                    "closing a stream: cannot decode the peer's message"
                );
            }
            _ => tracing::debug!(cause = chain(&down), "a link ended"),
        }
        // This fails only if the loop has ended, and then nothing needs to be cleaned up.
        forward(Event::Down(down)).await;
    }

    /// Sends an administrative request to the loop and returns its response; `None` if the loop has
    /// ended.
    pub async fn request(
        &self,
        requester: Requester,
        request: AdminRequest,
    ) -> Option<AdminResponse> {
        let (sender, reply) = oneshot::channel();
        self.link_events
            .send(LinkEvent::Admin { requester, request, response: sender })
            .await
            .ok()?;
        reply.await.ok()
    }

    /// Passes on a driver's report, and returns the response; `None` if the loop has ended, or this
    /// coordinator has stopped leading meanwhile.
    pub async fn report_driver(&self, scope: Scope, report: DriverReport) -> Option<AdminResponse> {
        let (response, reply) = oneshot::channel();
        self.link_events.send(LinkEvent::Driver { scope, report, response }).await.ok()?;
        reply.await.ok()
    }

    /// Exchanges a join token for a certificate, unless the token is refused. Returns `None` if the
    /// loop has ended.
    pub async fn join(&self, request: JoinRequest) -> Option<JoinReply> {
        let (sender, reply) = oneshot::channel();
        self.link_events.send(LinkEvent::Join { request, response: sender }).await.ok()?;
        reply.await.ok()
    }

    /// Reports that all coordinators support version `protocol`. If this coordinator leads, it
    /// raises the log's protocol to that version.
    pub async fn raise_protocol(&self, protocol: u16) {
        // The loop may have ended.
        _ = self.link_events.send(LinkEvent::RaiseProtocol { protocol }).await;
    }

    /// Returns the index of the last applied log entry, and an encoded page of the cached results
    /// after `from`. Returns `None` if the page cannot be read.
    pub async fn read_cache_page(&self, from: Bound<CacheKey>) -> Option<(LogIndex, Bytes)> {
        let (to, table) = oneshot::channel();
        self.link_events.send(LinkEvent::ExportCache { to }).await.ok()?;
        let (applied, table) = table.await.ok()?;
        let read = move || {
            let page = table.page(from).ok()?;
            let mut bytes = Vec::new();
            codec::encode(&page, &mut bytes).ok()?;
            Some(Bytes::from(bytes))
        };
        Some((applied, spawn_blocking(read).await.ok()??))
    }
}
