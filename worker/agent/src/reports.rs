//! When outcomes are reported. The values of a long range wait for the next heartbeat, and are joined meanwhile, so that the
//! leader pays for a range and not for each of its tasks.

use alloc::vec::Vec;

use allhands_common::id::AttemptId;
use allhands_common::limit::{BUNDLE_BYTES_MAX, DIRECT_BYTES_MIN, HEARTBEAT_MS, RANGE_MS};
use allhands_common::range::TaskRange;
use allhands_common::segment::{DONE, Segment};
use allhands_common::sorted::SortedSet;
use allhands_common::wire::history::Observation;
use allhands_common::wire::worker::{Ended, FromWorker, RangeEnd};

use super::holdings::Owed;
use super::{Agent, AgentAction, REPORT_ENDS_MAX};

impl Agent {
    /// Queues the report of outcomes.
    pub(crate) fn report(&mut self, id: AttemptId, owed: Owed) {
        let may_wait = self.may_wait(id, &owed);
        let owed = self.join_waiting(id, &owed).unwrap_or(owed);
        if may_wait {
            self.waiting_reports.insert((id, owed.range.start));
        }
        self.reports.push(owed.report(id));
        self.keep_owed(id, owed);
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
                self.observations.push((id, what));
            }
            _ => out.push(AgentAction::Send(FromWorker::Observed(id, what))),
        }
    }

    /// Whether outcomes may wait for the next message. Errors and results that tasks or a deadline wait for may not.
    fn may_wait(&self, id: AttemptId, owed: &Owed) -> bool {
        let Some(attempt) = self.attempts.get(&id) else { return false };
        let run_ns = attempt.task_ns.unwrap_or(0).saturating_mul(attempt.range.len().into());
        run_ns > RANGE_MS * 1_000_000
            && !attempt.open.is_empty()
            && attempt.ends.is_empty()
            && self.batches.get(&attempt.batch).is_some_and(|batch| !batch.shared.kept)
            && has_only_short_values(owed)
    }

    /// Takes back the attempt's last report, if it waits and `later` continues it. Returns the outcomes of both.
    fn join_waiting(&mut self, id: AttemptId, later: &Owed) -> Option<Owed> {
        self.waiting_reports.range((id, 0)..(id, later.range.start)).next()?;
        let at = self.reports.iter().rposition(|report| report.attempt == id)?;
        let key = (id, self.reports[at].range.start);
        let earlier = self.owed.get(&key)?;
        // A slow task keeps its own time in the history.
        let is_quick = |owed: &Owed| owed.run_us < 2 * HEARTBEAT_MS * 1000;
        let may_join = self.reports[at].range == earlier.range
            && self.is_waiting(&self.reports[at])
            && earlier.range.end == later.range.start
            && is_quick(earlier)
            && is_quick(later)
            && earlier.segment.len() + later.segment.len() < DIRECT_BYTES_MIN
            && has_only_short_values(later);
        let joined = Owed {
            segment: may_join.then(|| Segment::concat([&earlier.segment, &later.segment]))??,
            batch: later.batch,
            range: TaskRange::new(earlier.range.start, later.range.end),
            run_us: earlier.run_us + later.run_us,
            dependencies: [&earlier.dependencies[..], &later.dependencies].concat(),
        };
        self.reports.remove(at);
        self.waiting_reports.remove(&key);
        Some(joined)
    }

    fn is_waiting(&self, report: &Ended) -> bool {
        matches!(report.how, RangeEnd::Ran { .. })
            && self.waiting_reports.contains(&(report.attempt, report.range.start))
    }

    /// Sends all queued reports, or only those of attempts that have one which may not wait.
    pub(crate) fn flush_reports(&mut self, all: bool, out: &mut Vec<AgentAction>) {
        let reports = self.take_due_reports(all);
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

    fn take_due_reports(&mut self, all: bool) -> Vec<Ended> {
        if all || self.waiting_reports.is_empty() {
            self.waiting_reports.clear();
            return core::mem::take(&mut self.reports);
        }
        let urgent = self.reports.iter().filter(|report| !self.is_waiting(report));
        let urgent: SortedSet<AttemptId> = urgent.map(|report| report.attempt).collect();
        self.waiting_reports.retain(|(attempt, _)| !urgent.contains(attempt));
        self.reports.extract_if(.., |report| urgent.contains(&report.attempt)).collect()
    }
}

fn has_only_short_values(owed: &Owed) -> bool {
    let has_only_values = |segment: Segment| segment.runs().all(|(tag, _)| tag == DONE);
    owed.segment.len() < DIRECT_BYTES_MIN
        && Segment::parse(owed.segment.clone()).is_ok_and(has_only_values)
}
