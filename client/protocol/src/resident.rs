//! Fetches [resident values](allhands_common::resident), which are results held in workers' memory.
//! Also tells the leader which of these values the program has dropped.

use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::id::{BatchId, TaskId, WorkerId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::resident::fetch::{FetchAction, Fetcher};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::client::FromClient;
use allhands_common::wire::data::Holder;
use allhands_common::wire::direct::ClientToWorker;
use allhands_common::wire::resident::{FromReader, ToReader, ToReplica, Value};

use crate::{Action, Client, JobState, Peer, WorkerLinkId};

#[derive(Debug, Default)]
pub(crate) struct ResidentValues {
    /// Whether a leader has allowed resident values. All later leaders then allow them too.
    pub(crate) is_allowed: bool,
    pub(crate) fetcher: Fetcher,
    /// The address of each worker that holds a wanted value, as the leader reported it.
    addresses: SortedMap<WorkerId, Holder>,
    /// The links that are up, by the worker's name in its certificate.
    links: SortedMap<String, WorkerLinkId>,
    /// Dropped values that the leader was not told of.
    unreported_drops: SortedMap<BatchId, RangeSet>,
}

impl ResidentValues {
    fn link_to_worker(&self, worker: WorkerId) -> Option<WorkerLinkId> {
        self.links.get(&self.addresses.get(&worker)?.node.name).copied()
    }

    fn workers_on_link(&self, link: WorkerLinkId) -> Vec<WorkerId> {
        self.addresses.keys().copied().filter(|it| self.link_to_worker(*it) == Some(link)).collect()
    }

    pub(crate) fn on_link_up(&mut self, link: WorkerLinkId, name: String) {
        self.links.insert(name, link);
        for worker in self.workers_on_link(link) {
            self.fetcher.on_link_up(worker);
        }
    }
}

impl Client {
    pub(crate) fn on_replica_link_down(&mut self, link: WorkerLinkId) {
        let residents = &mut self.resident_values;
        for worker in residents.workers_on_link(link) {
            residents.fetcher.on_link_down(self.now, worker);
        }
        residents.links.retain(|_, other| *other != link);
    }

    pub(crate) fn on_reader_message(&mut self, message: ToReader, out: &mut Vec<Action>) {
        let residents = &mut self.resident_values;
        match message {
            ToReader::Allow => residents.is_allowed = true,
            // A direct link can only be opened for an open job.
            ToReader::Address(worker, Some(address)) if matches!(self.job, JobState::Open(_)) => {
                residents.addresses.insert(worker, address.clone());
                match residents.link_to_worker(worker) {
                    Some(_) => residents.fetcher.on_link_up(worker),
                    None => self.dial_worker(Some(address), out),
                }
            }
            ToReader::Address(worker, _) => residents.fetcher.on_link_down(self.now, worker),
            ToReader::Value(value) => self.on_value_response(None, &value, out),
        }
    }

    pub(crate) fn on_replica_value(
        &mut self,
        link: WorkerLinkId,
        value: &Value,
        out: &mut Vec<Action>,
    ) {
        for worker in self.resident_values.workers_on_link(link) {
            self.resident_values.fetcher.record_response(self.now, worker);
            self.on_value_response(Some(worker), value, out);
        }
    }

    fn on_value_response(&mut self, from: Option<WorkerId>, value: &Value, out: &mut Vec<Action>) {
        if let Some(resident) =
            self.resident_values.fetcher.on_response(from, value.id, value.bytes().is_some())
        {
            out.push(Action::ValueFetched(
                value.id,
                value.bytes().ok_or_else(|| resident.lost_message()),
            ));
        }
    }

    /// Sends the requests for values that are due.
    pub(crate) fn fetch_values(&mut self, out: &mut Vec<Action>) {
        let mut requests = Vec::new();
        self.resident_values.fetcher.poll(self.now, &mut requests);
        let to_leader = |message| {
            Some(Action::Send { peer: self.leader?, message: FromClient::Reader(message) })
        };
        out.extend(requests.into_iter().filter_map(|request| match request {
            FetchAction::DialWorker(worker) => to_leader(FromReader::WantAddress(worker)),
            FetchAction::RequestFromLeader(ids) => to_leader(FromReader::Want(ids)),
            FetchAction::RequestFromReplica(worker, ids) => {
                let message = ClientToWorker::Resident(ToReplica::Want(ids));
                Some(Action::SendToWorker {
                    link: self.resident_values.link_to_worker(worker)?,
                    message,
                })
            }
        }));
    }

    /// Ends all fetches, after too long without a leader.
    pub(crate) fn fail_value_fetches(&mut self, out: &mut Vec<Action>) {
        let why = "the result is on a worker, and this program has lost contact with the cluster";
        let all = self.resident_values.fetcher.cancel_all().into_iter();
        out.extend(all.map(|resident| Action::ValueFetched(resident.id, Err(why.into()))));
    }

    /// Records that the program has dropped a large value. This is sent to the leader with the next
    /// acknowledgement.
    pub(crate) fn drop_value(&mut self, TaskId { batch, index }: TaskId, bytes: u64) {
        if let Some(kept) = self.batches.get_mut(&batch).filter(|_| self.resident_values.is_allowed)
        {
            let one = TaskRange::new(index, index + 1);
            kept.dropped_values.insert(one);
            self.resident_values.unreported_drops.entry(batch).or_default().insert(one);
            self.acknowledgements.unacknowledged_bytes =
                self.acknowledgements.unacknowledged_bytes.saturating_add(bytes as usize);
        }
    }

    pub(crate) fn report_dropped_values(&mut self, peer: Peer, out: &mut Vec<Action>) {
        for (batch, tasks) in core::mem::take(&mut self.resident_values.unreported_drops) {
            self.send(peer, FromClient::Dropped { batch, tasks: tasks.iter().collect() }, out);
        }
    }

    /// Queues the value requests and the reports of dropped values again for a new leader, because
    /// the previous leader may not have passed them on to workers.
    pub(crate) fn requeue_value_messages(&mut self) {
        self.resident_values.fetcher.on_leader_changed();
        let dropped = self.batches.iter().filter(|(_, batch)| !batch.dropped_values.is_empty());
        self.resident_values.unreported_drops =
            dropped.map(|(id, batch)| (*id, batch.dropped_values.clone())).collect();
    }
}
