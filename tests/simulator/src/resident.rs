//! Resident values: the links between workers, the leader's shell, and the rule that a value
//! outlives one of its replicas.

use std::collections::BTreeMap;

use allhands_agent::{AgentEvent, PeerLink, ReplicaEvent};
use allhands_common::id::{BatchId, BootId, JobId, TaskId, Term, WorkerId};
use allhands_common::resident::{Replica, ResidentRef, ValueId, inline_values};
use allhands_common::wire::client::ToClient;
use allhands_common::wire::resident::{FromReplica, ToReader, ToReplica};
use allhands_common::wire::worker::ToWorker;
use allhands_scheduler::Requester;
use allhands_scheduler::ValueLocation;
use bytes::Bytes;

use crate::Violation;
use crate::direct::{BREAKS, UNREACHABLE, holder};
use crate::fault_rates::SECOND;
use crate::oracle::broken;
use crate::world::{Happening, World};

/// After faults have ended, a value that has lost a replica must be stored within this time. That
/// includes up to 12 s in which a worker may still be paused.
const STORED_WITHIN: u64 = 18 * SECOND;

/// The zeros that follow the random part of the value of a task of a graph.
pub(crate) fn padding(TaskId { batch: BatchId(batch), index }: TaskId) -> &'static [u8] {
    static ZEROS: [u8; 100_000] = [0; _];
    match (u32::from(batch[14]) + index / 2) % 8 {
        0 => &ZEROS,
        1..=3 => &ZEROS[..9_000],
        // In these batches all values are large, so that whole chains can be lost.
        _ if batch[13].is_multiple_of(2) => &ZEROS[..9_000],
        _ => &[],
    }
}

/// The bytes of every value that a worker has sent to a partner.
#[derive(Debug, Default)]
pub(crate) struct Copied(BTreeMap<ValueId, (Bytes, [Replica; 2])>);

impl Copied {
    /// Returns these outcomes as every reader must see them, with the bytes of resident values
    /// filled in.
    pub(crate) fn complete(&self, outcomes: &Bytes) -> Bytes {
        match ResidentRef::all_in_segment(outcomes).is_empty() {
            true => outcomes.clone(),
            false => inline_values(outcomes, |id| self.get(id).cloned()),
        }
    }

    pub(crate) fn get(&self, id: &ValueId) -> Option<&Bytes> {
        self.0.get(id).map(|(bytes, _)| bytes)
    }
}

/// A link from a worker to a replica.
#[derive(Debug)]
pub(crate) struct ReplicaLink {
    /// The worker that opened the link, then the replica.
    ends: [Replica; 2],
    is_broken: bool,
    /// Whether the worker that opened the link has noticed that it is broken.
    is_over: bool,
    /// When the last event at each end happens.
    last: [u64; 2],
}

fn number_of(worker: WorkerId) -> usize {
    worker.0 as usize - 1
}

impl World {
    pub(crate) fn process(&self, number: usize) -> Replica {
        let worker = &self.workers[number];
        Replica { worker: worker.id, boot: boot(worker.id, worker.start) }
    }

    fn is_alive(&self, replica: Replica) -> bool {
        let number = number_of(replica.worker);
        self.workers[number].agent.is_some() && self.process(number) == replica
    }

    pub(crate) fn tell_reader(&mut self, term: Term, to: Requester, message: ToReader) {
        if self.replicas[self.leaders[term.0 as usize - 1].replica].state.features().resident_values
        {
            match to {
                Requester::Worker(id) => self.send_worker(term, id, ToWorker::Reader(message)),
                Requester::Session(id) => self.send_client(term, id, ToClient::Reader(message)),
            }
        }
    }

    pub(crate) fn tell_address(&mut self, term: Term, to: Requester, of: WorkerId) {
        self.tell_reader(term, to, ToReader::Address(of, Some(holder(number_of(of)))));
    }

    pub(crate) fn tell_partner(&mut self, term: Term, number: usize, job: JobId) {
        let leader = &self.leaders[term.0 as usize - 1];
        let jobs = &self.replicas[leader.replica].state.jobs;
        let is_attached = jobs.get(&job).is_some_and(|job| job.detached.is_none());
        let others = self.workers[number + 1..].iter().chain(&self.workers[..number]);
        let partner =
            others.map(|it| it.id).find(|id| is_attached && leader.dispatcher.is_staying(*id));
        self.send_worker(term, self.workers[number].id, ToWorker::Partner(job, partner));
    }

    fn link_to(&self, number: usize, replica: WorkerId) -> Option<usize> {
        let is_it = |it: &ReplicaLink| {
            !it.is_over && it.ends[0] == self.process(number) && it.ends[1].worker == replica
        };
        self.replica_links.iter().rposition(is_it)
    }

    pub(crate) fn dial_replica(&mut self, number: usize, replica: WorkerId) {
        let id = self.link_to(number, replica).unwrap_or_else(|| {
            let ends = [self.process(number), self.process(number_of(replica))];
            let last = [self.now + self.rng.skewed(100..SECOND); 2];
            self.replica_links.push(ReplicaLink { ends, is_broken: false, is_over: false, last });
            self.replica_links.len() - 1
        });
        if !self.is_alive(self.replica_links[id].ends[1]) || self.rng.chance(UNREACHABLE) {
            self.break_replica_link(id);
        }
        self.send_between(id, AgentEvent::Replica(replica, ReplicaEvent::Up));
    }

    pub(crate) fn ask_replica(&mut self, number: usize, replica: WorkerId, message: ToReplica) {
        let Some(id) = self.link_to(number, replica) else { return };
        if let ToReplica::Keep { value, .. } = &message {
            let ends = self.replica_links[id].ends;
            self.oracle.copied.0.insert(value.id, (value.bytes().unwrap_or_default(), ends));
        }
        self.send_between(id, AgentEvent::Peer(PeerLink(id as u64), message));
    }

    pub(crate) fn respond_to_peer(&mut self, number: usize, link: PeerLink, message: FromReplica) {
        self.stats.count(match message {
            FromReplica::Kept { .. } => "values copied to partners",
            FromReplica::Value(_) => "values fetched by workers",
        });
        let event = AgentEvent::Replica(self.workers[number].id, ReplicaEvent::Received(message));
        self.send_between(link.0 as usize, event);
    }

    fn send_between(&mut self, id: usize, event: AgentEvent) {
        if self.now < self.climate.faults_end && self.rng.chance(BREAKS) {
            self.break_replica_link(id);
        }
        if !self.replica_links[id].is_broken {
            self.plan_between(id, event);
        }
    }

    fn plan_between(&mut self, id: usize, event: AgentEvent) {
        let soonest = self.now + self.rng.skewed(20..self.climate.delay_max);
        let last = &mut self.replica_links[id].last[end_of(&event)];
        *last = (*last + 1).max(soonest);
        let at = *last;
        self.plan(at, Happening::BetweenWorkers(id, Box::new(event)));
    }

    fn break_replica_link(&mut self, id: usize) {
        let link = &mut self.replica_links[id];
        if !std::mem::replace(&mut link.is_broken, true) {
            let down = AgentEvent::Replica(link.ends[1].worker, ReplicaEvent::Down);
            self.plan_between(id, down);
        }
    }

    /// Breaks the links to a worker whose process has ended.
    pub(crate) fn break_links_to_replica(&mut self, number: usize) {
        for id in 0..self.replica_links.len() {
            if self.replica_links[id].ends[1] == self.process(number) {
                self.break_replica_link(id);
            }
        }
    }

    pub(crate) fn between_workers(
        &mut self,
        id: usize,
        event: AgentEvent,
    ) -> Result<(), Violation> {
        let link = &mut self.replica_links[id];
        link.is_over |= matches!(event, AgentEvent::Replica(_, ReplicaEvent::Down));
        let to = link.ends[end_of(&event)];
        if self.is_alive(to) { self.work(number_of(to.worker), event) } else { Ok(()) }
    }

    /// The workers that keep a random value, preferably one that a task still needs.
    pub(crate) fn replicas_of_any_value(&mut self) -> Vec<usize> {
        let state = &self.newest().state;
        let residents = state.value_locations().filter_map(|place| match place {
            ValueLocation::Resident(value) => Some(*value),
            ValueLocation::Stored(..) | ValueLocation::Blobs(_) => None,
        });
        let (needed, others): (Vec<_>, Vec<_>) = residents
            .filter(|it| self.is_alive(it.replicas[0]))
            .partition(|it| state.has_unfinished_dependants(it.id.task));
        let values = if needed.is_empty() { others } else { needed };
        if values.is_empty() {
            return Vec::new();
        }
        self.rng.pick(&values).replicas.map(|it| number_of(it.worker)).into()
    }

    /// Checks that no value is left with a single replica.
    pub(crate) fn check_replicas(&mut self) -> Result<(), Violation> {
        let is_single = |place: &&ValueLocation| {
            let ValueLocation::Resident(value) = place else { return false };
            value.replicas.iter().filter(|it| self.is_alive(**it)).count() == 1
                && !self.oracle.was_parked(value.id.task.batch)
        };
        let single = self.newest().state.value_locations().find(is_single).copied();
        let since = self.single_since.unwrap_or(self.now).max(self.climate.faults_end);
        self.single_since = single.map(|_| since);
        match single.filter(|_| self.now > since + STORED_WITHIN) {
            Some(place) => Err(broken(
                "a value with one replica left must soon be copied or stored",
                format!("{place:?}"),
            )),
            None => Ok(()),
        }
    }
}

/// The boot id of a worker's process.
pub(crate) fn boot(worker: WorkerId, start: u32) -> BootId {
    let mut boot = [0; 16];
    boot[0] = worker.0 as u8;
    boot[1..5].copy_from_slice(&start.to_le_bytes());
    BootId(boot)
}

fn end_of(event: &AgentEvent) -> usize {
    matches!(event, AgentEvent::Peer(..)).into()
}
