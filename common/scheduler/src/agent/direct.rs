//! Direct links: the agent fetches arguments from clients, and delivers long outcomes to them.
//!
//! Outcomes are delivered first and reported afterwards, as a stub. So the client has the bytes of every committed stub,
//! and a worker that is lost in between costs what any lost worker costs: its tasks run again.
//!
//! No task depends on a link. Without one, outcomes go through the log, and executors fetch their arguments as blobs.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{AttemptId, BatchId, JobId};
use allhands_common::limit::{DIRECT_BYTES_MIN, LINK_PATIENCE_MS, LINK_WAIT_BYTES_MIN};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::segment::stub::{Origin, Stub};
use allhands_common::segment::{DONE, Segment};
use allhands_common::time::Instant;
use allhands_common::wire::direct::{ClientToWorker, WorkerToClient};
use allhands_common::wire::worker::{Ended, FromWorker, RangeEnd};

use super::holdings::Owed;
use super::{Agent, AgentAction};
use crate::sorted::SortedMap;

/// How often a client that has not dialled is asked again.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// While more bytes than this are on their way to a client, its finished ranges keep their slots. A slow link so slows
/// the tasks down, and does not fill the worker's memory.
const DELIVERING_BYTES_MAX: usize = 8 << 20;

/// The client at the other end of a direct link.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobClient {
    pub job: JobId,
    /// The name in its certificate.
    pub owner: String,
}

/// An event on a direct link.
#[derive(Debug, Clone, PartialEq)]
pub enum ClientEvent {
    /// The client has dialled. The link replaces an earlier one.
    Up,
    Said(ClientToWorker),
    Down,
}

/// The direct links of a worker.
#[derive(Debug, Default)]
pub(super) struct Direct {
    /// Whether a leader has said that the log accepts stubs.
    pub(super) is_allowed: bool,
    links: SortedMap<JobClient, Link>,
}

/// A link, whether it is up or not, and the work that needs it.
#[derive(Debug, Default)]
struct Link {
    is_up: bool,
    /// When the client was last asked to dial.
    asked: Option<Instant>,
    /// Until when work waits for the client to dial. Only the first request is waited for.
    awaited_until: Option<Instant>,
    /// Attempts that wait for arguments, each with whether it has asked for them.
    arguments: SortedMap<AttemptId, bool>,
    outcomes: SortedMap<(AttemptId, u32), Delivery>,
}

/// Outcomes that the client has not confirmed yet.
#[derive(Debug)]
struct Delivery {
    owed: Owed,
    is_sent: bool,
    /// Whether the leader was told that the tasks have run.
    is_announced: bool,
}

impl Direct {
    /// The outcomes that are not reported yet, with their attempts.
    pub(super) fn delivering(&self) -> impl Iterator<Item = (AttemptId, &Owed)> {
        let all = self.links.values().flat_map(|link| &link.outcomes);
        all.map(|((attempt, _), delivery)| (*attempt, &delivery.owed))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.links.values().all(|link| link.outcomes.is_empty())
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.links.values().filter_map(|link| link.awaited_until).min()
    }

    /// Drops outcomes that the leader does not want.
    pub(super) fn settle(&mut self, attempt: AttemptId, range: TaskRange) {
        for link in self.links.values_mut() {
            link.outcomes.retain(|(of, _), one| *of != attempt || !range.covers(one.owed.range));
        }
    }

    pub(super) fn drop_outcomes(&mut self) {
        self.links.values_mut().for_each(|link| link.outcomes.clear());
    }

    /// Stops waiting for a client that will not dial.
    pub(super) fn refused(&mut self, job: JobId) {
        let theirs = self.links.iter_mut().filter(|(client, _)| client.job == job);
        theirs.for_each(|(_, link)| link.awaited_until = None);
    }

    /// Forgets the clients of all other jobs.
    pub(super) fn keep_jobs(&mut self, jobs: &[JobId]) {
        self.links
            .retain(|client, link| link.is_up || link.has_work() || jobs.contains(&client.job));
    }
}

impl Link {
    fn has_work(&self) -> bool {
        !self.arguments.is_empty() || !self.outcomes.is_empty()
    }
}

impl Agent {
    /// The link to the client of a batch, if the batch may use one.
    fn link_of(&mut self, batch: BatchId) -> Option<&mut Link> {
        let shared = &self.batches.get(&batch).filter(|_| self.direct.is_allowed)?.shared;
        if shared.kept || !shared.spec.policy.may_bypass_log() {
            return None;
        }
        let client = JobClient { job: shared.job, owner: shared.owner.clone() };
        Some(self.direct.links.entry(client).or_default())
    }

    /// Makes a new attempt wait for its arguments, if they are with the client.
    pub(super) fn fetch_arguments(&mut self, id: AttemptId) {
        let Some(attempt) = self.attempts.get(&id) else { return };
        if attempt.stubs().next().is_some()
            && let Some(link) = self.link_of(attempt.batch)
        {
            link.arguments.insert(id, false);
            self.set_fetching(id, true);
        }
    }

    fn set_fetching(&mut self, id: AttemptId, is_fetching: bool) {
        if let Some(attempt) = self.attempts.get_mut(&id) {
            attempt.is_fetching = is_fetching;
        }
    }

    /// Queues the long runs of values in `owed` for their client, and reports the rest: the leader reads errors.
    pub(super) fn deliver_or_report(&mut self, id: AttemptId, owed: Owed) {
        let is_long = owed.segment.len() >= DIRECT_BYTES_MIN;
        let Some(link) = is_long.then(|| self.link_of(owed.batch)).flatten() else {
            return self.report(id, owed);
        };
        let Ok(segment) = Segment::parse(owed.segment.clone()) else {
            return self.report(id, owed);
        };
        let start = owed.range.start;
        let mut rest = RangeSet::of(owed.range);
        for (_, rows) in segment.runs().filter(|(tag, _)| *tag == DONE) {
            let values = TaskRange::new(start + rows.start, start + rows.end);
            if let Some(owed) = owed.part(&segment, values)
                && owed.segment.len() >= DIRECT_BYTES_MIN
            {
                rest.remove(values);
                let delivery = Delivery { owed, is_sent: false, is_announced: false };
                link.outcomes.insert((id, values.start), delivery);
            }
        }
        for part in rest.iter().filter_map(|range| owed.part(&segment, range)) {
            self.report(id, part);
        }
    }

    pub(super) fn handle_client_event(&mut self, client: JobClient, event: ClientEvent) {
        let link = self.direct.links.entry(client).or_default();
        match event {
            ClientEvent::Up => {
                (link.is_up, link.awaited_until) = (true, None);
                link.arguments.values_mut().for_each(|has_asked| *has_asked = false);
                link.outcomes.values_mut().for_each(|delivery| delivery.is_sent = false);
            }
            ClientEvent::Down => link.is_up = crate::planted("broken_link_stays_up"),
            // The shell has read these, as the first on the link.
            ClientEvent::Said(
                ClientToWorker::To { .. } | ClientToWorker::From { .. } | ClientToWorker::Job(_),
            ) => {}
            ClientEvent::Said(ClientToWorker::Received { attempt, first, is_kept }) => {
                let Some(Delivery { mut owed, .. }) = link.outcomes.remove(&(attempt, first))
                else {
                    return;
                };
                if is_kept {
                    let origin = Origin::Outcomes(attempt);
                    owed.segment = Stub::segment(origin, owed.range, owed.segment.len());
                }
                self.report(attempt, owed);
            }
            ClientEvent::Said(ClientToWorker::Arguments { attempt: id, first, segment }) => {
                let waiting =
                    self.attempts.get_mut(&id).filter(|_| link.arguments.contains_key(&id));
                let Some(attempt) = waiting else { return };
                let stub = attempt.arguments.iter_mut().find(|(its, _)| *its == first);
                let is_replaced = match (stub, Segment::parse(segment.bytes)) {
                    (Some((_, stub)), Ok(real)) if real.tasks() == stub.tasks() => {
                        *stub = real;
                        true
                    }
                    _ => false,
                };
                if !is_replaced || attempt.stubs().next().is_none() {
                    attempt.is_fetching = false;
                    link.arguments.remove(&id);
                }
            }
        }
    }

    /// Sends what waits for a link that is up. Where a link does not come, gives the work its other way.
    pub(super) fn flush_links(&mut self, now: Instant, out: &mut Vec<AgentAction>) {
        let mut links = core::mem::take(&mut self.direct.links);
        for (client, link) in links.iter_mut() {
            link.awaited_until.take_if(|until| *until <= now);
            link.arguments.retain(|id, _| self.attempts.contains_key(id));
            if link.is_up {
                self.send_requests(client, link, out);
            } else if link.has_work() {
                self.ask_for_link(now, client.job, link, out);
                self.do_without(link);
            }
            self.announce(link);
        }
        self.direct.links = links;
    }

    fn send_requests(&self, client: &JobClient, link: &mut Link, out: &mut Vec<AgentAction>) {
        let mut send = |message| out.push(AgentAction::Direct { client: client.clone(), message });
        for (id, has_asked) in link.arguments.iter_mut().filter(|(_, has_asked)| !**has_asked) {
            *has_asked = true;
            let Some(attempt) = self.attempts.get(id) else { continue };
            for range in attempt.stubs() {
                send(WorkerToClient::WantArguments { attempt: *id, batch: attempt.batch, range });
            }
        }
        for ((attempt, _), delivery) in link.outcomes.iter_mut().filter(|(_, one)| !one.is_sent) {
            delivery.is_sent = true;
            let Owed { batch, range, ref segment, .. } = delivery.owed;
            let (attempt, segment) = (*attempt, segment.clone().into());
            send(WorkerToClient::Outcomes { attempt, batch, range, segment });
        }
    }

    fn ask_for_link(&self, now: Instant, job: JobId, link: &mut Link, out: &mut Vec<AgentAction>) {
        if !self.registered || link.asked.is_some_and(|asked| now < asked + ASK_EVERY) {
            return;
        }
        if link.asked.replace(now).is_none() {
            link.awaited_until = Some(now + Duration::from_millis(LINK_PATIENCE_MS));
        }
        out.push(AgentAction::Send(FromWorker::WantLink { job }));
    }

    /// Sends outcomes through the log, and leaves arguments to the executors, unless they should wait for the link.
    fn do_without(&mut self, link: &mut Link) {
        let is_awaited = link.awaited_until.is_some();
        link.outcomes.retain(|(attempt, _), delivery| {
            let waits = is_awaited && delivery.owed.segment.len() >= LINK_WAIT_BYTES_MIN;
            if !waits {
                self.report(*attempt, delivery.owed.clone());
            }
            waits
        });
        if !is_awaited {
            core::mem::take(&mut link.arguments)
                .keys()
                .for_each(|id| self.set_fetching(*id, false));
        }
    }

    /// Frees the slots of attempts that have only their delivery left, so that no slot waits for a round trip.
    fn announce(&mut self, link: &mut Link) {
        let bytes: usize = link.outcomes.values().map(|one| one.owed.segment.len()).sum();
        if bytes > DELIVERING_BYTES_MAX {
            return;
        }
        for ((attempt, _), delivery) in link.outcomes.iter_mut() {
            if !delivery.is_announced && !self.attempts.contains_key(attempt) {
                delivery.is_announced = true;
                let (attempt, Owed { batch, range, .. }) = (*attempt, &delivery.owed);
                let how = RangeEnd::Delivering;
                self.reports.push(Ended { attempt, batch: *batch, range: *range, how });
            }
        }
    }
}
