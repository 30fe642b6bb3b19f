//! The links of connected clients and workers, and what the loop knows about each peer.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use allhands_common::id::{JobId, SessionId, Term, WorkerId};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::data::Holder;
use allhands_common::wire::driver::Scope;
use allhands_common::wire::worker::{FromWorker, InventoryEntry, ToWorker};
use tokio::sync::mpsc::UnboundedSender;

/// Identifies a link in this process. Ids ascend in the order of connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LinkId(pub(crate) u64);

/// A client's link.
#[derive(Debug)]
pub(crate) struct ConnectedClient {
    /// The name in the client's certificate.
    pub(crate) owner: String,
    /// Set if that certificate is a driver's.
    pub(crate) scope: Option<Scope>,
    /// The outgoing queue. It needs no bound: outcomes are limited by each batch's flow control,
    /// and responses by the number of requests that the client may have in flight.
    pub(crate) outgoing: UnboundedSender<ToClient>,
    /// The client's last `Attach` message, which is processed once this node is ready to lead.
    pub(crate) attach_message: Option<FromClient>,
    /// The client's session, once it has sent `Attach`.
    pub(crate) session: Option<SessionId>,
    /// The term in which the leader attached the client. The client's messages are accepted only in
    /// that term.
    pub(crate) attached_term: Option<Term>,
    /// Whether the client's most recent cached calls were all cache hits.
    pub(crate) last_calls_all_hit: Arc<AtomicBool>,
}

/// A worker's link.
#[derive(Debug)]
pub(crate) struct ConnectedWorker {
    /// The name in the worker's certificate.
    pub(crate) node_name: String,
    /// The newest protocol that both ends speak.
    pub(crate) version: u16,
    /// The outgoing queue. Orders are limited by the number of ranges that the worker has room for.
    pub(crate) outgoing: UnboundedSender<ToWorker>,
    /// The name and addresses at which other workers can dial this worker, once it has registered
    /// them.
    pub(crate) address: Option<Holder>,
    /// The parts received so far of an incomplete inventory.
    pub(crate) partial_inventory: Vec<InventoryEntry>,
    /// The [`FromWorker::Serves`] that belongs to the next registration.
    pub(crate) serves: Option<FromWorker>,
    /// The worker's last `Register` message, until this node processes it as the leader.
    pub(crate) pending_registration: Option<FromWorker>,
    /// The worker's id, once it has sent `Register`.
    pub(crate) worker: Option<WorkerId>,
    /// The term in which the leader registered the worker. The worker's messages are accepted only
    /// in that term.
    pub(crate) registered_term: Option<Term>,
}

/// The links of all connected clients and workers.
#[derive(Debug, Default)]
pub(crate) struct LinkTable {
    pub(crate) clients: SortedMap<LinkId, ConnectedClient>,
    pub(crate) workers: SortedMap<LinkId, ConnectedWorker>,
    /// The link of each session that is attached in this term.
    pub(crate) sessions: SortedMap<SessionId, LinkId>,
    /// The link of each worker that is registered in this term.
    pub(crate) registered_workers: SortedMap<WorkerId, LinkId>,
    /// Whether the end of the cluster was announced.
    pub(crate) is_shutdown_announced: bool,
}

impl LinkTable {
    /// Closes the links of all attached peers. They reconnect and attach again, here or elsewhere.
    pub(crate) fn disconnect_attached(&mut self) {
        self.sessions.clear();
        self.registered_workers.clear();
        self.clients.retain(|_, link| link.attached_term.is_none());
        self.workers.retain(|_, link| link.registered_term.is_none());
    }

    /// Sends a message to a session's client. If the client is not attached, the message is
    /// dropped, and the client repeats its request later.
    pub(crate) fn send_to_session(&self, session: SessionId, message: ToClient) {
        if let Some(link) = self.sessions.get(&session) {
            self.send_to_client(*link, message);
        }
    }

    /// Sends over a client's link, whether or not this node leads.
    pub(crate) fn send_to_client(&self, link: LinkId, message: ToClient) {
        if let Some(link) = self.clients.get(&link) {
            // A closed link is noticed by its reader.
            let _ = link.outgoing.send(message);
        }
    }

    /// Tells registered workers which jobs exist.
    pub(crate) fn send_jobs<'a>(
        &self,
        workers: impl IntoIterator<Item = WorkerId>,
        jobs: impl Iterator<Item = &'a JobId> + Clone,
    ) {
        let links = workers
            .into_iter()
            .filter_map(|id| self.workers.get(self.registered_workers.get(&id)?));
        for link in links {
            let _ = link.outgoing.send(ToWorker::Jobs(jobs.clone().copied().collect()));
        }
    }

    /// Asks registered workers for the stacks of a job's tasks.
    pub(crate) fn request_stacks(&self, job: JobId) {
        let links = self.registered_workers.values().filter_map(|link| self.workers.get(link));
        for link in links {
            let _ = link.outgoing.send(ToWorker::CaptureStacks(job));
        }
    }

    /// Tells workers that the cluster ends.
    pub(crate) fn announce_shutdown(&mut self) {
        self.is_shutdown_announced = true;
        for link in self.workers.values() {
            let _ = link.outgoing.send(ToWorker::Dismiss);
        }
    }

    /// The link of a registered worker.
    pub(crate) fn worker_link(&self, worker: WorkerId) -> Option<&ConnectedWorker> {
        self.workers.get(self.registered_workers.get(&worker)?)
    }

    /// Sends a message to a worker. If the worker is not registered, the message is dropped, and
    /// the worker's next inventory shows what it missed.
    pub(crate) fn send_to_worker(&self, worker: WorkerId, message: ToWorker) {
        if let Some(link) = self.worker_link(worker) {
            let _ = link.outgoing.send(message);
        }
    }
}
