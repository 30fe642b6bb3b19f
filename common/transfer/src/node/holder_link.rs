//! The link on which this node sends requests to one holder. A task of its own dials, writes and
//! reads it.

use std::time::Duration;

use allhands_common::bulk;
use allhands_common::net::access::Purpose;
use allhands_common::net::connection::Connection;
use allhands_common::net::endpoint::{ConnectError, Endpoint, ExpectedPeer};
use allhands_common::net::handshake::{OpenError, open_link};
use allhands_common::net::link::{Link, LinkError, LinkReceiver, LinkSender};
use allhands_common::wire::data::{DataRequest, DataResponse, Node};
use bytes::Bytes;
use std::net::SocketAddr;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::RELEASE_NAME;
use super::shell::Input;
use super::traffic::TrafficCounter;
use crate::exchange::{Event, Peer};

/// How long connecting to one address may take. A live node takes a few milliseconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How often the exchange is told that an incomplete response is still arriving, so that a slow
/// peer does not time out.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The capacity of a link's request queue. It must exceed the limit on chunk requests, because
/// `Follow` and `Cancel` messages use the queue too. The link is closed if the queue fills up.
pub(super) const QUEUED_REQUESTS_MAX: usize = 1024;

/// A holder, and how to reach it.
#[derive(Debug)]
pub(super) struct Route {
    pub(super) endpoint: Endpoint,
    pub(super) node: Node,
    pub(super) addresses: Vec<SocketAddr>,
    /// An existing connection, if any.
    pub(super) connection: Option<Connection>,
    pub(super) traffic_counter: TrafficCounter,
}

/// A response from a holder.
#[derive(Debug)]
pub(super) enum HolderResponse {
    /// A chunk, in the pieces in which it came.
    Chunk {
        request: u64,
        pieces: Vec<Bytes>,
    },
    Other(DataResponse),
}

/// Why a link to a holder could not be opened, or has ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum HolderLinkError {
    #[error("the other side ended the link")]
    Ended,
    #[error("the link was idle")]
    Idle,
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Lost(#[from] LinkError),
}

/// Sends the queued `requests` until the link ends, then reports why it ended.
pub(super) async fn run(
    peer: Peer,
    link: u64,
    route: Route,
    own_addresses: Vec<SocketAddr>,
    requests: mpsc::Receiver<DataRequest>,
    inputs: mpsc::Sender<Input>,
) {
    let cause = match connect_and_run(peer, link, route, own_addresses, requests, &inputs).await {
        Ok(()) => HolderLinkError::Ended,
        Err(why) => why,
    };
    // Sending fails only if the node's event loop has ended.
    let _ = inputs.send(Input::HolderLinkEnded { peer, link, cause }).await;
}

async fn connect_and_run(
    peer: Peer,
    number: u64,
    route: Route,
    own_addresses: Vec<SocketAddr>,
    requests: mpsc::Receiver<DataRequest>,
    inputs: &mpsc::Sender<Input>,
) -> Result<(), HolderLinkError> {
    let connection = match route.connection {
        Some(connection) => connection,
        None => {
            let connection = dial(&route.endpoint, &route.node, &route.addresses).await?;
            // Sending fails only if the node's event loop has ended.
            let _ = inputs.send(Input::Connected(connection.clone())).await;
            connection
        }
    };
    let (link, _): (Link<DataRequest, DataResponse>, _) =
        open_link(&connection, Purpose::Chunks, RELEASE_NAME).await?;
    let (mut sender, receiver) = link.split();
    sender.feed_message(DataRequest::Hello { addresses: own_addresses }).await?;
    tokio::select! {
        written = write_requests(sender, requests) => written,
        read = read_responses(peer, number, receiver, &route.traffic_counter, inputs) => read,
    }
}

/// Dials a node, at the first of its addresses that answers.
pub(super) async fn dial(
    endpoint: &Endpoint,
    node: &Node,
    addresses: &[SocketAddr],
) -> Result<Connection, ConnectError> {
    let expected = ExpectedPeer { role: node.role, name: Some(&node.name) };
    let mut last = ConnectError::NoAddress;
    for address in addresses {
        match endpoint.connect(*address, expected, CONNECT_TIMEOUT).await {
            Ok(connection) => return Ok(connection),
            Err(error) => last = error,
        }
    }
    Err(last)
}

async fn write_requests(
    mut sender: LinkSender<DataRequest>,
    mut requests: mpsc::Receiver<DataRequest>,
) -> Result<(), HolderLinkError> {
    while let Some(ask) = requests.recv().await {
        sender.feed_message(ask).await?;
        if requests.is_empty() {
            sender.flush().await?;
        }
    }
    Ok(())
}

async fn read_responses(
    peer: Peer,
    link: u64,
    mut receiver: LinkReceiver<DataResponse>,
    counter: &TrafficCounter,
    inputs: &mpsc::Sender<Input>,
) -> Result<(), HolderLinkError> {
    let mut received = receiver.received_bytes();
    loop {
        let Ok(heard) = timeout(PROGRESS_INTERVAL, receiver.recv_scattered()).await else {
            let before = std::mem::replace(&mut received, receiver.received_bytes());
            let coming = Input::ExchangeEvent(Event::PartialResponse { peer });
            if received > before && inputs.send(coming).await.is_err() {
                break;
            }
            continue;
        };
        let Some((response, pieces)) = heard? else { break };
        counter.record_received(pieces.iter().map(Bytes::len).sum());
        let response = match response {
            // Over an in-process link, the chunk arrives inside the message instead of in separate
            // pieces.
            DataResponse::Chunk { request, bytes } if pieces.is_empty() => {
                HolderResponse::Chunk { request, pieces: vec![bytes.bytes] }
            }
            DataResponse::Chunk { request, .. } => HolderResponse::Chunk { request, pieces },
            mut other => {
                if !pieces.is_empty() {
                    // The length was checked on receipt.
                    let attached = bulk::attach(&mut other, pieces.concat().into());
                    debug_assert!(attached.is_ok(), "its length fits");
                }
                HolderResponse::Other(other)
            }
        };
        if inputs.send(Input::ResponseReceived { peer, link, response }).await.is_err() {
            break;
        }
    }
    Ok(())
}
