//! Arranges direct links between clients and workers. The leader forwards addresses, and also
//! arguments if no link can be made. It keeps no record of either.

use allhands_common::id::{BatchId, JobId, SessionId, WorkerId};
use allhands_common::wire::client::ToClient;
use allhands_common::wire::data::Holder;
use allhands_common::wire::direct::{Arguments, WantArguments};
use allhands_common::wire::recovery::RecoveryToClient;
use allhands_common::wire::resident::ToReader;
use allhands_common::wire::worker::ToWorker;

use super::Shell;
use super::links::LinkId;

impl Shell {
    /// Tells a client that it may use direct links and resident values, as far as the state has
    /// these features.
    pub(super) fn enable_client_features(&self, link: LinkId) {
        if self.state.features().direct_links {
            self.links.send_to_client(link, ToClient::AllowDirect);
        }
        if self.state.features().resident_values {
            self.links.send_to_client(link, ToClient::Reader(ToReader::Allow));
        }
        if self.state.features().lineage {
            self.links.send_to_client(link, ToClient::Recovery(RecoveryToClient::Allow));
        }
    }

    /// Like [`Self::enable_client_features`], for a registered worker.
    pub(super) fn enable_worker_features(&self, worker: WorkerId) {
        if self.state.features().direct_links {
            self.links.send_to_worker(worker, ToWorker::AllowDirect);
        }
        if self.state.features().resident_values {
            self.links.send_to_worker(worker, ToWorker::Reader(ToReader::Allow));
        }
    }

    /// Tells all clients and workers which features they may use, after the protocol was raised.
    pub(super) fn enable_peer_features(&self) {
        for link in self.links.sessions.values() {
            self.enable_client_features(*link);
        }
        for worker in self.links.registered_workers.keys() {
            self.enable_worker_features(*worker);
        }
    }

    /// The address of a registered worker that accepts direct links.
    pub(super) fn dialable_address(&self, worker: WorkerId) -> Option<&Holder> {
        self.links.worker_link(worker)?.address.as_ref()
    }

    /// Tells the client of `job` to dial `worker`. If that is impossible, tells the worker not to
    /// expect a link.
    pub(super) fn arrange_direct_link(&self, worker: WorkerId, job: JobId) {
        let client = self
            .state
            .jobs
            .get(&job)
            .and_then(|job| self.links.clients.get(self.links.sessions.get(&job.session)?));
        match (client, self.dialable_address(worker)) {
            (Some(client), Some(worker)) => {
                _ = client.outgoing.send(ToClient::Dial(Some(worker.clone())));
            }
            _ => self.links.send_to_worker(worker, ToWorker::NoLink { job }),
        }
    }

    /// Suggests a worker for a client's first direct link. The choice varies with the time, because
    /// the previously suggested worker may be unreachable.
    pub(super) fn suggest_worker(&self, session: SessionId) {
        let all = || {
            self.links.registered_workers.keys().filter_map(|worker| self.dialable_address(*worker))
        };
        let chosen =
            (self.now().0 as usize).checked_rem(all().count()).and_then(|at| all().nth(at));
        self.links.send_to_session(session, ToClient::Dial(chosen.cloned()));
    }

    /// Tells a client and a worker to connect through the relay, because the client cannot reach
    /// the worker.
    pub(super) fn arrange_relay(&mut self, session: SessionId, worker: String) {
        let has_name =
            |id: &&WorkerId| self.dialable_address(**id).is_some_and(|it| it.node.name == worker);
        let Some(&id) = self.links.registered_workers.keys().find(has_name) else { return };
        let Some(relay) = self.relay_address() else { return };
        self.links.send_to_worker(id, ToWorker::BlobWanted { requester: relay.clone() });
        self.links.send_to_session(session, ToClient::DialRelay { relay, worker });
    }

    /// Passes a worker's request for arguments to the client of their batch.
    pub(super) fn forward_arguments_request(&self, worker: WorkerId, wanted: WantArguments) {
        if let Some(session) = self.session_of(wanted.batch) {
            self.links.send_to_session(session, ToClient::WantArguments(worker, wanted));
        }
    }

    /// Forwards requested arguments to the worker, if they come from the client of their batch.
    pub(super) fn forward_arguments(
        &self,
        from: SessionId,
        worker: WorkerId,
        arguments: Arguments,
    ) {
        if self.session_of(arguments.request.batch) == Some(from) {
            self.links.send_to_worker(worker, ToWorker::Arguments(arguments));
        }
    }

    fn session_of(&self, batch: BatchId) -> Option<SessionId> {
        Some(self.state.job_of(self.state.batches.get(&batch)?)?.session)
    }
}
