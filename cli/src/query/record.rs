//! The record of a job's task attempts, with counts of omitted entries. `--json` prints the record,
//! and `--timeline` and `--graph` draw it.

use allhands_common::execution::DependencyKind;
use allhands_common::id::{JobId, TaskId};
use allhands_common::wire::history::{Details, Span};
use allhands_common::wire::record::{Moment, Page, Stretch};
use allhands_history::{Run, State};
use serde::{Serialize, Serializer};

/// Everything that was recorded about a job. Times are on the cluster's clock.
#[derive(Debug)]
pub(crate) struct Record {
    /// The job's attempts. `run.end` is the time of the query, or the end of the last attempt if
    /// the record comes from the history.
    pub(super) run: Run,
    /// The number of older attempts that have been discarded.
    pub(super) dropped_attempts: u64,
    /// The number of ranges of waiting tasks that are not listed.
    pub(super) omitted_waiting: u64,
    is_from_history: bool,
}

impl Record {
    pub(super) fn from_history(mut run: Run) -> Self {
        let ends = run.spans.iter().filter_map(|span| span.stretch.finished_at);
        run.end_us = ends.max().unwrap_or_default().0;
        Self { run, dropped_attempts: 0, omitted_waiting: 0, is_from_history: true }
    }

    pub(super) fn from_pages(job: JobId, pages: Vec<Page>) -> Self {
        let dropped_attempts = pages.first().map_or(0, |first| first.dropped_stretches);
        let (now, omitted_waiting) =
            pages.last().map_or((0, 0), |last| (last.now.0, last.omitted_waiting));
        let mut run = Run::in_cluster_time(job, pages.into_iter().map(Details::from).collect());
        run.end_us = now;
        Self { run, dropped_attempts, omitted_waiting, is_from_history: false }
    }

    /// Returns the spans in display order. First come the attempts and the tasks that ended without
    /// running, in order of time. The waiting tasks follow.
    pub(super) fn ordered_spans(&self) -> Vec<&Span> {
        let mut rows: Vec<_> = self.run.spans.iter().collect();
        if self.is_from_history {
            rows.sort_by_key(|span| span.stretch.assigned_at.or(span.stretch.finished_at));
        }
        rows
    }
}

/// Whether a span's tasks are waiting for other tasks or for a free slot.
pub(super) fn is_waiting(span: &Span) -> bool {
    matches!(State::from_stretch(&span.stretch), State::Waiting | State::Queued)
}

impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { ref run, dropped_attempts, omitted_waiting, .. } = *self;
        let (waiting, attempts): (Vec<_>, _) =
            self.ordered_spans().into_iter().partition(|span| is_waiting(span));
        let [waiting, attempts] = [waiting, attempts]
            .map(|spans| spans.into_iter().map(|span| Row::new(run, span)).collect());
        let job = run.summary.job.0;
        let now_us = run.end_us;
        RecordJson {
            job,
            now_us,
            forgotten: dropped_attempts,
            attempts,
            waiting,
            more_waiting: omitted_waiting,
        }
        .serialize(serializer)
    }
}

#[derive(Serialize)]
struct RecordJson<'a> {
    job: u64,
    now_us: u64,
    forgotten: u64,
    attempts: Vec<Row<'a>>,
    waiting: Vec<Row<'a>>,
    more_waiting: u64,
}

/// The JSON form of a [`Span`]. Scripts depend on its field names.
#[derive(Serialize)]
struct Row<'a> {
    batch: String,
    start: u32,
    end: u32,
    function: &'a str,
    parent: Option<String>,
    attempt: Option<String>,
    worker: Option<String>,
    state: State,
    submitted_us: Moment,
    ready_us: Option<Moment>,
    assigned_us: Option<Moment>,
    started_us: Option<Moment>,
    blocked: Vec<BlockedInterval>,
    finished_us: Option<Moment>,
    committed_us: Option<Moment>,
    failed: u32,
    rounds: u32,
    run_us: u64,
    dependencies: Vec<Dependency>,
    more_dependencies: u32,
}

#[derive(Serialize)]
struct BlockedInterval {
    on: Vec<String>,
    more: u32,
    since_us: Moment,
    until_us: Option<Moment>,
}

#[derive(Serialize)]
struct Dependency {
    task: String,
    on: String,
    need: &'static str,
}

impl<'a> Row<'a> {
    fn new(run: &'a Run, span: &Span) -> Self {
        let stretch @ &Stretch {
            batch, range, attempt, failed_tasks, finished_rounds, run_us, ..
        } = &span.stretch;
        let blocked = stretch.pauses.iter().map(|pause| BlockedInterval {
            on: pause.awaited.iter().map(ToString::to_string).collect(),
            more: pause.omitted,
            since_us: pause.since,
            until_us: pause.until,
        });
        let dependencies = stretch.edges.iter().map(|edge| Dependency {
            task: TaskId { batch, index: edge.dependent_index }.to_string(),
            on: edge.target.to_string(),
            need: match edge.kind {
                DependencyKind::Value => "value",
                DependencyKind::ValueOrErr => "returned",
                DependencyKind::Completion => "end",
                DependencyKind::Handle => "handle",
            },
        });
        Self {
            batch: batch.to_string(),
            start: range.start,
            end: range.end,
            function: run.function_path(span),
            parent: span.parent.map(|parent| parent.to_string()),
            attempt: attempt.map(|(attempt, _)| attempt.to_string()),
            worker: attempt.map(|(_, worker)| run.worker_name(worker)),
            state: State::from_stretch(stretch),
            submitted_us: stretch.submitted_at,
            ready_us: stretch.ready_at,
            assigned_us: stretch.assigned_at,
            started_us: stretch.started_at,
            blocked: blocked.collect(),
            finished_us: stretch.finished_at,
            committed_us: stretch.committed_at,
            failed: failed_tasks,
            rounds: finished_rounds,
            run_us,
            dependencies: dependencies.collect(),
            more_dependencies: stretch.omitted_edges,
        }
    }
}
