//! A bounded buffer of observations that the history has not taken yet. Excess items are dropped.

use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::id::{JobId, TaskId};
use allhands_common::wire::history::{Details, Error, Event, Observation, QueueReason, Span};
use allhands_common::wire::record::{Moment, Stretch};

use allhands_common::sorted::SortedMap;

/// Approximate size limit of one [`Details`]. A message holds four.
const DETAILS_BYTES_MAX: usize = 256 << 10;

/// Approximate size limit of the buffer, for all jobs.
const BYTES_MAX: usize = 16 << 20;

/// Number of errors per job that are buffered singly. Further ones are counted with the last of
/// their kind.
const ERRORS_MAX: usize = 256;

/// Maximum size of a span or event without its lists and texts.
const ITEM_BYTES: usize = 192;

/// Size of a task id in a span.
const TASK_BYTES: usize = 32;

/// What a span's tasks queued for, and how many slots they got.
#[derive(Debug, Clone, Copy)]
pub(in crate::dispatch) struct SpanPlacement {
    pub(in crate::dispatch) queued_for: QueueReason,
    pub(in crate::dispatch) slots: u32,
}

#[derive(Debug, Default)]
pub(in crate::dispatch) struct HistoryBuffer {
    jobs: SortedMap<JobId, JobBuffer>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct JobBuffer {
    full_details: Vec<Details>,
    current: Details,
    current_bytes: usize,
    errors: Vec<(Moment, Error, u64)>,
    /// Index in `errors` of the last error of each kind.
    last_error_by_kind: SortedMap<String, usize>,
}

impl HistoryBuffer {
    pub(in crate::dispatch) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(in crate::dispatch) fn push_span(
        &mut self,
        job: JobId,
        stretch: Stretch,
        function: &str,
        parent: Option<TaskId>,
        SpanPlacement { queued_for: queue_reason, slots }: SpanPlacement,
    ) {
        let on: usize = stretch.pauses.iter().map(|pause| pause.awaited.len() + 1).sum();
        let Some(details) = self.reserve(job, TASK_BYTES * (stretch.edges.len() + on)) else {
            return;
        };
        let other = details.functions.iter().rposition(|other| other == function);
        let function = other.unwrap_or_else(|| {
            details.functions.push(function.into());
            details.functions.len() - 1
        }) as u32;
        details.spans.push(Span { stretch, function, parent, queue_reason, slots });
    }

    pub(in crate::dispatch) fn push_event(&mut self, job: JobId, at: Moment, event: Event) {
        let bytes = match &event {
            Event::Failed { error, .. } => error.call.len() + error.cause.len(),
            Event::Logged { line, .. } => line.bytes(),
            Event::Observed { observation: Observation::Call { text, .. }, .. } => text.len(),
            Event::Observed { .. }
            | Event::Returned { .. }
            | Event::WorkerLost { .. }
            | Event::ResultsUnread => 0,
        };
        if let Some(details) = self.reserve(job, bytes) {
            details.events.push((at, event));
        }
    }

    /// Adds `count` tries that failed with this error.
    pub(in crate::dispatch) fn push_error(
        &mut self,
        job: JobId,
        at: Moment,
        error: Error,
        count: u64,
    ) {
        let observed = self.jobs.entry(job).or_default();
        let kind = error.grouping_key();
        match observed.last_error_by_kind.get(&kind) {
            Some(last) if observed.errors.len() >= ERRORS_MAX => observed.errors[*last].2 += count,
            None if observed.errors.len() >= 2 * ERRORS_MAX => observed.current.is_truncated = true,
            Some(_) | None => {
                observed.last_error_by_kind.insert(kind, observed.errors.len());
                observed.errors.push((at, error, count));
            }
        }
    }

    pub(in crate::dispatch) fn into_details(mut self) -> impl Iterator<Item = Details> {
        let errors = self.jobs.iter_mut().map(|(job, of)| (*job, core::mem::take(&mut of.errors)));
        for (job, errors) in errors.collect::<Vec<_>>() {
            for (at, error, count) in errors {
                self.push_event(job, at, Event::Failed { error, count });
            }
        }
        self.jobs.into_iter().flat_map(|(job, of)| {
            of.full_details
                .into_iter()
                .chain([of.current])
                .map(move |details| Details { job, ..details })
        })
    }

    /// Reserves room for a span or event with `bytes` of lists and texts. `None` if the buffer is
    /// full.
    fn reserve(&mut self, job: JobId, bytes: usize) -> Option<&mut Details> {
        let observed = self.jobs.entry(job).or_default();
        if self.bytes > BYTES_MAX {
            observed.current.is_truncated = true;
            return None;
        }
        if observed.current_bytes > DETAILS_BYTES_MAX {
            observed.full_details.push(core::mem::take(&mut observed.current));
            observed.current_bytes = 0;
        }
        observed.current_bytes += ITEM_BYTES + bytes;
        self.bytes += ITEM_BYTES + bytes;
        Some(&mut observed.current)
    }
}
