//! Direct links between clients and workers: ordered streams that may break, or never come up. Some
//! batches have large arguments and outcomes, so that they use the links.

use std::collections::BTreeMap;
use std::time::Duration;

use allhands_agent::{AgentEvent, ClientEvent, JobClient};
use allhands_common::id::{AttemptId, BatchId, JobId, Term, WorkerId};
use allhands_common::range::TaskRange;
use allhands_common::role::Role;
use allhands_common::segment::Segment;
use allhands_common::segment::stub::{Origin, Stub};
use allhands_common::wire::client::ToClient;
use allhands_common::wire::data::{Holder, Node};
use allhands_common::wire::direct::{ClientToWorker, WantArguments, WorkerToClient};
use allhands_common::wire::worker::ToWorker;
use allhands_protocol::{Event, WorkerEvent, WorkerLinkId};
use bytes::Bytes;

use super::Violation;
use super::fault_rates::{MS, SECOND};
use super::oracle::broken;
use super::world::{Happening, World};

/// The per mille chances that a connection attempt fails, and that a message breaks its link.
pub(crate) const UNREACHABLE: u32 = 200;
pub(crate) const BREAKS: u32 = 15;

/// All direct links there were, and the bytes that went over them.
#[derive(Debug, Default)]
pub(crate) struct Links {
    all: Vec<Link>,
    /// Outcome segments that workers have sent, by attempt and first task.
    outcomes: BTreeMap<(AttemptId, u32), Bytes>,
}

#[derive(Debug)]
struct Link {
    client: usize,
    worker: usize,
    /// Which start of the worker's process accepted the link.
    start: u32,
    name: JobClient,
    is_broken: bool,
    /// When the last event at each end happens: at the client, and at the worker.
    last: [u64; 2],
}

/// An event at one end of a link.
#[derive(Debug, Clone)]
pub(crate) enum LinkEvent {
    AtClient(WorkerEvent),
    AtWorker(ClientEvent),
}

/// The zeros that follow each argument and each plain value of a batch.
pub(crate) fn padding(batch: BatchId) -> &'static [u8] {
    static ZEROS: [u8; 24 << 10] = [0; _];
    match batch.0[15] % 8 {
        0 | 1 => &ZEROS[..3 << 10],
        2 => &ZEROS,
        _ => &[],
    }
}

impl Links {
    /// The outcomes that a segment of the tasks `range` stands for, if it is a stub.
    pub(crate) fn resolve(&self, range: TaskRange, bytes: &Bytes) -> Result<Bytes, Violation> {
        let Some((stub, _)) = Stub::from_segment_bytes(bytes) else { return Ok(bytes.clone()) };
        let real = match stub.origin {
            Origin::Arguments(_) => None,
            Origin::Outcomes(attempt) => self.outcomes.get(&(attempt, stub.first_task_index)),
        };
        let rows =
            TaskRange::new(range.start - stub.first_task_index, range.end - stub.first_task_index);
        let slice = real.and_then(|real| Segment::parse(real.clone()).ok()?.slice(rows).ok());
        slice.ok_or_else(|| {
            broken(
                "a stub must refer to a segment that has its tasks",
                format!("{stub:?} for {range}"),
            )
        })
    }
}

pub(crate) fn holder(worker: usize) -> Holder {
    Holder { node: Node { role: Role::Worker, name: worker.to_string() }, addresses: Vec::new() }
}

impl World {
    /// Plays the leader's shell for a worker that wants a link.
    pub(crate) fn want_link(&mut self, term: Term, worker: usize, job: JobId) {
        let state = &self.replicas[self.leaders[term.0 as usize - 1].replica].state;
        match state.jobs.get(&job).filter(|job| job.detached.is_none()).map(|job| job.session) {
            Some(session) => self.send_client(term, session, ToClient::Dial(Some(holder(worker)))),
            None => self.send_worker(term, self.workers[worker].id, ToWorker::NoLink { job }),
        }
    }

    /// Plays the leader's shell for a worker that wants arguments.
    pub(crate) fn want_arguments(&mut self, term: Term, worker: WorkerId, wanted: WantArguments) {
        let state = &self.replicas[self.leaders[term.0 as usize - 1].replica].state;
        if let Some(job) = state.batches.get(&wanted.batch).and_then(|batch| state.job_of(batch)) {
            self.send_client(term, job.session, ToClient::WantArguments(worker, wanted));
        }
    }

    /// The leader's response to a client that asks for a worker to connect to.
    pub(crate) fn any_worker(&mut self) -> ToClient {
        ToClient::Dial(Some(holder(self.rng.within(0..self.workers.len() as u64) as usize)))
    }

    pub(crate) fn dial(&mut self, client: usize, job: JobId, worker: &Holder) {
        let Ok(worker) = worker.node.name.parse::<usize>() else { return };
        let name = JobClient { job, owner: self.clients[client].owner.clone() };
        let is_it = |link: &Link| !link.is_broken && link.worker == worker && link.name == name;
        if self.links.all.iter().any(is_it) {
            return;
        }
        let is_broken = self.workers[worker].agent.is_none() || self.rng.chance(UNREACHABLE);
        let id = self.links.all.len();
        let start = self.workers[worker].start;
        let last = [self.now + self.rng.skewed(100..SECOND); 2];
        self.links.all.push(Link { client, worker, start, name, is_broken, last });
        if is_broken {
            self.stats.count("fault: direct links that do not come up");
            return self.plan_on_link(id, LinkEvent::AtClient(WorkerEvent::Down));
        }
        let round_trip = Duration::from_micros(self.rng.skewed(100..20 * MS));
        self.plan_on_link(
            id,
            LinkEvent::AtClient(WorkerEvent::Up {
                worker: worker.to_string(),
                round_trip,
                is_relayed: false,
            }),
        );
        self.plan_on_link(id, LinkEvent::AtWorker(ClientEvent::Up));
    }

    pub(crate) fn say_to_client(&mut self, worker: usize, to: &JobClient, message: WorkerToClient) {
        if let WorkerToClient::Outcomes { attempt, range, segment, .. } = &message {
            self.links.outcomes.insert((*attempt, range.start), segment.bytes.clone());
        }
        if let Some(&id) = self.workers[worker].links.get(to) {
            self.send_on_link(id, LinkEvent::AtClient(WorkerEvent::Received(message)));
        }
    }

    pub(crate) fn respond_to_worker(&mut self, link: WorkerLinkId, message: ClientToWorker) {
        self.stats.count(match &message {
            ClientToWorker::Arguments(_) => "arguments sent over direct links",
            ClientToWorker::Resident(_) => "requests of clients to replicas",
            _ => "outcomes received over direct links",
        });
        self.send_on_link(link.0 as usize, LinkEvent::AtWorker(ClientEvent::Received(message)));
    }

    fn send_on_link(&mut self, id: usize, event: LinkEvent) {
        if self.links.all[id].is_broken {
            return;
        }
        if self.now < self.climate.faults_end && self.rng.chance(BREAKS) {
            self.stats.count("fault: direct links cut");
            return self.break_link(id);
        }
        self.plan_on_link(id, event);
    }

    fn plan_on_link(&mut self, id: usize, event: LinkEvent) {
        let delay = self.rng.skewed(20..self.climate.delay_max);
        let last =
            &mut self.links.all[id].last[usize::from(matches!(event, LinkEvent::AtWorker(_)))];
        *last = (*last + 1).max(self.now + delay);
        let at = *last;
        self.plan(at, Happening::OnLink(id, event));
    }

    /// Breaks a link. Each end notices after what was sent to it.
    fn break_link(&mut self, id: usize) {
        if !std::mem::replace(&mut self.links.all[id].is_broken, true) {
            self.plan_on_link(id, LinkEvent::AtClient(WorkerEvent::Down));
            self.plan_on_link(id, LinkEvent::AtWorker(ClientEvent::Down));
        }
    }

    /// Breaks the links of a worker whose process has ended.
    pub(crate) fn break_links_of(&mut self, worker: usize) {
        let ids = 0..self.links.all.len();
        let theirs: Vec<usize> = ids.filter(|id| self.links.all[*id].worker == worker).collect();
        for id in theirs {
            self.break_link(id);
        }
    }

    pub(crate) fn on_link(&mut self, id: usize, event: LinkEvent) -> Result<(), Violation> {
        self.trace.say(self.now, format_args!("direct link {id}: {event:?}"));
        let Link { client, worker, start, ref name, .. } = self.links.all[id];
        match event {
            LinkEvent::AtClient(_) if self.clients[client].left => {
                self.break_link(id);
                Ok(())
            }
            LinkEvent::AtClient(event) => {
                self.client_gets(client, Event::Worker(WorkerLinkId(id as u64), event))
            }
            LinkEvent::AtWorker(_) if self.workers[worker].start != start => Ok(()),
            LinkEvent::AtWorker(event) => {
                let name = name.clone();
                // As in the real worker, events of an old link are ignored once a new link is up.
                if event == ClientEvent::Up {
                    self.workers[worker].links.insert(name.clone(), id);
                }
                match self.workers[worker].links.get(&name) == Some(&id) {
                    true => self.work(worker, AgentEvent::Client(name, event)),
                    false => Ok(()),
                }
            }
        }
    }
}
