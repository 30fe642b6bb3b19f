//! Serves resident values, the results that stay in the memory of two workers. Tells readers the
//! addresses of those workers, and sends values that were moved to the log.

use allhands_common::chain::chain;
use allhands_common::id::{JobId, SegmentId, WorkerId};
use allhands_common::resident::ValueId;
use allhands_common::wire::client::ToClient;
use allhands_common::wire::data::Holder;
use allhands_common::wire::resident::{ToReader, Value};
use allhands_common::wire::worker::ToWorker;
use allhands_scheduler::Requester;

use super::Shell;

impl Shell {
    pub(super) fn send_worker_address(&self, to: Requester, worker: WorkerId) {
        self.send_to_reader(to, ToReader::Address(worker, self.dialable_address(worker).cloned()));
    }

    fn send_to_reader(&self, to: Requester, message: ToReader) {
        match to {
            Requester::Worker(id) => self.links.send_to_worker(id, ToWorker::Reader(message)),
            Requester::Session(id) => self.links.send_to_session(id, ToClient::Reader(message)),
        }
    }

    pub(super) fn send_stored_value(&self, to: Requester, id: ValueId, segment: Option<SegmentId>) {
        let read = segment.map(|segment| self.segments.read(segment)).transpose();
        let read = read.inspect_err(|error| {
            tracing::error!(error = chain(error), "cannot read a task's outcome");
        });
        let value = Value::new(id, read.ok().flatten());
        self.send_to_reader(to, ToReader::Value(value));
    }

    /// Chooses the partner of `worker`, which holds the second copy of the values that `worker`
    /// computes for `job`. The partner is the next worker by id, preferably on another machine.
    ///
    /// Each worker has a single partner, so that few pairs of workers lose values if both fail at
    /// once.
    pub(super) fn choose_partner(&self, worker: WorkerId, job: JobId) -> Option<WorkerId> {
        // A detached job gets no partner, because its results must survive the loss of all workers.
        let job = self.state.jobs.get(&job).filter(|job| job.detached.is_none())?;
        if !self.state.features().resident_values || !self.links.sessions.contains_key(&job.session)
        {
            return None;
        }
        let own_address = self.dialable_address(worker)?;
        let registered = &self.links.registered_workers;
        let dispatcher = self.dispatcher.as_ref()?;
        let others = registered.range(worker..).skip(1).chain(registered.range(..worker));
        let mut candidates = others.filter_map(|(id, link)| {
            let link = self.links.workers.get(link)?;
            Some((*id, link.address.as_ref().filter(|_| dispatcher.is_staying(*id))?))
        });
        let elsewhere = candidates.clone().find(|(_, other)| !is_same_machine(own_address, other));
        elsewhere.or_else(|| candidates.next()).map(|(id, _)| id)
    }
}

fn is_same_machine(one: &Holder, other: &Holder) -> bool {
    one.addresses.iter().map(|it| it.ip()).eq(other.addresses.iter().map(|it| it.ip()))
}
