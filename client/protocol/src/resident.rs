//! Fetches [resident values](allhands_common::resident) from their replicas, and tells the leader
//! which large values the program has dropped.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::id::{BatchId, TaskId, WorkerId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::resident::fetch::{FetchAction, Fetcher};
use allhands_common::wire::client::FromClient;
use allhands_common::wire::data::Holder;
use allhands_common::wire::direct::ClientToWorker;
use allhands_common::wire::resident::{FromReader, ToReader, ToReplica, Value};

use crate::{Action, Client, JobState, Peer, WorkerLink};

#[derive(Debug, Default)]
pub(crate) struct ResidentValues {
    /// Whether a leader has allowed resident values. All later leaders then allow them too.
    pub(crate) is_allowed: bool,
    pub(crate) fetcher: Fetcher,
    /// The address of each replica that the leader was asked about.
    addresses: BTreeMap<WorkerId, Holder>,
    /// The links that are up, by the worker's name in its certificate.
    links: BTreeMap<String, WorkerLink>,
    /// Dropped values that the leader was not told of.
    dropped: BTreeMap<BatchId, RangeSet>,
}

impl ResidentValues {
    fn link_of(&self, worker: WorkerId) -> Option<WorkerLink> {
        self.links.get(&self.addresses.get(&worker)?.node.name).copied()
    }

    fn workers_on_link(&self, link: WorkerLink) -> Vec<WorkerId> {
        self.addresses.keys().copied().filter(|it| self.link_of(*it) == Some(link)).collect()
    }

    pub(crate) fn link_up(&mut self, link: WorkerLink, name: String) {
        self.links.insert(name, link);
        for worker in self.workers_on_link(link) {
            self.fetcher.link_up(worker);
        }
    }
}

impl Client {
    pub(crate) fn replica_link_down(&mut self, link: WorkerLink) {
        let residents = &mut self.residents;
        for worker in residents.workers_on_link(link) {
            residents.fetcher.link_down(self.now, worker);
        }
        residents.links.retain(|_, other| *other != link);
    }

    pub(crate) fn on_reader_message(&mut self, message: ToReader, out: &mut Vec<Action>) {
        let residents = &mut self.residents;
        match message {
            ToReader::Allow => residents.is_allowed = true,
            // A direct link can only be opened for an open job.
            ToReader::Address(worker, Some(address)) if matches!(self.job, JobState::Open(_)) => {
                residents.addresses.insert(worker, address.clone());
                match residents.link_of(worker) {
                    Some(_) => residents.fetcher.link_up(worker),
                    None => self.dial(Some(address), out),
                }
            }
            ToReader::Address(worker, _) => residents.fetcher.link_down(self.now, worker),
            ToReader::Value(value) => self.take_value(None, &value, out),
        }
    }

    pub(crate) fn on_replica_value(
        &mut self,
        link: WorkerLink,
        value: &Value,
        out: &mut Vec<Action>,
    ) {
        for worker in self.residents.workers_on_link(link) {
            self.residents.fetcher.count_response(self.now, worker);
            self.take_value(Some(worker), value, out);
        }
    }

    fn take_value(&mut self, from: Option<WorkerId>, value: &Value, out: &mut Vec<Action>) {
        if let Some(resident) =
            self.residents.fetcher.on_response(from, value.id, value.bytes().is_some())
        {
            out.push(Action::Value(value.id, value.bytes().ok_or_else(|| resident.lost_message())));
        }
    }

    /// Sends the requests for values that are due.
    pub(crate) fn fetch_values(&mut self, out: &mut Vec<Action>) {
        let mut requests = Vec::new();
        self.residents.fetcher.poll(self.now, &mut requests);
        let to_leader = |message| {
            Some(Action::Send { peer: self.leader?, message: FromClient::Reader(message) })
        };
        out.extend(requests.into_iter().filter_map(|request| match request {
            FetchAction::Link(worker) => to_leader(FromReader::WantAddress(worker)),
            FetchAction::Leader(ids) => to_leader(FromReader::Want(ids)),
            FetchAction::Replica(worker, ids) => {
                let message = ClientToWorker::Resident(ToReplica::Want(ids));
                Some(Action::SendToWorker { link: self.residents.link_of(worker)?, message })
            }
        }));
    }

    /// Ends all fetches, after too long without a leader.
    pub(crate) fn give_up_values(&mut self, out: &mut Vec<Action>) {
        let why = "the result is on a worker, and this program has lost contact with the cluster";
        let all = self.residents.fetcher.cancel_all().into_iter();
        out.extend(all.map(|resident| Action::Value(resident.id, Err(why.into()))));
    }

    /// Records that the program has dropped a large value. This is sent to the leader with the next
    /// acknowledgement.
    pub(crate) fn drop_value(&mut self, TaskId { batch, index }: TaskId, bytes: u64) {
        if let Some(kept) = self.batches.get_mut(&batch).filter(|_| self.residents.is_allowed) {
            let one = TaskRange::new(index, index + 1);
            kept.dropped.insert(one);
            self.residents.dropped.entry(batch).or_default().insert(one);
            self.acknowledgements.bytes =
                self.acknowledgements.bytes.saturating_add(bytes as usize);
        }
    }

    pub(crate) fn send_dropped(&mut self, peer: Peer, out: &mut Vec<Action>) {
        for (batch, tasks) in core::mem::take(&mut self.residents.dropped) {
            self.send(peer, FromClient::Dropped { batch, tasks: tasks.iter().collect() }, out);
        }
    }

    /// Queues the value requests and the dropped values again for a new leader, since the previous
    /// one may not have forwarded them.
    pub(crate) fn resume_values(&mut self) {
        self.residents.fetcher.leader_changed();
        let dropped = self.batches.iter().filter(|(_, batch)| !batch.dropped.is_empty());
        self.residents.dropped = dropped.map(|(id, batch)| (*id, batch.dropped.clone())).collect();
    }
}
