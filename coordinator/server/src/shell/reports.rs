//! What programs tell the leader about their jobs: how many tasks they plan, and how they end. A new leader is told again.

use std::collections::{BTreeMap, BTreeSet};

use allhands_common::id::{JobId, SessionId};
use allhands_common::wire::client::FromClient;
use allhands_common::wire::history::{Summary, TEXT_BYTES_MAX};
use allhands_common::wire::report::{Exit, Report};
use allhands_scheduler::Job;

use crate::shell::Shell;

/// What this leader has heard from programs.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    told: BTreeMap<SessionId, Told>,
    /// Jobs whose tasks were seen to call others. Nobody knows how many more they will call.
    nesting: BTreeSet<JobId>,
    /// Jobs whose report is in the history.
    recorded: BTreeSet<JobId>,
}

#[derive(Debug, Default)]
struct Told {
    /// `None` also for a program of a release that tells no plan.
    planned: Option<u64>,
    exit: Option<Exit>,
    has_detached: bool,
}

impl Reports {
    pub(super) fn forget_session(&mut self, session: SessionId) {
        self.told.remove(&session);
    }

    pub(super) fn forget_job(&mut self, job: JobId) {
        self.nesting.remove(&job);
        self.recorded.remove(&job);
    }
}

impl Shell {
    /// Notes what an attached program says about its job.
    pub(super) fn hear_report(&mut self, session: SessionId, owner: &str, message: &FromClient) {
        let is_own = self
            .state
            .sessions
            .get(&session)
            .is_some_and(|session_state| session_state.owner == owner);
        if !is_own || self.recording.recorder.is_none() {
            return;
        }
        let told = self.recording.reports.told.entry(session).or_default();
        match message {
            FromClient::ExpectedTasks(tasks) => told.planned = *tasks,
            FromClient::Exit(exit) => told.exit = Some(exit.cut(TEXT_BYTES_MAX)),
            FromClient::Detach => told.has_detached = true,
            _ => {}
        }
    }

    /// Records how a program has ended, when its session is about to be closed. That is early enough for the other coordinators
    /// to have it if this one dies.
    pub(super) fn record_exit(&mut self, session: SessionId) {
        let Some(recorder) = &self.recording.recorder else { return };
        let untold = Told::default();
        let told = self.recording.reports.told.get(&session).unwrap_or(&untold);
        let exit = told.exit.clone().or_else(|| (!told.has_detached).then_some(Exit::Lost));
        // A program that leaves in order has withdrawn the calls that it has not sent.
        let total = told.planned.filter(|_| matches!(exit, Some(Exit::Lost)));
        let ends = |job: &Job| job.session == session && job.detached.is_none();
        for (job, _) in self.state.jobs.iter().filter(|(_, job)| ends(job)) {
            recorder.report(*job, Report { total, exit: exit.clone(), ..self.measured(*job) });
            self.recording.reports.recorded.insert(*job);
        }
    }

    /// Records what a detached job has used, when it is over. No program's end does that.
    pub(super) fn record_use(&self, job: JobId) {
        if let Some(recorder) = &self.recording.recorder
            && !self.recording.reports.recorded.contains(&job)
            && let report = self.measured(job)
            && !report.used.is_empty()
        {
            recorder.report(job, report);
        }
    }

    /// A report with only what a job's functions have used.
    fn measured(&self, job: JobId) -> Report {
        let used = self.dispatcher.iter().flat_map(|dispatcher| dispatcher.used_by(job));
        Report { used: used.collect(), ..Report::default() }
    }

    /// Adds their reports to the summaries of jobs that the state has.
    pub(super) fn add_reports(&mut self, summaries: &mut [Summary]) {
        let stragglers = self.dispatcher.as_ref().map(|it| it.stragglers(self.now(), &self.state));
        let Reports { told, nesting, .. } = &mut self.recording.reports;
        let called = self.state.batches.values().filter(|batch| batch.depth() > 0);
        nesting.extend(called.map(|batch| batch.job));
        for summary in summaries {
            let Some(job) = self.state.jobs.get(&summary.job) else { continue };
            let total = match told.get(&job.session) {
                _ if nesting.contains(&summary.job) => None,
                // Its program has left, so all its tasks are here.
                _ if !self.state.is_attached(job) => Some(summary.counts.tasks),
                told => told.and_then(|told| told.planned),
            };
            let is_away = job.detached.is_none() && !self.links.sessions.contains_key(&job.session);
            let straggler_ms = stragglers.as_ref().and_then(|all| all.get(&summary.job).copied());
            let (exit, straggler_ms) = (is_away.then_some(Exit::Lost), straggler_ms.unwrap_or(0));
            summary.report = Report { total, exit, used: Vec::new(), straggler_ms };
        }
    }
}
