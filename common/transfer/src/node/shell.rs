//! The node's event loop: it feeds events to the exchange, and carries out its actions.

mod actions;
mod expected_clients;
mod idle;
mod input;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use allhands_common::blob::{BlobId, chunks_covering};
use allhands_common::chain::chain;
use allhands_common::net::connection::Connection;
use allhands_common::net::endpoint::Endpoint;
use allhands_common::net::handshake::IncomingLink;
use allhands_common::time;
use allhands_common::wire::data::{ChunkRange, ChunkSet, DataRequest, Holder, Node};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use self::expected_clients::ExpectedClients;
use self::idle::Sweeper;
use super::error::FetchError;
use super::holder_link::{HolderLinkError, HolderResponse};
use super::peers::Peers;
use super::pending::Requests;
use super::repair::Repairs;
use super::serving::{self, OutgoingResponse};
use super::store_io::{OpenedBlob, Store, WriteResult};
use super::traffic::TrafficCounter;
use super::{CompletedFetch, Fetch, Options, Report, WantIds};
use crate::exchange::{Action, Event, Exchange, FetchRequestId, Peer, Ticket, WantId};
use crate::store::{BlobGuard, ChunkLookup, StoreError};

type Outcome = Result<CompletedFetch, FetchError>;

/// A new want, with the channel for its result.
#[derive(Debug)]
pub(super) struct NewWant {
    pub(super) want: WantId,
    pub(super) fetch: Fetch,
    pub(super) local: Option<OpenedBlob>,
    /// Whether the want replaces a damaged chunk.
    pub(super) repair: bool,
    /// See [`Transfer::fetch_pipelined`](super::Transfer::fetch_pipelined).
    pub(super) is_pipelined: bool,
    pub(super) done: oneshot::Sender<Outcome>,
}

/// A message to the loop.
#[derive(Debug)]
pub(super) enum Input {
    Want(Box<NewWant>),
    Unwant(WantId),
    Holders { blob: BlobId, holders: Vec<(Holder, bool)> },
    Connected(Connection),
    Disconnected(Peer),
    Connection { node: Node, response: oneshot::Sender<Option<Connection>> },
    AcceptDirect(mpsc::Sender<IncomingLink>),
    Direct(Box<IncomingLink>),

    ResponseReceived { peer: Peer, link: u64, response: HolderResponse },
    HolderLinkEnded { peer: Peer, link: u64, why: HolderLinkError },
    ChunkStored { request: FetchRequestId, blob: BlobId, chunk: u32, result: WriteResult<()> },
    ManifestStored { request: FetchRequestId, blob: BlobId, result: WriteResult<CompletedFetch> },
    Reserved { want: WantId, blob: BlobId, reserved: Result<OpenedBlob, StoreError> },

    RequestReceived { peer: Peer, message: DataRequest, responses: mpsc::Sender<OutgoingResponse> },
    RequesterLinkEnded { peer: Peer, responses: mpsc::Sender<OutgoingResponse> },
    ChunkRead { ticket: Ticket, link: ReplyLink, blob: BlobId, chunk: u32, found: ChunkLookup },
    ManifestRead { ticket: Ticket, link: ReplyLink, first: u32, page: Option<(u64, Bytes)> },
    Repaired { blob: BlobId, chunk: u32 },
    LookedUp { blob: BlobId, peer: Peer, chunks: ChunkSet },
    ExchangeEvent(Event),
}

/// The link on which a request arrived. A requester may reconnect during a read, and reuse request
/// ids on its new link.
type ReplyLink = mpsc::WeakSender<OutgoingResponse>;

/// An open link to a holder.
#[derive(Debug)]
struct HolderLink {
    link: u64,
    requests: mpsc::Sender<DataRequest>,
    task: AbortHandle,
}

/// The local waiters for one blob, and their shared state.
#[derive(Debug, Default)]
struct BlobWaiters {
    /// The manifest, kept in the store while there are waiters.
    fetched: Option<CompletedFetch>,
    waiters: BTreeMap<WantId, Waiter>,
    /// Peers that report a length which no waiter expects, and that length.
    mismatched_lengths: BTreeMap<Peer, u64>,
    /// The error, if the store has failed to keep the blob.
    failure: Option<Arc<StoreError>>,
    /// Clients that were named as holders, and may still connect.
    expected: ExpectedClients,
}

/// One local waiter for a blob.
#[derive(Debug)]
struct Waiter {
    /// The blob's length according to the waiter's handle.
    length: u64,
    bytes: Option<Range<u64>>,
    /// Keeps the wanted bytes in the store, once room is reserved.
    hold: Option<BlobGuard>,
    done: oneshot::Sender<Outcome>,
}

impl BlobWaiters {
    /// All chunks that the blob can have, by the greatest length that a waiter expects.
    fn all_chunks(&self) -> ChunkRange {
        let bytes = self.waiters.values().map(|waiter| waiter.length).max();
        let chunks = chunks_covering(0..bytes.unwrap_or(0));
        ChunkRange::new(chunks.start, chunks.end)
    }

    /// Whether any waiter needs this chunk.
    fn needs(&self, chunk: u32) -> bool {
        self.waiters.values().any(|waiter| {
            let bytes = waiter.bytes.clone().unwrap_or(0..waiter.length);
            chunks_covering(bytes).contains(&chunk)
        })
    }
}

/// The state that the loop shares with every [`Transfer`](super::Transfer).
#[derive(Debug)]
pub(super) struct NodeHandles {
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) want_ids: WantIds,
    pub(super) counter: TrafficCounter,
}

#[derive(Debug)]
pub(super) struct Shell {
    endpoint: Endpoint,
    store: super::DynStore,
    /// The store from which other nodes are served.
    serve_from: super::DynStore,
    options: Options,
    inputs: mpsc::Sender<Input>,
    reports: mpsc::Sender<Report>,
    start: Instant,
    exchange: Exchange,
    peers: Peers,
    sweeper: Sweeper,
    requests: Requests,
    blobs: BTreeMap<BlobId, BlobWaiters>,
    holder_links: BTreeMap<Peer, HolderLink>,
    /// Peers whose last dial failed.
    failed_dials: BTreeSet<Peer>,
    requesters: BTreeMap<Peer, mpsc::Sender<OutgoingResponse>>,
    last_link_id: u64,
    /// Receives the direct links that peers open.
    direct: Option<mpsc::Sender<IncomingLink>>,
    repairs: Repairs,
    want_ids: WantIds,
    counter: TrafficCounter,
    /// The number of manifest pages being read for requesters.
    manifest_reads: usize,
    /// Running [`Action::LookUp`]s.
    look_ups: BTreeSet<(Peer, BlobId)>,
    tasks: JoinSet<()>,
    /// The buffer for the exchange's actions. Empty between steps.
    out: Vec<Action>,
}

impl Shell {
    pub(super) fn new(
        endpoint: Endpoint,
        options: Options,
        store: Store,
        serve_from: Store,
        reports: mpsc::Sender<Report>,
        handles: NodeHandles,
    ) -> Self {
        let NodeHandles { inputs, want_ids, counter } = handles;
        Self {
            exchange: Exchange::new(options.config.clone()),
            endpoint,
            store: super::DynStore(store),
            serve_from: super::DynStore(serve_from),
            options,
            inputs,
            reports,
            start: Instant::now(),
            peers: Peers::default(),
            sweeper: Sweeper::default(),
            requests: Requests::default(),
            blobs: BTreeMap::new(),
            holder_links: BTreeMap::new(),
            failed_dials: BTreeSet::new(),
            requesters: BTreeMap::new(),
            last_link_id: 0,
            direct: None,
            repairs: Repairs::default(),
            want_ids,
            counter,
            manifest_reads: 0,
            look_ups: BTreeSet::new(),
            tasks: JoinSet::new(),
            out: Vec::new(),
        }
    }

    /// Runs until `stop`.
    pub(super) async fn run(mut self, mut queue: mpsc::Receiver<Input>, stop: CancellationToken) {
        // A node without addresses accepts no connections.
        if !self.options.addresses.is_empty() {
            self.tasks.spawn(serving::accept(self.endpoint.clone(), self.inputs.clone()));
        }
        loop {
            let due = self.exchange.next_deadline();
            let due = due.map(|due| self.start + due.since(time::Instant(0)));
            let sweep = self.sweeper.due;
            tokio::select! {
                input = queue.recv() => match input {
                    Some(input) => self.handle_input(input),
                    None => break,
                },
                () = sleep_until(due.unwrap_or(self.start)), if due.is_some() => {
                    self.handle_event(Event::Tick);
                }
                () = sleep_until(sweep.unwrap_or(self.start)), if sweep.is_some() => {
                    self.close_idle_connections();
                }
                () = stop.cancelled() => break,
            }
            while let Some(ended) = self.tasks.try_join_next() {
                if let Err(error) = ended
                    && !error.is_cancelled()
                {
                    tracing::error!(%error, "a data transfer panicked (this is a bug in allhands)");
                }
            }
        }
        self.endpoint.close("the node's transfer service has stopped").await;
    }

    fn now(&self) -> time::Instant {
        time::Instant(0) + self.start.elapsed()
    }

    /// Passes an event to the exchange, and carries out the resulting actions.
    fn handle_event(&mut self, event: Event) {
        let now = self.now();
        self.exchange.handle(now, event, &mut self.out);
        // Failures are fed back only after all actions of this step have been carried out.
        let mut failed = Vec::new();
        for action in core::mem::take(&mut self.out) {
            self.perform(action, &mut failed);
        }
        for event in failed {
            self.handle_event(event);
        }
    }

    fn on_holder_link_ended(&mut self, peer: Peer, link: u64, why: &HolderLinkError) {
        if self.holder_links.get(&peer).is_some_and(|asking| asking.link == link) {
            let node = self.peers.node(peer).map(ToString::to_string).unwrap_or_default();
            tracing::debug!(node, why = chain(why), "cannot request chunks from a peer");
            self.holder_links.remove(&peer);
            if matches!(why, HolderLinkError::Connect(_)) {
                self.failed_dials.insert(peer);
            }
            self.requests.remove_peer(peer);
            self.handle_event(Event::HolderGone { peer });
        }
    }
}
