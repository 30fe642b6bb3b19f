//! Connects links to the loop. Each link has its own reader and writer, so the loop never waits for a peer.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use allhands_common::bulk::Carries;
use allhands_common::caching::CacheKey;
use allhands_common::chain::chain;
use allhands_common::codec;
use allhands_common::frame::Message;
use allhands_common::id::LogIndex;
use allhands_common::net::dial::{self, Down, Event};
use allhands_common::net::join::{JoinReply, JoinRequest};
use allhands_common::net::link::{Link, LinkError};
use allhands_common::wire::admin::{Answer, Question};
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::worker::{FromWorker, ToWorker};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;

use crate::shell::News;
use crate::shell::seats::SeatId;

/// A handle that passes links and questions to the loop.
#[derive(Debug, Clone)]
pub struct Entrance {
    news: mpsc::Sender<News>,
    seats: Arc<AtomicU64>,
}

impl Entrance {
    pub(crate) fn new(news: mpsc::Sender<News>) -> Self {
        Self { news, seats: Arc::default() }
    }

    /// Serves a client until its link ends.
    pub async fn client(self, owner: String, link: Link<ToClient, FromClient>) {
        let news = |seat, event| match event {
            Event::Up { out, .. } => News::ClientUp { seat, owner: owner.clone(), out },
            Event::Said(message) => News::Client { seat, message },
            Event::Down(_) => News::Down { seat },
        };
        self.serve_seat(link, news).await;
    }

    /// Serves the worker named `node` until its link ends. The embedded worker has no name.
    pub async fn worker(self, node: &str, link: Link<ToWorker, FromWorker>) {
        let news = |seat, event| match event {
            Event::Up { out, .. } => News::WorkerUp { seat, node: node.to_owned(), out },
            Event::Said(message) => News::Worker { seat, message },
            Event::Down(_) => News::Down { seat },
        };
        self.serve_seat(link, news).await;
    }

    async fn serve_seat<Out: Message + Carries, In: Message + Carries>(
        &self,
        link: Link<Out, In>,
        news: impl Fn(SeatId, Event<Out, In>) -> News,
    ) {
        let seat = SeatId(self.seats.fetch_add(1, Ordering::Relaxed));
        let tell = |event| {
            let news = news(seat, event);
            async { self.news.send(news).await.is_ok() }
        };
        let down = match dial::serve(link, None, tell).await {
            Some(down) => down,
            // The loop has dropped the link.
            None => Down::Ended,
        };
        match &down {
            // A `Lost` link that cannot be retried was closed on this side. Its messages were readable.
            Down::Lost(error)
                if !error.retry_can_help() && !matches!(error, LinkError::Lost { .. }) =>
            {
                tracing::warn!(
                    cause = chain(&down),
                    "a link ended: what the other side says cannot be read"
                );
            }
            _ => tracing::debug!(cause = chain(&down), "a link ended"),
        }
        // This fails only if the loop is gone, and its record of the link with it.
        tell(Event::Down(down)).await;
    }

    /// Answers a question of the operator `name`; `None` if the loop has ended.
    pub async fn ask(&self, name: String, question: Question) -> Option<Answer> {
        let (answer, reply) = oneshot::channel();
        self.news.send(News::Ask { name, question, answer }).await.ok()?;
        reply.await.ok()
    }

    /// Trades a token for a certificate, or refuses it; `None` if the loop has ended.
    pub async fn join(&self, request: JoinRequest) -> Option<JoinReply> {
        let (answer, reply) = oneshot::channel();
        self.news.send(News::Join { request, answer }).await.ok()?;
        reply.await.ok()
    }

    /// Reports that all coordinators speak `protocol`. If this one leads, it raises the log's protocol to that.
    pub async fn raise(&self, protocol: u16) {
        // The loop may have ended.
        _ = self.news.send(News::Raise { protocol }).await;
    }

    /// An encoded page of cached results after `from`, with the last entry applied before it; `None` if it cannot be read.
    pub async fn results(&self, from: Bound<CacheKey>) -> Option<(LogIndex, Bytes)> {
        let (to, table) = oneshot::channel();
        self.news.send(News::Copy { to }).await.ok()?;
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
