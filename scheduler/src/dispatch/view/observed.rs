//! What the leader has observed and the history has not taken yet. It is bounded: what is too much is left out.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::id::{JobId, TaskId};
use allhands_common::wire::history::{Details, Error, Event, Observation, QueuedFor, Span};
use allhands_common::wire::record::{Moment, Stretch};

/// About what one [`Details`] may have: a message holds four.
const DETAILS_BYTES_MAX: usize = 256 << 10;

/// About what may wait, of all jobs.
const BYTES_MAX: usize = 16 << 20;

/// Errors of a job that wait one by one. Those beyond are counted with the last of their kind.
const ERRORS_MAX: usize = 256;

/// What a span or an event takes besides its lists and texts, at most.
const ITEM_BYTES: usize = 192;

/// What a task takes that a span names.
const TASK_BYTES: usize = 32;

/// How tasks were given out.
#[derive(Debug, Clone, Copy)]
pub(in crate::dispatch) struct SpanPlacement {
    pub(in crate::dispatch) queued_for: QueuedFor,
    pub(in crate::dispatch) slots: u32,
}

#[derive(Debug, Default)]
pub(in crate::dispatch) struct Observed {
    jobs: BTreeMap<JobId, OfJob>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct OfJob {
    full: Vec<Details>,
    open: Details,
    open_bytes: usize,
    errors: Vec<(Moment, Error, u64)>,
    /// Where the last error of each kind is.
    kinds: BTreeMap<String, usize>,
}

impl Observed {
    pub(in crate::dispatch) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(in crate::dispatch) fn span(
        &mut self,
        job: JobId,
        stretch: Stretch,
        function: &str,
        parent: Option<TaskId>,
        SpanPlacement { queued_for, slots }: SpanPlacement,
    ) {
        let on: usize = stretch.pauses.iter().map(|pause| pause.on.len() + 1).sum();
        let Some(details) = self.room(job, TASK_BYTES * (stretch.edges.len() + on)) else { return };
        let known = details.functions.iter().rposition(|known| known == function);
        let function = known.unwrap_or_else(|| {
            details.functions.push(function.into());
            details.functions.len() - 1
        }) as u32;
        details.spans.push(Span { stretch, function, parent, queued_for, slots });
    }

    pub(in crate::dispatch) fn event(&mut self, job: JobId, at: Moment, event: Event) {
        let bytes = match &event {
            Event::Failed { error, .. } => error.call.len() + error.cause.len(),
            Event::Logged { line, .. } => line.bytes(),
            Event::Observed { what: Observation::Call { text, .. }, .. } => text.len(),
            Event::Observed { .. }
            | Event::Returned { .. }
            | Event::WorkerLost { .. }
            | Event::Unread => 0,
        };
        if let Some(details) = self.room(job, bytes) {
            details.events.push((at, event));
        }
    }

    /// So many tries have failed as this one.
    pub(in crate::dispatch) fn error(&mut self, job: JobId, at: Moment, error: Error, count: u64) {
        let (known, kind) = (self.jobs.entry(job).or_default(), error.kind());
        match known.kinds.get(&kind) {
            Some(last) if known.errors.len() >= ERRORS_MAX => known.errors[*last].2 += count,
            None if known.errors.len() >= 2 * ERRORS_MAX => known.open.is_cut = true,
            Some(_) | None => {
                known.kinds.insert(kind, known.errors.len());
                known.errors.push((at, error, count));
            }
        }
    }

    pub(in crate::dispatch) fn into_details(mut self) -> impl Iterator<Item = Details> {
        let errors = self.jobs.iter_mut().map(|(job, of)| (*job, core::mem::take(&mut of.errors)));
        for (job, errors) in errors.collect::<Vec<_>>() {
            for (at, error, count) in errors {
                self.event(job, at, Event::Failed { error, count });
            }
        }
        self.jobs.into_iter().flat_map(|(job, of)| {
            of.full.into_iter().chain([of.open]).map(move |details| Details { job, ..details })
        })
    }

    /// Where a span or an event with so many bytes of lists and texts goes.
    fn room(&mut self, job: JobId, bytes: usize) -> Option<&mut Details> {
        let known = self.jobs.entry(job).or_default();
        if self.bytes > BYTES_MAX {
            known.open.is_cut = true;
            return None;
        }
        if known.open_bytes > DETAILS_BYTES_MAX {
            known.full.push(core::mem::take(&mut known.open));
            known.open_bytes = 0;
        }
        known.open_bytes += ITEM_BYTES + bytes;
        self.bytes += ITEM_BYTES + bytes;
        Some(&mut known.open)
    }
}
