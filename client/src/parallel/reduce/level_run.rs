//! Runs the calls of one level of a reduction, and reads each result as a value or a handle.

use std::task::Poll;

use allhands_calls::inbox::ArrivedSegment;
use allhands_calls::writer::{CALL_BYTES_MAX, STORED_WEIGHT_DIVISOR};
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::DONE;
use bytes::Bytes;

use super::operand::{Long, Operand};
use super::tree::FAN_IN;
use crate::backend::Link;
use crate::cluster::Cluster;
use crate::error::{Result, RunError};
use crate::function::call::CallSource;
use crate::parallel::Options;
use crate::parallel::intake::CallReader;
use crate::parallel::iter::ClusterEngine;
use crate::parallel::run::{BatchContext, Run, RunConfig};
use crate::payload::handle::may_contain_handle;
use crate::payload::{DecodeFn, Decoder};
use crate::progress::ProgressDisplay;
use crate::shared::put;

/// When a reduction runs inside a task, a result above this size is stored as a blob. Otherwise a
/// group of results could exceed the size limit on arguments.
const IN_TASK_RESULT_BYTES_MAX: usize = CALL_BYTES_MAX / FAN_IN / 2;

/// The program decodes a result of up to this size, and passes a longer one on as it is.
const DECODED_BYTES_MAX: usize = 256;

/// The running calls of one level of the reduction tree. Each result is read as a value or, if
/// large, as a handle.
pub(super) struct LevelRun {
    /// This is `None` after `fail` has ended the run.
    engine: Option<ClusterEngine>,
    calls: CallReader,
    display: Option<ProgressDisplay>,
}

/// A result that was not decoded.
enum Undecoded {
    Long(Long),
    Encoded(u8, Bytes),
}

/// A result's index, the result unless it was decoded, and the bytes that it counts towards the
/// buffer limit.
type ResultInfo = (usize, Option<Undecoded>, usize);

impl LevelRun {
    pub(super) fn open(
        options: &Options,
        batch_context: BatchContext,
        source: &mut dyn CallSource,
    ) -> Result<Self> {
        let plan = RunConfig { options, failure_limit: None, err_is_failure: false, batch_context };
        let cluster = ClusterEngine::open(plan, false)?;
        let calls = CallReader::new(source, false);
        cluster.run.outcomes.run.inbox.set_defer_large_results(true);
        let display = options.progress_display(calls.remaining(source));
        Ok(Self { engine: Some(cluster), calls, display })
    }

    /// The cluster of the calls. `None` in a task.
    pub(super) fn cluster(&self) -> Option<&Cluster> {
        self.engine.as_ref()?.run.outcomes.run.backend.cluster()
    }

    /// Waits for the next result. Returns its index, the result, and the bytes that it counts
    /// towards the buffer limit.
    pub(super) fn next<R>(
        &mut self,
        source: &mut dyn CallSource,
        decoder: Decoder<R>,
    ) -> Result<Option<(usize, Operand<R>, usize)>> {
        let (read, value) = decoder.with_decode_callback(|decode| self.read_next(source, decode));
        Ok(read?.map(|(index, undecoded, bytes)| {
            let operand = match undecoded {
                Some(Undecoded::Long(long)) => Operand::Long(Box::new(long)),
                Some(Undecoded::Encoded(codec, encoded)) => Operand::Encoded(codec, encoded),
                None => Operand::Value(value.expect("an outcome without an error has a value")),
            };
            (index, operand, bytes)
        }))
    }

    /// Gives the next result to `decode`, unless it is large.
    fn read_next(
        &mut self,
        source: &mut dyn CallSource,
        decode: DecodeFn<'_>,
    ) -> Result<Option<ResultInfo>> {
        let Some(cluster) = &mut self.engine else { return Ok(None) };
        loop {
            let mut large = None;
            let mut encoded = None;
            let mut weight = 0;
            let read = &mut |run: &Run, arrived: &ArrivedSegment, row, index| {
                large = Long::of_row(&arrived.outcomes, row).map(Ok);
                if large.is_some() {
                    return Ok(());
                }
                run.read_value(arrived, row, index, &mut |codec, bytes| {
                    weight = bytes.len();
                    if weight > IN_TASK_RESULT_BYTES_MAX
                        && run.backend.is_inside_task()
                        && !has_arrays(arrived, row)
                    {
                        large = Some(put(bytes).map(|bytes| Long { codec: codec.byte(), bytes }));
                        return Ok(());
                    }
                    if weight > DECODED_BYTES_MAX && is_plain_data(run, arrived, row, bytes) {
                        let copy = Bytes::copy_from_slice(bytes);
                        encoded = Some(Undecoded::Encoded(codec.byte(), copy));
                        return Ok(());
                    }
                    decode(codec, bytes)
                })
            };
            let next = cluster.try_advance(&mut self.calls, source, read);
            if let (Poll::Ready(Some((index, _))), Some(display)) = (&next, &self.display) {
                display.note_outcome(*index);
            }
            match next {
                Poll::Pending => {
                    cluster.run.outcomes.run.show_progress(&mut self.display);
                    let timeout = self.display.as_ref().map(ProgressDisplay::until_next_update);
                    cluster.run.wait(cluster.run.until_growth_check(timeout));
                }
                Poll::Ready(Some((index, Ok(())))) => {
                    let large = large.transpose()?;
                    let weight =
                        large.as_ref().map_or(weight, |it| it.bytes.len() / STORED_WEIGHT_DIVISOR);
                    return Ok(Some((index, large.map(Undecoded::Long).or(encoded), weight)));
                }
                Poll::Ready(Some((_, Err(error)))) => return Err(RunError::from(error).into()),
                Poll::Ready(None) => {
                    cluster.run.outcomes.run.finish_progress(self.display.take());
                    return Ok(None);
                }
            }
        }
    }

    /// Ends the run after a failure, and cancels its calls.
    pub(super) fn fail(&mut self) {
        if let Some(cluster) = self.engine.take() {
            cluster.run.outcomes.run.mark_failed();
        }
    }
}

/// Whether the result in `row`, which has these `bytes`, is no `Err` and has no handles. The next
/// call keeps an array or an execution alive only if it has encoded the handle itself.
fn is_plain_data(run: &Run, arrived: &ArrivedSegment, row: u32, bytes: &[u8]) -> bool {
    let Some(cluster) = run.backend.link().map(Link::id) else { return false };
    arrived.outcomes.tag_and_value(row).is_some_and(|(tag, _)| tag == DONE)
        && !has_arrays(arrived, row)
        && !may_contain_handle(bytes, cluster)
}

/// Whether the result in `row` contains handles on arrays. Such a result cannot be passed on as raw
/// bytes, because the next call keeps an array alive only if it has encoded the handle itself.
fn has_arrays(arrived: &ArrivedSegment, row: u32) -> bool {
    let names = arrived.outcomes.result_refs(row).map(ResultRefs::decode);
    names.is_some_and(|names| !names.is_ok_and(|names| names.referenced_data.is_empty()))
}
