//! Copies large task results to a second worker, the *partner*, and then reports to the leader
//! which two workers hold them.
//!
//! A value that gets no second replica, for whatever reason, is reported whole and goes through the
//! log.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{AttemptId, BootId, JobId, TaskId, WorkerId};
use allhands_common::limit::DIRECT_BYTES_MIN;
use allhands_common::resident::fetch::{FetchAction, Reachability};
use allhands_common::resident::{Replica, ResidentRef, ValueId, insert_references};
use allhands_common::segment::{DONE, Segment};
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;
use allhands_common::wire::resident::{ToReplica, Value};
use allhands_common::wire::worker::FromWorker;
use bytes::Bytes;

use crate::holdings::UnacknowledgedOutcomes;
use crate::{Agent, AgentAction, JobClient};

/// How long the worker waits before it asks the leader for a partner again. Meanwhile values go
/// through the log.
const PARTNER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The outcomes that wait for copies, by job.
#[derive(Debug, Default)]
pub(crate) struct CopyQueues(SortedMap<JobClient, CopyQueue>);

/// One job's outcomes that wait for copies. They are reported in order, because the leader accepts
/// the outcomes of chained tasks only in order.
#[derive(Debug, Default)]
struct CopyQueue {
    partner: PartnerState,
    waiting: VecDeque<PendingCopy>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum PartnerState {
    #[default]
    Unknown,
    Requested,
    Assigned(WorkerId),
    UnavailableUntil(Instant),
}

#[derive(Debug)]
struct PendingCopy {
    attempt: AttemptId,
    outcomes: UnacknowledgedOutcomes,
    /// The large values. Each is paired with the worker that holds its copy, once that worker has
    /// confirmed.
    values: SortedMap<ValueId, (Bytes, Option<Replica>)>,
    sent_to: Option<WorkerId>,
    pending_responses: usize,
}

impl CopyQueues {
    /// The outcomes that are not reported yet, with their attempts.
    pub(crate) fn pending_outcomes(
        &self,
    ) -> impl Iterator<Item = (AttemptId, &UnacknowledgedOutcomes)> {
        self.0
            .values()
            .flat_map(|queue| &queue.waiting)
            .map(|pending| (pending.attempt, &pending.outcomes))
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Forgets the partners of jobs that are not in `jobs` and have no waiting outcomes.
    pub(crate) fn retain_jobs(&mut self, jobs: &[JobId]) {
        self.0.retain(|client, queue| !queue.waiting.is_empty() || jobs.contains(&client.job));
    }

    pub(super) fn forget_partners(&mut self) {
        for queue in self.0.values_mut() {
            queue.partner = PartnerState::Unknown;
        }
    }

    pub(crate) fn set_partner(&mut self, now: Instant, job: JobId, worker: Option<WorkerId>) {
        for (_, queue) in self.0.iter_mut().filter(|(client, _)| client.job == job) {
            queue.partner = worker.map_or(
                PartnerState::UnavailableUntil(now + PARTNER_RETRY_INTERVAL),
                PartnerState::Assigned,
            );
        }
    }

    /// Handles a partner's response to the request to keep a value.
    pub(super) fn handle_response(
        &mut self,
        now: Instant,
        worker: WorkerId,
        id: ValueId,
        by: Option<BootId>,
    ) {
        for CopyQueue { partner, waiting } in self.0.values_mut() {
            for pending in waiting.iter_mut().filter(|pending| pending.sent_to == Some(worker)) {
                if let Some((_, replica)) = pending.values.get_mut(&id) {
                    *replica = by.map(|boot| Replica { worker, boot });
                    pending.pending_responses = pending.pending_responses.saturating_sub(1);
                    if by.is_none() {
                        *partner = PartnerState::UnavailableUntil(now + PARTNER_RETRY_INTERVAL);
                    }
                    return;
                }
            }
        }
    }

    /// Stops waiting for the responses of a partner.
    pub(super) fn give_up_on(&mut self, worker: WorkerId) {
        let all = self.0.values_mut().flat_map(|queue| &mut queue.waiting);
        for pending in all.filter(|pending| pending.sent_to == Some(worker)) {
            pending.pending_responses = 0;
        }
    }
}

impl Agent {
    /// Delays the report of `outcomes` until their large values are copied to a second worker. They
    /// also wait behind queued outcomes of the same attempt, to preserve the order. Returns `None`
    /// if they were queued, and gives them back if they can be reported now.
    pub(crate) fn queue_for_copying(
        &mut self,
        attempt: AttemptId,
        outcomes: UnacknowledgedOutcomes,
    ) -> Option<UnacknowledgedOutcomes> {
        let shared = self.batches.get(&outcomes.batch).map(|batch| &batch.data);
        let Some(shared) = shared.filter(|it| it.keeps_outcomes && it.spec.policy.may_bypass_log())
        else {
            return Some(outcomes);
        };
        let may_copy = self.residents.is_allowed && outcomes.segment.len() >= DIRECT_BYTES_MIN;
        let values = if may_copy { large_values(attempt, &outcomes) } else { SortedMap::new() };
        let copies = &mut self.residents.copies;
        if values.is_empty() && copies.pending_outcomes().all(|(earlier, _)| earlier != attempt) {
            return Some(outcomes);
        }
        let client = JobClient { job: shared.job, owner: shared.owner.clone() };
        let waiting = PendingCopy {
            attempt,
            outcomes,
            pending_responses: values.len(),
            values,
            sent_to: None,
        };
        copies.0.entry(client).or_default().waiting.push_back(waiting);
        None
    }

    /// Sends new values to their partners, and reports the outcomes that have nothing more to wait
    /// for.
    pub(super) fn flush_copies(
        &mut self,
        now: Instant,
        requests: &mut Vec<FetchAction>,
        out: &mut Vec<AgentAction>,
    ) {
        let mut all = core::mem::take(&mut self.residents.copies);
        for (client, CopyQueue { partner, waiting }) in all.0.iter_mut() {
            let mut ahead_bytes = 0;
            for pending in waiting.iter_mut().filter(|pending| pending.pending_responses > 0) {
                ahead_bytes += pending.outcomes.segment.len();
                let has_room =
                    !self.draining.is_active() && self.residents.store.has_room(ahead_bytes);
                let reach = match pending.sent_to {
                    Some(worker) if self.residents.fetcher.is_link_up(worker) => continue,
                    None if has_room => {
                        self.connect_to_partner(now, client.job, partner, requests, out)
                    }
                    Some(_) | None => Reachability::Unreachable,
                };
                match (reach, *partner) {
                    (Reachability::Connected, PartnerState::Assigned(worker)) => {
                        self.send_copies(now, worker, &client.owner, pending, out);
                    }
                    (Reachability::Unreachable, _) => pending.pending_responses = 0,
                    (Reachability::Connected | Reachability::Connecting, _) => {}
                }
            }
            while let Some(pending) = waiting.pop_front_if(|pending| pending.pending_responses == 0)
            {
                self.report_copied(&client.owner, pending);
            }
        }
        self.residents.copies = all;
    }

    fn connect_to_partner(
        &mut self,
        now: Instant,
        job: JobId,
        partner: &mut PartnerState,
        requests: &mut Vec<FetchAction>,
        out: &mut Vec<AgentAction>,
    ) -> Reachability {
        match *partner {
            PartnerState::Assigned(worker) => {
                let reach = self.residents.fetcher.ensure_link(now, worker, requests);
                if reach == Reachability::Unreachable {
                    *partner = PartnerState::UnavailableUntil(now + PARTNER_RETRY_INTERVAL);
                }
                reach
            }
            PartnerState::UnavailableUntil(until) if now < until => Reachability::Unreachable,
            _ if !self.leader_supports_residents() => Reachability::Unreachable,
            PartnerState::Requested => Reachability::Connecting,
            PartnerState::Unknown | PartnerState::UnavailableUntil(_) => {
                *partner = PartnerState::Requested;
                out.push(AgentAction::SendToLeader(FromWorker::WantPartner(job)));
                Reachability::Connecting
            }
        }
    }

    fn send_copies(
        &mut self,
        now: Instant,
        worker: WorkerId,
        owner: &str,
        pending: &mut PendingCopy,
        out: &mut Vec<AgentAction>,
    ) {
        pending.sent_to = Some(worker);
        self.residents.fetcher.expect_responses(now, worker, pending.values.len());
        for (id, (bytes, _)) in &pending.values {
            let value = Value::new(*id, Some(bytes.clone()));
            let message = ToReplica::Keep { owner: owner.into(), value };
            out.push(AgentAction::SendToReplica { worker, message });
        }
    }

    /// Reports outcomes, with references in place of the values that have a copy.
    fn report_copied(
        &mut self,
        owner: &str,
        PendingCopy { attempt, mut outcomes, mut values, .. }: PendingCopy,
    ) {
        values.retain(|_, (_, partner)| partner.is_some());
        if !values.is_empty() {
            let own = Replica { worker: self.config.worker, boot: self.config.boot };
            outcomes.segment = insert_references(&outcomes.segment, |row, string| {
                let id = value_id(attempt, &outcomes, row);
                let value_bytes = u32::try_from(string.len()).ok()?;
                let replicas = [own, values.get(&id)?.1?];
                Some(ResidentRef { id, value_bytes, replicas })
            });
        }
        for (id, (bytes, _)) in values {
            // Copy the bytes, because a slice would keep the executor's whole message in memory.
            self.residents.store.add_replica(id, owner, Bytes::copy_from_slice(&bytes));
        }
        self.report_outcomes(attempt, outcomes);
    }
}

const fn value_id(attempt: AttemptId, outcomes: &UnacknowledgedOutcomes, row: u32) -> ValueId {
    ValueId { task: TaskId { batch: outcomes.batch, index: outcomes.range.start + row }, attempt }
}

/// Returns the values of at least [`DIRECT_BYTES_MIN`] among the outcomes. Values that refer to
/// arrays or files are left out, because those references must be visible in the log.
fn large_values(
    attempt: AttemptId,
    outcomes: &UnacknowledgedOutcomes,
) -> SortedMap<ValueId, (Bytes, Option<Replica>)> {
    let Ok(segment) = Segment::parse(outcomes.segment.clone()) else { return SortedMap::new() };
    let large = (0..segment.task_count()).filter_map(|row| {
        let mut value = [&[][..]];
        let is_large =
            segment.row(row, &mut value)? == (DONE, 1) && value[0].len() >= DIRECT_BYTES_MIN;
        is_large.then(|| {
            (value_id(attempt, outcomes, row), (outcomes.segment.slice_ref(value[0]), None))
        })
    });
    large.collect()
}
