//! Opens direct links (message streams) to workers, using the connections and threads of the
//! [`data_plane`](super::data_plane). The protocol's [`Client`](allhands_protocol::Client) decides
//! what is sent over the links.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use allhands_common::chain::chain;
use allhands_common::hash_map::HashMap;
use allhands_common::id::JobId;
use allhands_common::net::access::Purpose;
use allhands_common::net::connection::Connection;
use allhands_common::net::dial::{self, Event, LinkDown};
use allhands_common::net::handshake::open_link;
use allhands_common::net::spawn::JoinSet;
use allhands_common::wire::direct::{ClientToWorker, WorkerToClient};
use allhands_protocol::WorkerLinkId;
use bytes::Bytes;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::AbortHandle;

use super::Session;
use super::link::BUILD_VERSION;

/// A link that is to be opened.
#[derive(Debug)]
pub(super) struct LinkRequest {
    pub(super) job: JobId,
    /// The name in the worker's certificate.
    pub(super) worker: String,
    pub(super) is_relayed: bool,
}

/// An event on a direct link, for the session's loop.
#[derive(Debug)]
pub(super) enum DirectEvent {
    Up {
        worker: String,
        sender: UnboundedSender<ClientToWorker>,
        round_trip: Duration,
        is_relayed: bool,
    },
    Received(WorkerToClient),
    /// The link has ended, or could not be opened.
    Down,
    /// The worker cannot be dialled.
    Unreachable(String),
}

/// The direct links of a session.
#[derive(Debug)]
pub(super) struct WorkerLinks {
    session: Arc<Session>,
    /// Links that wait for a connection, by the name of the worker or relay that is being dialled.
    pending_links: HashMap<String, Vec<LinkRequest>>,
    /// The latest link to each worker, by worker name: the link's job, and the async task that
    /// serves the link.
    opened_links: HashMap<String, (JobId, AbortHandle)>,
    tasks: JoinSet<()>,
    last_link_id: u64,
}

impl WorkerLinks {
    pub(super) fn new(session: Arc<Session>) -> Self {
        let pending_links = HashMap::default();
        let opened_links = HashMap::default();
        Self { session, pending_links, opened_links, tasks: JoinSet::new(), last_link_id: 0 }
    }

    /// Notes a link that is to be opened once `node` is dialled.
    pub(super) fn enqueue(&mut self, node: &str, order: LinkRequest) {
        self.pending_links.entry(node.to_owned()).or_default().push(order);
    }

    /// Opens the links that were waiting for a connection to `node`, unless they are already open.
    /// `connection` is `None` if the node is unreachable.
    pub(super) fn on_dial_finished(&mut self, node: &str, connection: Option<&Connection>) {
        while self.tasks.try_join_next().is_some() {}
        for order in self.pending_links.remove(node).unwrap_or_default() {
            let last = self.opened_links.get(&order.worker);
            if last.is_some_and(|(job, task)| *job == order.job && !task.is_finished()) {
                continue;
            }
            self.last_link_id += 1;
            let link = WorkerLinkId(self.last_link_id);
            match connection {
                Some(connection) => self.spawn_link(link, connection.clone(), order),
                None if order.is_relayed => {
                    self.session.queue_direct_event(link, DirectEvent::Down);
                }
                None => {
                    self.session.queue_direct_event(link, DirectEvent::Unreachable(order.worker));
                }
            }
        }
    }

    fn spawn_link(&mut self, link: WorkerLinkId, connection: Connection, order: LinkRequest) {
        let session = Arc::clone(&self.session);
        let job = order.job;
        let worker = order.worker.clone();
        let task = self.tasks.spawn(async move {
            if let Err(down) = serve_link(&connection, order, link, &session).await {
                tracing::debug!(cause = chain(&down), "a direct connection to a worker ended");
            }
            session.queue_direct_event(link, DirectEvent::Down);
        });
        self.opened_links.insert(worker, (job, task));
    }
}

async fn serve_link(
    connection: &Connection,
    LinkRequest { job, worker, is_relayed }: LinkRequest,
    id: WorkerLinkId,
    session: &Session,
) -> Result<(), LinkDown> {
    let (mut link, _) = open_link(connection, Purpose::Direct, BUILD_VERSION).await?;
    if is_relayed {
        link.send(ClientToWorker::RelayTo { worker: worker.clone() }, Bytes::new()).await?;
    }
    link.send(ClientToWorker::Job(job), Bytes::new()).await?;
    let tell = |event| {
        let round_trip = connection.round_trip();
        let event = match event {
            Event::Up { out: sender, .. } => {
                DirectEvent::Up { worker: worker.clone(), sender, round_trip, is_relayed }
            }
            Event::Received(message) => DirectEvent::Received(message),
            Event::Down(_) => DirectEvent::Down,
        };
        session.queue_direct_event(id, event);
        ready(true)
    };
    dial::serve(link, None, tell).await.map_or(Ok(()), Err)
}
