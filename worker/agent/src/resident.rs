//! A worker's part in [resident values](allhands_common::resident).
//!
//! | job | where |
//! |---|---|
//! | keeping values, within a share of the memory | [`value_store`] |
//! | getting a new value a second replica before its outcome is reported | [`copies`] |
//! | fetching the values that tasks here need | [`inputs`] |
//!
//! This file routes the messages. Executors know nothing of all this: they return and receive plain
//! outcomes.

mod copies;
mod inputs;
mod value_store;

use alloc::vec::Vec;

use allhands_common::id::WorkerId;
use allhands_common::limit::WORKER_RESULT_BATCHES_MAX;
use allhands_common::resident::ValueId;
use allhands_common::resident::fetch::{FetchAction, Fetcher};
use allhands_common::time::Instant;
use allhands_common::wire::direct::WorkerToClient;
use allhands_common::wire::resident::{FromReader, FromReplica, ToReader, ToReplica, Value};
use allhands_common::wire::worker::FromWorker;

use self::copies::CopyQueues;
use self::inputs::PendingInputs;
use self::value_store::ValueStore;
use crate::{Agent, AgentAction, JobClient};

/// Identifies a link that another worker has opened to this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerLink(pub u64);

/// An event on the link that this worker has opened to a replica.
#[derive(Debug, Clone, PartialEq)]
pub enum ReplicaEvent {
    Up,
    Received(FromReplica),
    /// The link has ended, or could not be opened.
    Down,
}

#[derive(Debug)]
pub(crate) struct ResidentValues {
    /// Whether the leader of this registration has allowed resident values.
    is_allowed: bool,
    /// Whether a leader has said that nobody needs the values of this draining worker.
    pub(crate) may_leave: bool,
    pub(crate) store: ValueStore,
    pub(crate) copies: CopyQueues,
    pub(crate) inputs: PendingInputs,
    pub(crate) fetcher: Fetcher,
}

impl ResidentValues {
    pub(crate) fn new(memory_bytes: u64) -> Self {
        let (copies, inputs, fetcher) = Default::default();
        let store = ValueStore::new(memory_bytes);
        Self { is_allowed: false, may_leave: false, store, copies, inputs, fetcher }
    }

    /// Forgets what the last leader has said.
    pub(crate) fn begin_registration(&mut self) {
        self.is_allowed = false;
        self.copies.forget_partners();
    }

    /// Whether the cluster still needs values that this worker stores. If so, the worker must not
    /// exit after draining.
    pub(crate) fn are_needed(&self) -> bool {
        !self.may_leave && self.store.has_replicas()
    }
}

impl Agent {
    /// The bytes of resident values that this worker has in memory.
    pub const fn resident_bytes(&self) -> usize {
        self.residents.store.used_bytes()
    }

    /// Whether the worker is registered with a leader that understands the messages about resident
    /// values.
    pub(crate) const fn leader_supports_residents(&self) -> bool {
        self.registration.is_accepted() && self.residents.is_allowed
    }

    pub(crate) fn handle_reader_message(
        &mut self,
        now: Instant,
        message: ToReader,
        out: &mut Vec<AgentAction>,
    ) {
        match message {
            ToReader::Allow => {
                self.residents.is_allowed = true;
                self.residents.fetcher.on_leader_changed();
                self.residents.store.mark_all_unreported();
            }
            ToReader::Address(worker, _) if self.residents.fetcher.is_link_up(worker) => {}
            ToReader::Address(worker, Some(address)) => {
                out.push(AgentAction::DialReplica { worker, address });
            }
            ToReader::Address(worker, None) => self.residents.fetcher.on_link_down(now, worker),
            ToReader::Value(value) => self.receive_input(None, &value, out),
        }
    }

    pub(crate) fn handle_replica_event(
        &mut self,
        now: Instant,
        worker: WorkerId,
        event: ReplicaEvent,
        out: &mut Vec<AgentAction>,
    ) {
        let ResidentValues { fetcher, copies, .. } = &mut self.residents;
        match event {
            ReplicaEvent::Up => fetcher.on_link_up(worker),
            ReplicaEvent::Down => {
                fetcher.on_link_down(now, worker);
                copies.give_up_on(worker);
            }
            ReplicaEvent::Received(response) => {
                fetcher.record_response(now, worker);
                match response {
                    FromReplica::Value(value) => self.receive_input(Some(worker), &value, out),
                    FromReplica::Kept { id, replica } => {
                        copies.handle_response(now, worker, id, replica)
                    }
                }
            }
        }
    }

    /// Handles another worker's request to send or store values.
    pub(crate) fn serve_peer(
        &mut self,
        link: PeerLink,
        request: ToReplica,
        out: &mut Vec<AgentAction>,
    ) {
        let respond = |message| AgentAction::RespondToPeer { link, message };
        match request {
            ToReplica::Want(ids) => {
                out.extend(self.requested_values(ids, None).map(FromReplica::Value).map(respond));
            }
            ToReplica::Keep { owner, value } => {
                // Refuse a value from a newer term: this worker's leader may not know the value's
                // batch, and would order the value to be dropped.
                let may_keep =
                    !self.draining.is_active() && value.id.attempt.term <= self.registration.term();
                let store = &mut self.residents.store;
                let bytes = value.bytes().filter(|bytes| may_keep && store.has_room(bytes.len()));
                let replica = bytes.map(|bytes| {
                    store.add_replica(value.id, &owner, bytes);
                    self.config.boot
                });
                out.push(respond(FromReplica::Kept { id: value.id, replica }));
            }
        }
    }

    /// Handles a program's request for values. The program gets only the values that its user owns.
    pub(crate) fn serve_client(
        &self,
        client: &JobClient,
        request: ToReplica,
        out: &mut Vec<AgentAction>,
    ) {
        let ToReplica::Want(ids) = request else { return };
        out.extend(self.requested_values(ids, Some(&client.owner)).map(|value| {
            AgentAction::SendToClient {
                client: client.clone(),
                message: WorkerToClient::Resident(FromReplica::Value(value)),
            }
        }));
    }

    pub(crate) fn serve_leader(&self, ids: Vec<ValueId>, out: &mut Vec<AgentAction>) {
        out.extend(
            self.requested_values(ids, None).map(FromWorker::Value).map(AgentAction::SendToLeader),
        );
    }

    fn requested_values(
        &self,
        ids: Vec<ValueId>,
        owner: Option<&str>,
    ) -> impl Iterator<Item = Value> {
        ids.into_iter().map(move |id| Value::new(id, self.residents.store.get_replica(&id, owner)))
    }

    /// Sends the requests and the copies that are due.
    pub(crate) fn flush_residents(&mut self, now: Instant, out: &mut Vec<AgentAction>) {
        let mut requests = Vec::new();
        self.residents.fetcher.poll(now, &mut requests);
        self.flush_copies(now, &mut requests, out);
        let to_leader = |message| {
            self.leader_supports_residents()
                .then_some(AgentAction::SendToLeader(FromWorker::Reader(message)))
        };
        out.extend(requests.into_iter().filter_map(|request| match request {
            FetchAction::DialWorker(worker) => to_leader(FromReader::WantAddress(worker)),
            FetchAction::RequestFromLeader(ids) => to_leader(FromReader::Want(ids)),
            FetchAction::RequestFromReplica(worker, ids) => {
                Some(AgentAction::SendToReplica { worker, message: ToReplica::Want(ids) })
            }
        }));
    }

    /// Tells the leader which new batches have values here, so that it can order those values
    /// dropped with their batch.
    pub(crate) fn report_held_batches(&mut self, out: &mut Vec<AgentAction>) {
        if self.leader_supports_residents() {
            let batches = self.residents.store.take_unreported_batches();
            let messages = batches
                .chunks(WORKER_RESULT_BATCHES_MAX)
                .map(|some| FromWorker::HoldsResults(some.to_vec()));
            out.extend(messages.map(AgentAction::SendToLeader));
        }
    }
}
