//! Decodes outcomes into values and errors. A successful task costs only its decoding: details such
//! as arguments and worker names are gathered only for failures.

use std::sync::atomic::Ordering;

use allhands_calls::arrays::mapping::map_encoded_reference;
use allhands_calls::inbox::{ArrivedSegment, PendingSegment};
use allhands_calls::platform::PrivateMap;
use allhands_calls::promise::error_text_of;
use allhands_common::batch_end::BatchEnd;
use allhands_common::codec;
use allhands_common::execution::TASK_ID_BYTES;
use allhands_common::failure::{Cause, Failed};
use allhands_common::segment::{
    ARITY_MAX, DONE, ERROR, FAILED, FORWARDED, STORED, Segment, split_argument_tag,
};
use bytes::Bytes;

use super::run::{OpenBatch, Run};
use crate::error::{Error, TaskError, TaskErrorKind, batch_end_error};
use crate::payload::{Codec, DecodeFn};

impl Run {
    /// Passes the value in `row` of a segment to `decode`. `index` is the task's index in the whole
    /// run.
    #[inline]
    pub(super) fn read_value(
        &self,
        arrived: &ArrivedSegment,
        row: u32,
        index: usize,
        decode: DecodeFn<'_>,
    ) -> Result<(), TaskError> {
        if self.cached_calls.has_stale_checks()
            && let Some(read) = self.read_resubmitted(index, decode)
        {
            return read.map_err(|kind| self.row_error(arrived, row, index, kind));
        }
        self.read_segment_value(arrived, row, index, decode)
    }

    /// Like [`read_value`](Self::read_value), but always reads the value in the segment, even if it
    /// is stale and its call was resubmitted.
    #[inline]
    pub(super) fn read_segment_value(
        &self,
        arrived: &ArrivedSegment,
        row: u32,
        index: usize,
        decode: DecodeFn<'_>,
    ) -> Result<(), TaskError> {
        let outcomes = &arrived.outcomes;
        let read = match (outcomes.tag_and_value(row), Codec::from_byte(outcomes.codec())) {
            (Some((DONE | FAILED, bytes)), Some(codec)) => outcomes
                .decode_value(bytes, |bytes| decode(codec, bytes))
                .map_err(|error| undecodable_error(&error)),
            (Some((FORWARDED, bytes)), Some(codec)) => {
                let handle = bytes.get(TASK_ID_BYTES..).unwrap_or_default();
                outcomes
                    .decode_value(handle, |bytes| decode(codec, bytes))
                    .map_err(|error| undecodable_error(&error))
            }
            (Some((STORED, reference)), Some(codec)) => {
                self.read_blob_value(arrived, codec, decode, reference)
            }
            _ => return Err(self.decode_failure(arrived, row, index)),
        };
        read.map_err(|kind| self.row_error(arrived, row, index, kind))
    }

    /// Maps the large result that is stored in the blob `reference`, and passes its bytes to
    /// `decode`.
    #[cold]
    fn read_blob_value(
        &self,
        arrived: &ArrivedSegment,
        codec: Codec,
        decode: DecodeFn<'_>,
        reference: &[u8],
    ) -> Result<(), TaskErrorKind> {
        let mut decode = |bytes: &[u8]| {
            arrived
                .outcomes
                .decode_value(bytes, |bytes| decode(codec, bytes))
                .map_err(|error| undecodable_error(&error))
        };
        if self.backend.is_inside_task() {
            return decode(
                map_encoded_reference(reference).map_err(TaskErrorKind::Ended)?.mapped_bytes(),
            );
        }
        decode(
            &arrived
                .outcomes
                .map_large_result(reference)
                .map_err(|error| undecodable_error(&error))?,
        )
    }

    /// Maps the large result in `row` copy-on-write. `None` if the result is not in a store, or
    /// cannot be mapped.
    pub(super) fn map_blob_value(&self, arrived: &ArrivedSegment, row: u32) -> Option<PrivateMap> {
        let (_, reference) =
            arrived.outcomes.tag_and_value(row).filter(|(tag, _)| *tag == STORED)?;
        if self.backend.is_inside_task() {
            let lent = map_encoded_reference(reference).ok()?;
            return lent.map_private(&(0..lent.mapped_len())).ok();
        }
        arrived.outcomes.large_result_file(reference).ok()?.map_private().ok()
    }

    /// Decodes the error of the task in `row`. The task either has no value, or returned an `Err`
    /// that counts as a failure.
    #[cold]
    pub(super) fn decode_failure(
        &self,
        arrived: &ArrivedSegment,
        row: u32,
        index: usize,
    ) -> TaskError {
        let codec = Codec::from_byte(arrived.outcomes.codec());
        match (arrived.outcomes.tag_and_value(row), codec) {
            (Some((ERROR, bytes)), _) => match codec::decode::<Failed>(bytes) {
                Ok(Failed { cause, worker, attempt, tries }) => self
                    .row_error(arrived, row, index, TaskErrorKind::Ended(cause))
                    .with_attempt(worker, attempt, tries)
                    .with_worker_name(self.worker_name(worker))
                    .with_stack(error_text_of(&arrived.outcomes, row)),
                Err(error) => self.row_error(arrived, row, index, undecodable_error(&error)),
            },
            (Some((FAILED, bytes)), Some(codec)) => {
                let bytes = Bytes::copy_from_slice(bytes);
                self.row_error(arrived, row, index, TaskErrorKind::failed(bytes, codec))
            }
            _ => {
                let damaged = "it is damaged, or comes from another release of allhands";
                let kind = TaskErrorKind::Undecodable { message: damaged.into() };
                self.row_error(arrived, row, index, kind)
            }
        }
    }

    /// Finds the failed task with the lowest index among `arrived`. Returns its error, its segment
    /// and its row.
    pub(super) fn first_failure<'a>(
        &self,
        arrived: impl IntoIterator<Item = &'a ArrivedSegment>,
    ) -> Option<(TaskError, &'a ArrivedSegment, u32)> {
        let errors_count = self.inbox.rules().err_is_failure;
        let mut first: Option<(usize, &ArrivedSegment, u32)> = None;
        for arrived in arrived {
            for (tag, rows) in arrived.outcomes.tag_ranges() {
                let fails = tag == ERROR || (tag == FAILED && errors_count);
                let indices = &self.parts[arrived.part as usize].call_indices;
                let index = indices.call_index(arrived.range.start + rows.start);
                if fails && first.is_none_or(|(before, ..)| index < before) {
                    first = Some((index, arrived, rows.start));
                }
            }
        }
        first.map(|(index, arrived, row)| (self.decode_failure(arrived, row, index), arrived, row))
    }

    #[cold]
    fn row_error(
        &self,
        arrived: &ArrivedSegment,
        row: u32,
        index: usize,
        kind: TaskErrorKind,
    ) -> TaskError {
        let task = arrived.range.start + row;
        let pending = arrived.arguments.iter().find(|pending| pending.range.contains(task));
        self.task_error(arrived.part, task, index, pending, kind)
    }

    /// The error for a task whose batch ended without an outcome for it.
    #[cold]
    pub(super) fn missing_outcome_error(&self, part: u32, task: u32) -> TaskError {
        let inbox_state = self.inbox.lock_state();
        let end = inbox_state
            .ended_parts
            .iter()
            .find(|(ended, _)| *ended == part)
            .map(|(_, end)| end.clone());
        let pending = inbox_state
            .pending_arguments
            .get(part as usize)
            .and_then(|pending| pending.segment_of(task));
        drop(inbox_state);
        let index = self.parts[part as usize].call_indices.call_index(task);
        let failed = match end {
            Some(BatchEnd::Complete { remaining_tasks_error: Some(failed) }) => failed,
            _ => {
                let reason = "the `Parallel` call ended before this task finished".to_owned();
                let cause = Cause::Cancelled { reason };
                Failed { cause, worker: None, attempt: None, tries: 0 }
            }
        };
        let Failed { cause, worker, attempt, tries } = failed;
        // Report the deadline that the user set. A batch that was opened later was given only the
        // remaining time.
        let cause = match (cause, self.deadline_ms()) {
            (Cause::DeadlinePassed { .. }, Some(limit_ms)) => Cause::DeadlinePassed { limit_ms },
            (cause, _) => cause,
        };
        self.task_error(part, task, index, pending.as_ref(), TaskErrorKind::Ended(cause))
            .with_attempt(worker, attempt, tries)
            .with_worker_name(self.worker_name(worker))
    }

    fn task_error(
        &self,
        part: u32,
        task: u32,
        index: usize,
        pending: Option<&PendingSegment>,
        kind: TaskErrorKind,
    ) -> TaskError {
        self.inbox.has_read_failure.store(true, Ordering::Relaxed);
        let OpenBatch { functions, defaults, .. } = &self.parts[part as usize];
        let found = pending.and_then(|pending| {
            let segment = Segment::parse(pending.arguments.clone()).ok()?;
            let codec = Codec::from_byte(segment.codec())?;
            let mut strings = [&[][..]; ARITY_MAX];
            let (tag, arity) = segment.row(task - pending.range.start, &mut strings)?;
            let (function, stand_ins) = split_argument_tag(tag);
            let entry = *functions.get(usize::from(function))?;
            Some((
                defaults.batch_context.label(entry),
                entry.arguments_text(codec, &strings[..arity], stand_ins),
            ))
        });
        let (function, arguments) = found.unwrap_or_else(|| {
            let label = functions
                .first()
                .map(|entry| defaults.batch_context.label(entry))
                .unwrap_or_default();
            (label, "(arguments no longer available)".into())
        });
        TaskError::new(index, function, arguments, kind)
    }

    /// The cluster error that ended the whole call, if any.
    pub(super) fn cluster_error(&self) -> Option<Error> {
        let inbox_state = self.inbox.lock_state();
        inbox_state.ended_parts.iter().find_map(|(_, end)| batch_end_error(end))
    }
}

fn undecodable_error(error: &dyn std::fmt::Display) -> TaskErrorKind {
    TaskErrorKind::Undecodable { message: error.to_string() }
}
