//! When outcomes are reported. The values of a long range wait for the next heartbeat, and are joined meanwhile, so that the
//! leader pays for a range and not for each of its tasks.

use alloc::vec::Vec;

use allhands_common::findings::Findings;
use allhands_common::id::AttemptId;
use allhands_common::limit::{
    BUNDLE_BYTES_MAX, DIRECT_BYTES_MIN, HEARTBEAT_MS, RANGE_MS, SEGMENT_BYTES_TARGET,
};
use allhands_common::range::TaskRange;
use allhands_common::segment::{DONE, Segment};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::history::Observation;
use allhands_common::wire::note::Note;
use allhands_common::wire::worker::FromWorker;

use super::holdings::Owed;
use super::{Agent, AgentAction, REPORT_ENDS_MAX};
use crate::holdings::Attempt;

/// The slots of a spread range leave gaps between their outcomes until it ends. So those wait for up to this many heartbeats.
const SPREAD_HEARTBEATS: u64 = 5;

/// The outcomes of one attempt that wait to be joined.
#[derive(Debug)]
pub(crate) struct Gathered {
    attempt: AttemptId,
    /// By first task.
    parts: SortedMap<u32, Owed>,
    /// From this heartbeat on they go with any message.
    due: u64,
    /// The slots of the attempt.
    width: u32,
    /// A part that has run for so long is not joined, so that a slow task keeps its own time in the history.
    slow_us: u64,
}

impl Gathered {
    pub(crate) fn parts(&self) -> impl Iterator<Item = (AttemptId, &Owed)> {
        self.parts.values().map(|owed| (self.attempt, owed))
    }

    /// Its outcomes, with neighbours joined.
    fn joined(self) -> Vec<Owed> {
        let parts: Vec<Owed> = self.parts.into_iter().map(|(_, owed)| owed).collect();
        let bytes_max = (DIRECT_BYTES_MIN * self.width as usize).min(SEGMENT_BYTES_TARGET);
        let mut bytes = 0;
        let neighbours = parts.chunk_by(|earlier, later| {
            bytes += earlier.segment.len();
            let may_join = earlier.range.end == later.range.start
                && earlier.run_us.max(later.run_us) < self.slow_us
                && bytes + later.segment.len() < bytes_max;
            bytes *= usize::from(may_join);
            may_join
        });
        neighbours
            .flat_map(|all| join(all).map_or_else(|| all.to_vec(), |one| alloc::vec![one]))
            .collect()
    }
}

fn join(neighbours: &[Owed]) -> Option<Owed> {
    let [first, .., last] = neighbours else { return None };
    Some(Owed {
        batch: first.batch,
        range: TaskRange::new(first.range.start, last.range.end),
        segment: Segment::concat(neighbours.iter().map(|owed| &owed.segment))?,
        run_us: neighbours.iter().map(|owed| owed.run_us).sum(),
        dependencies: neighbours.iter().flat_map(|owed| &owed.dependencies).copied().collect(),
    })
}

impl Agent {
    /// Queues the report of outcomes.
    pub(crate) fn report(&mut self, id: AttemptId, owed: Owed) {
        let waits = |attempt: &&Attempt| self.gathered.contains_key(&id) || self.may_wait(attempt);
        let attempt = self.attempts.get(&id).filter(|it| waits(it) && has_only_short_values(&owed));
        let Some(&Attempt { width, task_ns, .. }) = attempt else {
            self.reports.push(owed.report(id));
            return self.keep_owed(id, owed);
        };
        let (wait, usual_us) =
            if width > 1 { (SPREAD_HEARTBEATS, task_ns.unwrap_or(0) / 1000) } else { (0, 0) };
        let (due, slow_us) = (self.heartbeats + wait, 2 * usual_us.max(HEARTBEAT_MS * 1000));
        let new = || Gathered { attempt: id, parts: SortedMap::new(), due, width, slow_us };
        self.gathered.entry(id).or_insert_with(new).parts.insert(owed.range.start, owed);
    }

    /// Queues the reports of the gathered outcomes that are due, before those of later events.
    pub(crate) fn report_gathered(&mut self, is_due: impl Fn(&Self, &Gathered) -> bool) {
        let due = self.gathered.values().filter(|it| is_due(self, it)).map(|it| it.attempt);
        for id in due.rev().collect::<Vec<_>>() {
            let joined = self.gathered.remove(&id).map(Gathered::joined).unwrap_or_default();
            self.reports.splice(..0, joined.iter().map(|owed| owed.report(id)));
            joined.into_iter().for_each(|owed| self.keep_owed(id, owed));
        }
    }

    /// Tells the leader what the history should keep. Only the first call of a range is urgent: it shows when the range began.
    pub(crate) fn report_observation(
        &mut self,
        id: AttemptId,
        what: Observation,
        out: &mut Vec<AgentAction>,
    ) {
        let first = self.attempts.get(&id).map(|attempt| attempt.range.start);
        match &what {
            _ if !self.registered => {}
            Observation::Call { task, .. } if Some(task.index) != first => {
                // A message for each slot is what spreading is to save.
                if self.attempts.get(&id).is_none_or(|attempt| attempt.width == 1) {
                    self.observations.push((id, what));
                }
            }
            _ => out.push(AgentAction::Send(FromWorker::Observed(id, what))),
        }
    }

    /// Passes the notes of tasks on. Without a leader, all but the findings are lost.
    pub(crate) fn report_notes(&mut self, notes: Vec<Note>, out: &mut Vec<AgentAction>) {
        for note in notes.iter().filter(|note| note.is_finding()) {
            if let Some(batch) = self.batches.get(&note.task.batch) {
                self.findings.entry(batch.shared.job).or_default().keep(note.clone());
            }
        }
        if self.registered {
            out.push(AgentAction::Send(FromWorker::Notes(notes)));
        }
    }

    pub(crate) fn repeat_findings(&self, out: &mut Vec<AgentAction>) {
        let messages = self.findings.values().flat_map(Findings::messages);
        out.extend(messages.map(|notes| AgentAction::Send(FromWorker::Notes(notes))));
    }

    /// Whether the values of an attempt may wait for the next message. Those that tasks or a deadline wait for may not.
    fn may_wait(&self, attempt: &Attempt) -> bool {
        let run_ns = attempt.task_ns.unwrap_or(0).saturating_mul(attempt.range.len().into());
        (run_ns > RANGE_MS * 1_000_000 || attempt.width > 1)
            && !attempt.open.is_empty()
            && attempt.ends.is_empty()
            && self.batches.get(&attempt.batch).is_some_and(|batch| !batch.shared.kept)
    }

    /// Sends the queued reports. Gathered outcomes go with another report of their attempt, at its end, or with `all`.
    pub(crate) fn flush_reports(&mut self, all: bool, out: &mut Vec<AgentAction>) {
        self.report_gathered(|agent, Gathered { attempt, due, .. }| {
            all && *due <= agent.heartbeats
                || !agent.attempts.contains_key(attempt)
                || agent.reports.iter().any(|it| it.attempt == *attempt)
        });
        let reports = core::mem::take(&mut self.reports);
        // These go first: the leader forgets an attempt with its last report.
        if all || !reports.is_empty() {
            let observations = self.observations.drain(..).filter(|_| self.registered);
            let send = |(id, what)| AgentAction::Send(FromWorker::Observed(id, what));
            out.extend(observations.map(send));
        }
        if reports.is_empty() || !self.registered {
            return;
        }
        let processed = self.processed;
        let (mut ended, mut bytes) = (Vec::new(), 0);
        for one in reports {
            let more = one.bytes();
            if bytes + more > BUNDLE_BYTES_MAX && !ended.is_empty()
                || ended.len() >= REPORT_ENDS_MAX
            {
                let ended = core::mem::take(&mut ended);
                out.push(AgentAction::Send(FromWorker::Report { processed, ended }));
                bytes = 0;
            }
            bytes += more;
            ended.push(one);
        }
        out.push(AgentAction::Send(FromWorker::Report { processed, ended }));
    }
}

fn has_only_short_values(owed: &Owed) -> bool {
    let has_only_values = |segment: Segment| segment.runs().all(|(tag, _)| tag == DONE);
    owed.segment.len() < DIRECT_BYTES_MIN
        && Segment::parse(owed.segment.clone()).is_ok_and(has_only_values)
}
