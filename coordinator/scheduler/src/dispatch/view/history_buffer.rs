//! A bounded buffer of task spans and events that wait to be written to the job history. Excess
//! items are dropped.

use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::id::{JobId, TaskId};
use allhands_common::wire::history::{Details, Error, Event, Observation, QueueReason, Span};
use allhands_common::wire::record::{Moment, Stretch};

use allhands_common::sorted::SortedMap;

/// Approximate size limit of one [`Details`], chosen so that four fit in a message.
const DETAILS_BYTES_MAX: usize = 256 << 10;

/// Approximate size limit of the buffer, for all jobs.
const BUFFER_BYTES_MAX: usize = 16 << 20;

/// How many errors per job are buffered individually. A further error only increments the count of
/// the last buffered error of the same kind.
const ERRORS_PER_JOB_MAX: usize = 256;

/// Maximum size of a span or event without its lists and texts.
const ITEM_OVERHEAD_BYTES: usize = 192;

/// Size of a task id in a span.
const TASK_ID_BYTES: usize = 32;

/// Which limit the tasks of a timeline span had to wait for, and how many slots they got.
#[derive(Debug, Clone, Copy)]
pub(in crate::dispatch) struct SpanPlacement {
    pub(in crate::dispatch) queued_for: QueueReason,
    pub(in crate::dispatch) slots: u32,
}

#[derive(Debug, Default)]
pub(in crate::dispatch) struct HistoryBuffer {
    jobs: SortedMap<JobId, JobBuffer>,
    total_bytes: usize,
}

#[derive(Debug, Default)]
struct JobBuffer {
    filled_chunks: Vec<Details>,
    current_chunk: Details,
    current_chunk_bytes: usize,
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
        let Some(details) = self.reserve(job, TASK_ID_BYTES * (stretch.edges.len() + on)) else {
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
        let buffer = self.jobs.entry(job).or_default();
        let kind = error.grouping_key();
        match buffer.last_error_by_kind.get(&kind) {
            Some(last) if buffer.errors.len() >= ERRORS_PER_JOB_MAX => {
                buffer.errors[*last].2 += count
            }
            None if buffer.errors.len() >= 2 * ERRORS_PER_JOB_MAX => {
                buffer.current_chunk.is_truncated = true
            }
            Some(_) | None => {
                buffer.last_error_by_kind.insert(kind, buffer.errors.len());
                buffer.errors.push((at, error, count));
            }
        }
    }

    pub(in crate::dispatch) fn into_details(mut self) -> impl Iterator<Item = Details> {
        let errors =
            self.jobs.iter_mut().map(|(job, buffer)| (*job, core::mem::take(&mut buffer.errors)));
        for (job, errors) in errors.collect::<Vec<_>>() {
            for (at, error, count) in errors {
                self.push_event(job, at, Event::Failed { error, count });
            }
        }
        self.jobs.into_iter().flat_map(|(job, buffer)| {
            buffer
                .filled_chunks
                .into_iter()
                .chain([buffer.current_chunk])
                .map(move |details| Details { job, ..details })
        })
    }

    /// Reserves room for a span or event with `bytes` of lists and texts. `None` if the buffer is
    /// full.
    fn reserve(&mut self, job: JobId, bytes: usize) -> Option<&mut Details> {
        let buffer = self.jobs.entry(job).or_default();
        if self.total_bytes > BUFFER_BYTES_MAX {
            buffer.current_chunk.is_truncated = true;
            return None;
        }
        if buffer.current_chunk_bytes > DETAILS_BYTES_MAX {
            buffer.filled_chunks.push(core::mem::take(&mut buffer.current_chunk));
            buffer.current_chunk_bytes = 0;
        }
        buffer.current_chunk_bytes += ITEM_OVERHEAD_BYTES + bytes;
        self.total_bytes += ITEM_OVERHEAD_BYTES + bytes;
        Some(&mut buffer.current_chunk)
    }
}
