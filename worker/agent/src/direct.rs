//! Direct links: the agent fetches arguments from clients, and delivers large outcomes to them.
//!
//! The worker first delivers outcomes to the client, and then reports a stub (a placeholder for
//! them) to the leader. So the client has the bytes of every committed stub. If the worker is lost
//! between the two steps, its tasks run again as usual.
//!
//! Direct links are optional. Without one, outcomes go through the log, and the leader forwards the
//! arguments.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{AttemptId, BatchId, JobId};
use allhands_common::limit::{DIRECT_BYTES_MIN, LINK_TIMEOUT_MS, LINK_WAIT_BYTES_MIN};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::segment::stub::{Origin, Stub};
use allhands_common::segment::{DONE, Segment};
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;
use allhands_common::wire::direct::{Arguments, ClientToWorker, WantArguments, WorkerToClient};
use allhands_common::wire::worker::{FromWorker, RangeEnd, RangeReport};

use super::holdings::{Attempt, UnacknowledgedOutcomes};
use super::{Agent, AgentAction};

/// How often a client that has not dialled is asked again.
const DIAL_REQUEST_INTERVAL: Duration = Duration::from_secs(2);

/// How long the agent waits before it resends a request for arguments through the leader. The delay
/// doubles with each resend, since that route may be slow.
const RESEND_DELAY: Duration = Duration::from_secs(2);
const RESEND_DELAY_MAX: Duration = Duration::from_secs(16);

/// While more bytes than this are in flight to a client, its finished ranges keep their slots. A
/// slow link therefore throttles the tasks instead of filling the worker's memory.
const DELIVERING_BYTES_MAX: usize = 8 << 20;

/// The client at the other end of a direct link.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobClient {
    pub job: JobId,
    /// The user name in the client's certificate.
    pub owner: String,
}

/// An event on a direct link.
#[derive(Debug, Clone, PartialEq)]
pub enum ClientEvent {
    /// The client has dialled. The link replaces an earlier one.
    Up,
    Received(ClientToWorker),
    Down,
}

/// The direct links of a worker.
#[derive(Debug, Default)]
pub(crate) struct DirectLinks {
    /// Whether a leader has said that the log accepts stubs.
    pub(crate) is_allowed: bool,
    links: SortedMap<JobClient, Link>,
}

/// The state of the link to one client, and the transfers that wait for that link. The link may be
/// down.
#[derive(Debug, Default)]
struct Link {
    is_up: bool,
    /// When the client was last asked to dial.
    dial_requested_at: Option<Instant>,
    /// When pending transfers stop waiting for the client to dial, and go through the leader. Only
    /// the first dial request sets this deadline.
    dial_deadline: Option<Instant>,
    /// Attempts that wait for arguments.
    argument_requests: SortedMap<AttemptId, ArgumentRequest>,
    deliveries: SortedMap<(AttemptId, u32), Delivery>,
}

/// How an attempt has asked for its arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ArgumentRequest {
    Unsent,
    SentOnLink,
    /// The request was sent through the leader, which drops it if the client is disconnected.
    SentViaLeader {
        sent_at: Instant,
        resend_delay: Duration,
    },
}

/// Outcomes that the client has not confirmed yet.
#[derive(Debug)]
struct Delivery {
    outcomes: UnacknowledgedOutcomes,
    is_sent: bool,
    /// Whether the leader was told that the tasks have run.
    is_announced: bool,
}

impl DirectLinks {
    /// The outcomes that are not reported yet, with their attempts.
    pub(crate) fn pending_deliveries(
        &self,
    ) -> impl Iterator<Item = (AttemptId, &UnacknowledgedOutcomes)> {
        let all = self.links.values().flat_map(|link| &link.deliveries);
        all.map(|((attempt, _), delivery)| (*attempt, &delivery.outcomes))
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.links.values().filter_map(|link| link.dial_deadline).min()
    }

    /// Drops outcomes that the leader does not want.
    pub(crate) fn discard_outcomes(&mut self, attempt: AttemptId, range: TaskRange) {
        for link in self.links.values_mut() {
            link.deliveries
                .retain(|(of, _), one| *of != attempt || !range.covers(one.outcomes.range));
        }
    }

    pub(crate) fn discard_all_outcomes(&mut self) {
        for link in self.links.values_mut() {
            link.deliveries.clear();
        }
    }

    /// Stops waiting for a client that will not dial.
    pub(crate) fn handle_dial_refused(&mut self, job: JobId) {
        let theirs = self.links.iter_mut().filter(|(client, _)| client.job == job);
        for (_, link) in theirs {
            link.dial_deadline = None;
        }
    }

    /// Forgets the unused links of jobs that are not in `jobs`.
    pub(crate) fn retain_jobs(&mut self, jobs: &[JobId]) {
        self.links
            .retain(|client, link| link.is_up || link.has_work() || jobs.contains(&client.job));
    }
}

impl Link {
    fn has_work(&self) -> bool {
        !self.argument_requests.is_empty() || !self.deliveries.is_empty()
    }
}

impl Agent {
    /// The link to the client of a batch, if the batch may use one.
    fn link_of(&mut self, batch: BatchId) -> Option<&mut Link> {
        let shared = &self.batches.get(&batch).filter(|_| self.direct_links.is_allowed)?.data;
        if !shared.spec.policy.may_bypass_log() {
            return None;
        }
        let client = JobClient { job: shared.job, owner: shared.owner.clone() };
        Some(self.direct_links.links.entry(client).or_default())
    }

    /// Makes a new attempt request its arguments, if the client holds them.
    pub(crate) fn fetch_arguments(&mut self, id: AttemptId) {
        let Some(attempt) = self.attempts.get(&id) else { return };
        let stubs: Vec<_> = attempt.stub_ranges().collect();
        // Receiving a stub proves that the log accepts stubs, even if no leader has told this
        // worker so.
        self.direct_links.is_allowed |= !stubs.is_empty();
        if !stubs.is_empty()
            && let Some(link) = self.link_of(attempt.batch)
        {
            link.argument_requests.insert(id, ArgumentRequest::Unsent);
            if let Some(attempt) = self.attempts.get_mut(&id) {
                attempt.awaiting_arguments = stubs;
            }
        }
    }

    /// Replaces a stub with the arguments that it stands for. An empty response means that the
    /// tasks have ended elsewhere, and leaves the stub in place. The attempt still waits for its
    /// other stubs.
    pub(crate) fn receive_arguments(&mut self, Arguments { request, segment }: Arguments) {
        let attempt = self.attempts.get_mut(&request.attempt);
        let Some(attempt) = attempt.filter(|attempt_state| attempt_state.batch == request.batch)
        else {
            return;
        };
        let at = attempt.arguments.iter_mut().find(|(first, _)| *first == request.range.start);
        let Some((_, stub)) = at.filter(|(_, segment)| Stub::from_segment(segment).is_some())
        else {
            return;
        };
        if let Ok(real) = Segment::parse(segment.bytes)
            && real.task_count() == stub.task_count()
        {
            *stub = real;
        }
        attempt.awaiting_arguments.retain(|range| range.start != request.range.start);
    }

    /// The requests for the arguments that an attempt still lacks.
    fn argument_requests(&self, attempt: AttemptId) -> impl Iterator<Item = WantArguments> + '_ {
        self.attempts.get(&attempt).into_iter().flat_map(
            move |Attempt { batch, awaiting_arguments, .. }| {
                awaiting_arguments.iter().map(move |range| WantArguments {
                    attempt,
                    batch: *batch,
                    range: *range,
                })
            },
        )
    }

    /// Queues consecutive successful outcomes for delivery to the client, if together they have at
    /// least [`DIRECT_BYTES_MIN`]. The rest is reported to the leader, which must read the errors.
    pub(crate) fn deliver_or_report(&mut self, id: AttemptId, outcomes: UnacknowledgedOutcomes) {
        // If the cluster keeps a batch's outcomes, tasks may read them too, so they cannot go only
        // to the client.
        let is_for_client =
            || self.batches.get(&outcomes.batch).is_some_and(|it| !it.data.keeps_outcomes);
        let is_large = outcomes.segment.len() >= DIRECT_BYTES_MIN && is_for_client();
        let Some(link) = is_large.then(|| self.link_of(outcomes.batch)).flatten() else {
            return self.report_outcomes(id, outcomes);
        };
        let Ok(segment) = Segment::parse(outcomes.segment.clone()) else {
            return self.report_outcomes(id, outcomes);
        };
        let start = outcomes.range.start;
        let mut rest = RangeSet::from_range(outcomes.range);
        for (_, rows) in segment.tag_ranges().filter(|(tag, _)| *tag == DONE) {
            let values = TaskRange::new(start + rows.start, start + rows.end);
            if let Some(outcomes) = outcomes.slice(&segment, values)
                && outcomes.segment.len() >= DIRECT_BYTES_MIN
            {
                rest.remove(values);
                let delivery = Delivery { outcomes, is_sent: false, is_announced: false };
                link.deliveries.insert((id, values.start), delivery);
            }
        }
        for part in rest.iter().filter_map(|range| outcomes.slice(&segment, range)) {
            self.report_outcomes(id, part);
        }
    }

    pub(crate) fn handle_client_event(
        &mut self,
        client: JobClient,
        event: ClientEvent,
        out: &mut Vec<AgentAction>,
    ) {
        let link = self.direct_links.links.entry(client.clone()).or_default();
        match event {
            ClientEvent::Received(ClientToWorker::Resident(request)) => {
                self.serve_client(&client, request, out);
            }
            ClientEvent::Up => {
                link.is_up = true;
                link.dial_deadline = None;
                for asked in link.argument_requests.values_mut() {
                    *asked = ArgumentRequest::Unsent;
                }
                for delivery in link.deliveries.values_mut() {
                    delivery.is_sent = false;
                }
            }
            ClientEvent::Down => link.is_up = crate::planted("broken_link_stays_up"),
            // The shell handles these messages.
            ClientEvent::Received(
                ClientToWorker::RelayTo { .. }
                | ClientToWorker::RelayedFrom { .. }
                | ClientToWorker::Job(_)
                | ClientToWorker::Printed { .. },
            ) => {}
            ClientEvent::Received(ClientToWorker::Received { attempt, first_task, is_kept }) => {
                let Some(Delivery { mut outcomes, .. }) =
                    link.deliveries.remove(&(attempt, first_task))
                else {
                    return;
                };
                if is_kept {
                    let origin = Origin::Outcomes(attempt);
                    outcomes.segment =
                        Stub::build_segment(origin, outcomes.range, outcomes.segment.len());
                }
                self.report_outcomes(attempt, outcomes);
            }
            ClientEvent::Received(ClientToWorker::Arguments(arguments)) => {
                // A client supplies only the attempts of its own job.
                if link.argument_requests.contains_key(&arguments.request.attempt) {
                    self.receive_arguments(arguments);
                }
            }
        }
    }

    /// Sends the pending work of each link that is up. If a link does not come up, its work goes
    /// through the leader.
    pub(crate) fn flush_links(&mut self, now: Instant, out: &mut Vec<AgentAction>) {
        let mut links = core::mem::take(&mut self.direct_links.links);
        for (client, link) in links.iter_mut() {
            link.dial_deadline.take_if(|until| *until <= now);
            link.argument_requests.retain(|id, _| {
                self.attempts.get(id).is_some_and(|attempt| !attempt.awaiting_arguments.is_empty())
            });
            if link.is_up {
                self.send_pending(client, link, out);
            } else if link.has_work() {
                self.request_link(now, client.job, link, out);
                self.fall_back_to_leader(now, link, out);
            }
            self.announce_deliveries(link);
        }
        self.direct_links.links = links;
    }

    fn send_pending(&self, client: &JobClient, link: &mut Link, out: &mut Vec<AgentAction>) {
        let mut send =
            |message| out.push(AgentAction::SendToClient { client: client.clone(), message });
        for (id, asked) in link
            .argument_requests
            .iter_mut()
            .filter(|(_, asked)| **asked != ArgumentRequest::SentOnLink)
        {
            *asked = ArgumentRequest::SentOnLink;
            for message in self.argument_requests(*id).map(WorkerToClient::WantArguments) {
                send(message);
            }
        }
        for ((attempt, _), delivery) in link.deliveries.iter_mut().filter(|(_, one)| !one.is_sent) {
            delivery.is_sent = true;
            let UnacknowledgedOutcomes { batch, range, ref segment, .. } = delivery.outcomes;
            let attempt = *attempt;
            let segment = segment.clone().into();
            send(WorkerToClient::Outcomes { attempt, batch, range, segment });
        }
    }

    fn request_link(&self, now: Instant, job: JobId, link: &mut Link, out: &mut Vec<AgentAction>) {
        if !self.registration.is_accepted()
            || link.dial_requested_at.is_some_and(|asked| now < asked + DIAL_REQUEST_INTERVAL)
        {
            return;
        }
        if link.dial_requested_at.replace(now).is_none() {
            link.dial_deadline = Some(now + Duration::from_millis(LINK_TIMEOUT_MS));
        }
        out.push(AgentAction::SendToLeader(FromWorker::WantLink { job }));
    }

    /// Reports outcomes to the leader, and asks it for arguments, unless they should wait for the
    /// link.
    fn fall_back_to_leader(&mut self, now: Instant, link: &mut Link, out: &mut Vec<AgentAction>) {
        let is_awaited = link.dial_deadline.is_some();
        link.deliveries.retain(|(attempt, _), delivery| {
            let waits = is_awaited && delivery.outcomes.segment.len() >= LINK_WAIT_BYTES_MIN;
            if !waits {
                self.report_outcomes(*attempt, delivery.outcomes.clone());
            }
            waits
        });
        if is_awaited || !self.registration.is_accepted() {
            return;
        }
        for (id, asked) in link.argument_requests.iter_mut() {
            let resend_delay = match *asked {
                ArgumentRequest::Unsent | ArgumentRequest::SentOnLink => RESEND_DELAY,
                ArgumentRequest::SentViaLeader { sent_at, resend_delay }
                    if sent_at + resend_delay <= now =>
                {
                    (2 * resend_delay).min(RESEND_DELAY_MAX)
                }
                ArgumentRequest::SentViaLeader { .. } => continue,
            };
            *asked = ArgumentRequest::SentViaLeader { sent_at: now, resend_delay };
            out.extend(
                self.argument_requests(*id)
                    .map(FromWorker::WantArguments)
                    .map(AgentAction::SendToLeader),
            );
        }
    }

    /// Frees the slots of attempts that have only their delivery left, so that no slot waits for a
    /// round trip.
    fn announce_deliveries(&mut self, link: &mut Link) {
        let bytes: usize = link.deliveries.values().map(|one| one.outcomes.segment.len()).sum();
        if bytes > DELIVERING_BYTES_MAX {
            return;
        }
        for ((attempt, _), delivery) in link.deliveries.iter_mut() {
            if !delivery.is_announced && !self.attempts.contains_key(attempt) {
                delivery.is_announced = true;
                let attempt = *attempt;
                let UnacknowledgedOutcomes { batch, range, .. } = &delivery.outcomes;
                let end = RangeEnd::Delivering;
                self.reports.push(RangeReport { attempt, batch: *batch, range: *range, end });
            }
        }
    }
}
