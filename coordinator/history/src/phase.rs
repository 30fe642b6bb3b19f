//! Splits the lifetime of a span (consecutive tasks that were scheduled together) into phases, such
//! as queued, running and blocked.

use std::ops::Range;

use allhands_common::wire::history::{QueueReason, Span};
use allhands_common::wire::record::{EndReason, Moment};

use crate::run::Run;

/// The state of a span's tasks during an interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    Running,
    /// The tasks are running, and most of them will end with an error.
    Failing,
    /// The tasks are running, and their process will die or be killed.
    Killed,
    /// The tasks are running, and will be cancelled or lost with their worker.
    GivenUp,
    /// The tasks wait while their worker fetches data that they need.
    Fetching,
    Queued(QueueReason),
    /// The tasks are assigned to a worker, and wait there for a free slot or for the program to
    /// start.
    Assigned,
    /// The tasks have not started, because they depend on other tasks.
    Waiting,
    /// The task has begun, and waits for other tasks.
    Blocked,
    Delayed,
}

impl Phase {
    /// Whether tasks in this phase occupy a worker's slot.
    pub const fn occupies_slot(self) -> bool {
        matches!(
            self,
            Self::Running | Self::Failing | Self::Killed | Self::GivenUp | Self::Fetching
        )
    }

    pub const fn text(self) -> &'static str {
        match self {
            Self::Running => "runs",
            Self::Failing => "fails",
            Self::Killed => "killed",
            Self::GivenUp => "lost or cancelled",
            Self::Fetching => "waits for data",
            Self::Queued(QueueReason::Slot) => "queued for a slot",
            Self::Queued(QueueReason::Memory) => "queued for memory",
            Self::Queued(QueueReason::Resource) => "queued for a resource",
            Self::Queued(QueueReason::ConcurrencyLimit) => "held back by n_jobs",
            Self::Queued(QueueReason::Cache) => "cache lookup",
            Self::Assigned => "queued on a worker",
            Self::Waiting => "waits for other tasks",
            Self::Blocked => "blocked on other tasks",
            Self::Delayed => "delayed or awaiting a retry",
        }
    }
}

/// The time interval that a span spends in one phase. A timeline draws it as a bar.
#[derive(Debug, Clone)]
pub struct Bar<'a> {
    pub span: &'a Span,
    pub phase: Phase,
    pub interval: Range<u64>,
}

impl Bar<'_> {
    /// Describes the phase, with the names of the tasks that it waits for.
    pub fn description(&self, run: &Run) -> String {
        let stretch = &self.span.stretch;
        let pause = stretch.pauses.iter().rfind(|pause| pause.since.0 <= self.interval.start);
        let (verb, on, more) = match (self.phase, pause) {
            (Phase::Blocked, Some(pause)) => ("blocked on", pause.awaited.clone(), pause.omitted),
            (Phase::Waiting, _) => {
                let edges = stretch.edges.iter().filter(|edge| edge.kind.delays_start());
                ("waits for", edges.map(|edge| edge.target).collect(), stretch.omitted_edges)
            }
            _ => return self.phase.text().into(),
        };
        match (on.first().map(|task| run.task_title(*task)), on.len() + more as usize) {
            (None, _) => self.phase.text().into(),
            (Some(only), 1) => format!("{verb} {only}"),
            (Some(first), all) => format!("{verb} {first} and {} more", all - 1),
        }
    }
}

/// The phases of a span, in order and without a gap.
pub fn phase_bars<'a>(run: &Run, span: &'a Span) -> Vec<Bar<'a>> {
    let stretch = &span.stretch;
    let end = stretch.finished_at.map_or(run.end_us, |at| at.0);
    let mut bars = Vec::new();
    let mut at = stretch.submitted_at.0.min(end);
    let mut until = |phase, moment: Option<Moment>| {
        let to = moment.map_or(end, |moment| moment.0).clamp(at, end);
        bars.extend((to > at).then_some(Bar { span, phase, interval: at..to }));
        at = to;
    };
    let depends = stretch.edges.iter().any(|edge| edge.kind.delays_start());
    match (stretch.ready_at, depends) {
        (Some(_), true) => until(Phase::Waiting, stretch.ready_at),
        (Some(_), false) => until(Phase::Delayed, stretch.ready_at),
        (None, true) if stretch.attempt.is_none() => until(Phase::Waiting, None),
        (None, _) => {}
    }
    until(Phase::Queued(span.queue_reason), stretch.assigned_at);
    let runs = match stretch.end_reason {
        Some(EndReason::Killed | EndReason::Bystander) => Phase::Killed,
        Some(EndReason::GivenUp | EndReason::Cancelled) => Phase::GivenUp,
        _ if stretch.failed_tasks > stretch.range.len() / 2 => Phase::Failing,
        _ => Phase::Running,
    };
    let has_begun = stretch.end_reason == Some(EndReason::Killed) || !stretch.pauses.is_empty();
    let started = stretch.started_at.or_else(|| stretch.assigned_at.filter(|_| has_begun));
    // The tasks of a chain are assigned together, and wait for each other on their worker.
    let is_link = stretch.ready_at.is_none()
        && stretch.edges.iter().any(|edge| edge.target.batch == stretch.batch);
    until(if depends && is_link { Phase::Waiting } else { Phase::Assigned }, started);
    let fetches = stretch.attempt.and_then(|(attempt, _)| run.fetch_intervals.get(&attempt));
    let fetches = fetches.into_iter().flatten();
    let fetches = fetches.map(|one| (Moment(one.start), Some(Moment(one.end)), Phase::Fetching));
    let pauses = stretch.pauses.iter().map(|pause| (pause.since, pause.until, Phase::Blocked));
    let mut breaks: Vec<_> = fetches.chain(pauses).collect();
    breaks.sort_unstable();
    for (from, to, phase) in breaks {
        until(runs, Some(from));
        until(phase, to);
    }
    until(runs, None);
    bars
}
