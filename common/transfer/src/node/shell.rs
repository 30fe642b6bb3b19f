//! The node's event loop: it feeds events to the exchange, and carries out its actions.

mod actions;
mod expected_clients;
mod idle;
mod input;

use std::ops::Range;
use std::sync::Arc;

use allhands_common::blob::{BlobId, chunks_covering};
use allhands_common::chain::chain;
use allhands_common::hash_map::{HashMap, HashSet};
use allhands_common::net::connection::Connection;
use allhands_common::net::endpoint::Endpoint;
use allhands_common::net::handshake::IncomingLink;
use allhands_common::net::spawn::JoinSet;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time;
use allhands_common::wire::data::{ChunkRange, ChunkSet, DataRequest, Holder, Node};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use self::expected_clients::ExpectedClients;
use self::idle::IdleSweeper;
use super::error::FetchError;
use super::holder_link::{HolderLinkError, HolderResponse};
use super::peers::Peers;
use super::pending::Requests;
use super::repair::Repairs;
use super::serving::{self, OutgoingResponse};
use super::store_io::{OpenedBlob, Store, WriteResult};
use super::traffic::TrafficCounter;
use super::{CompletedFetch, Fetch, Options, Report, WantIdGenerator};
use crate::exchange::{Action, Event, Exchange, FetchRequestId, Peer, RequestTicket, WantId};
use crate::store::{BlobGuard, ChunkLookup, StoreError};

type FetchResult = Result<CompletedFetch, FetchError>;

/// A local caller's new request for chunks (a *want*), with the channel for its result.
#[derive(Debug)]
pub(super) struct NewWant {
    pub(super) want: WantId,
    pub(super) fetch: Fetch,
    pub(super) local_blob: Option<OpenedBlob>,
    /// Whether the want replaces a damaged chunk.
    pub(super) is_repair: bool,
    /// See [`Transfer::fetch_pipelined`](super::Transfer::fetch_pipelined).
    pub(super) is_pipelined: bool,
    pub(super) result_sender: oneshot::Sender<FetchResult>,
}

/// A message to the loop.
#[derive(Debug)]
pub(super) enum Input {
    Want(Box<NewWant>),
    CancelWant(WantId),
    AddHolders {
        blob: BlobId,
        holders: Vec<(Holder, bool)>,
    },
    Connected(Connection),
    Disconnected(Peer),
    GetConnection {
        node: Node,
        response: oneshot::Sender<Option<Connection>>,
    },
    AcceptDirectLinks(mpsc::Sender<IncomingLink>),
    IncomingDirectLink(Box<IncomingLink>),

    ResponseReceived {
        peer: Peer,
        link: u64,
        response: HolderResponse,
    },
    HolderLinkEnded {
        peer: Peer,
        link: u64,
        cause: HolderLinkError,
    },
    ChunkStored {
        request: FetchRequestId,
        blob: BlobId,
        chunk: u32,
        result: WriteResult<()>,
    },
    ManifestStored {
        request: FetchRequestId,
        blob: BlobId,
        result: WriteResult<CompletedFetch>,
    },
    SpaceReserved {
        want: WantId,
        blob: BlobId,
        reserved: Result<OpenedBlob, StoreError>,
    },

    RequestReceived {
        peer: Peer,
        message: DataRequest,
        responses: mpsc::Sender<OutgoingResponse>,
    },
    RequesterLinkEnded {
        peer: Peer,
        responses: mpsc::Sender<OutgoingResponse>,
    },
    ChunkRead {
        ticket: RequestTicket,
        link: ReplyLink,
        blob: BlobId,
        chunk: u32,
        found: ChunkLookup,
    },
    ManifestRead {
        ticket: RequestTicket,
        link: ReplyLink,
        first_chunk: u32,
        page: Option<(u64, Bytes)>,
    },
    RepairEnded {
        blob: BlobId,
        chunk: u32,
    },
    StoredChunksListed {
        blob: BlobId,
        peer: Peer,
        chunks: ChunkSet,
    },
    ExchangeEvent(Event),
}

/// The link on which a request arrived. The response may only go to this link, because a requester
/// that reconnects during the disk read may reuse the request's id.
type ReplyLink = mpsc::WeakSender<OutgoingResponse>;

/// An open link to a holder.
#[derive(Debug)]
struct HolderLink {
    link_id: u64,
    requests: mpsc::Sender<DataRequest>,
    task: AbortHandle,
}

/// The local waiters for one blob, and their shared state.
#[derive(Debug, Default)]
struct BlobWaiters {
    /// The manifest, kept in the store while there are waiters.
    stored_manifest: Option<CompletedFetch>,
    waiters: SortedMap<WantId, Waiter>,
    /// Peers that report a length which no waiter expects, and that length.
    mismatched_lengths: SortedMap<Peer, u64>,
    /// The error, if the store has failed to keep the blob.
    store_error: Option<Arc<StoreError>>,
    /// Clients that were named as holders, and may still connect.
    expected_clients: ExpectedClients,
}

/// One local waiter for a blob.
#[derive(Debug)]
struct Waiter {
    /// The blob's length according to the waiter's handle.
    blob_bytes: u64,
    byte_range: Option<Range<u64>>,
    /// Keeps the wanted bytes in the store, once room is reserved.
    guard: Option<BlobGuard>,
    result_sender: oneshot::Sender<FetchResult>,
}

impl BlobWaiters {
    /// All chunks that the blob can have, by the greatest length that a waiter expects.
    fn all_chunks(&self) -> ChunkRange {
        let bytes = self.waiters.values().map(|waiter| waiter.blob_bytes).max();
        let chunks = chunks_covering(0..bytes.unwrap_or(0));
        ChunkRange::new(chunks.start, chunks.end)
    }

    /// Whether any waiter needs this chunk.
    fn needs(&self, chunk: u32) -> bool {
        self.waiters.values().any(|waiter| {
            let bytes = waiter.byte_range.clone().unwrap_or(0..waiter.blob_bytes);
            chunks_covering(bytes).contains(&chunk)
        })
    }
}

/// The state that the loop shares with every [`Transfer`](super::Transfer).
#[derive(Debug)]
pub(super) struct NodeHandles {
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) want_ids: WantIdGenerator,
    pub(super) traffic_counter: TrafficCounter,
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
    started_at: Instant,
    exchange: Exchange,
    peers: Peers,
    idle_sweeper: IdleSweeper,
    requests: Requests,
    waiters_by_blob: SortedMap<BlobId, BlobWaiters>,
    holder_links: HashMap<Peer, HolderLink>,
    /// Peers whose last dial failed.
    failed_dials: HashSet<Peer>,
    requesters: HashMap<Peer, mpsc::Sender<OutgoingResponse>>,
    last_link_id: u64,
    /// The channel to which incoming direct links are passed. While it is `None`, such links are
    /// refused.
    direct_link_sender: Option<mpsc::Sender<IncomingLink>>,
    repairs: Repairs,
    want_ids: WantIdGenerator,
    traffic_counter: TrafficCounter,
    /// The number of manifest pages being read for requesters.
    manifest_reads: usize,
    /// The store queries that are in progress for [`Action::LookUp`].
    pending_lookups: SortedSet<(Peer, BlobId)>,
    tasks: JoinSet<()>,
    /// The buffer for the exchange's actions. Empty between steps.
    actions: Vec<Action>,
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
        let NodeHandles { inputs, want_ids, traffic_counter } = handles;
        Self {
            exchange: Exchange::new(options.config.clone()),
            endpoint,
            store: super::DynStore(store),
            serve_from: super::DynStore(serve_from),
            options,
            inputs,
            reports,
            started_at: Instant::now(),
            peers: Peers::default(),
            idle_sweeper: IdleSweeper::default(),
            requests: Requests::default(),
            waiters_by_blob: SortedMap::new(),
            holder_links: HashMap::default(),
            failed_dials: HashSet::default(),
            requesters: HashMap::default(),
            last_link_id: 0,
            direct_link_sender: None,
            repairs: Repairs::default(),
            want_ids,
            traffic_counter,
            manifest_reads: 0,
            pending_lookups: SortedSet::new(),
            tasks: JoinSet::new(),
            actions: Vec::new(),
        }
    }

    /// Runs the event loop until `stop` is cancelled.
    pub(super) async fn run(mut self, mut queue: mpsc::Receiver<Input>, stop: CancellationToken) {
        // A node without addresses accepts no connections.
        if !self.options.addresses.is_empty() {
            self.tasks
                .spawn(serving::accept_connections(self.endpoint.clone(), self.inputs.clone()));
        }
        loop {
            let due = self.exchange.next_deadline();
            let due = due.map(|due| self.started_at + due.since(time::Instant(0)));
            let sweep = self.idle_sweeper.next_sweep_at;
            tokio::select! {
                input = queue.recv() => match input {
                    Some(input) => self.handle_input(input),
                    None => break,
                },
                () = sleep_until(due.unwrap_or(self.started_at)), if due.is_some() => {
                    self.handle_event(Event::Tick);
                }
                () = sleep_until(sweep.unwrap_or(self.started_at)), if sweep.is_some() => {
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
        time::Instant(0) + self.started_at.elapsed()
    }

    /// Passes an event to the exchange, and carries out the resulting actions.
    fn handle_event(&mut self, event: Event) {
        let now = self.now();
        self.exchange.handle(now, event, &mut self.actions);
        // Failures are fed back only after all actions of this step have been carried out.
        let mut failed = Vec::new();
        for action in core::mem::take(&mut self.actions) {
            self.perform(action, &mut failed);
        }
        for event in failed {
            self.handle_event(event);
        }
    }

    fn on_holder_link_ended(&mut self, peer: Peer, link: u64, why: &HolderLinkError) {
        if self.holder_links.get(&peer).is_some_and(|asking| asking.link_id == link) {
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
