//! Runs calls of a reduction, and reads their results as pieces.

use std::sync::Arc;
use std::task::Poll;

use allhands_calls::inbox::Arrived;
use allhands_calls::writer::{CALL_BYTES_MAX, STORED_SHARE};
use allhands_common::result_refs::Names;

use super::merged::{Merged, PassOn};
use super::piece::{Long, Piece};
use super::tree::TOGETHER;
use crate::cluster::Cluster;
use crate::error::{Error, Reason, Result, RunError};
use crate::function::call::Source;
use crate::parallel::intake::Intake;
use crate::parallel::iter::OnCluster;
use crate::parallel::run::{MapContext, Plan, Run};
use crate::parallel::{Options, fail};
use crate::payload::{Codec, Decode, Decoder};
use crate::progress::Display;
use crate::shared::{Shared, put};

/// A task stores a longer result, because the arguments of its calls are limited.
const IN_TASK_BYTES_MAX: usize = CALL_BYTES_MAX / TOGETHER / 2;

/// Calls on a cluster, whose results are read as pieces.
pub(super) struct Flow {
    /// `None` once the run was left to itself.
    cluster: Option<OnCluster>,
    calls: Intake,
    merged: Merged,
    display: Option<Display>,
    stop_after: Option<u32>,
}

/// A result that was read: its index, its handle if it is large, and its weight in bytes.
type Read = (usize, Option<Box<Long>>, usize);

impl Flow {
    pub(super) fn open(
        options: &Options,
        shared: MapContext,
        stop_after: Option<u32>,
        source: &mut dyn Source,
        pass_on: PassOn,
    ) -> Result<Self> {
        let plan = Plan { options, stop_after: None, errors_count: false, shared };
        let (cluster, calls) = (OnCluster::open(plan, false)?, Intake::new(source, false));
        cluster.run.outcomes.run.inbox.leave_large_on_workers(true);
        let display = options.display(calls.left(source));
        let merged = Merged::new(pass_on, &cluster.run.outcomes.run, options);
        Ok(Self { cluster: Some(cluster), calls, merged, display, stop_after })
    }

    /// The cluster of the calls. `None` in a task.
    pub(super) fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()?.run.outcomes.run.backend.cluster()
    }

    /// Waits for the next result. Returns it with its index and its weight.
    pub(super) fn next<R>(
        &mut self,
        source: &mut dyn Source,
        decoder: Decoder<R>,
    ) -> Result<Option<(usize, Piece<R>, usize)>> {
        let (read, value) = decoder.lend(|decode| self.read(source, decode));
        Ok(read?.map(|(index, large, bytes)| {
            let piece = large.map(Piece::Long).or_else(|| value.map(Piece::Value));
            (index, piece.expect("an outcome without an error has a value"), bytes)
        }))
    }

    /// Gives the next result to `decode`, unless it is large. After a failure, reading continues until the limit of failures is reached.
    fn read(&mut self, source: &mut dyn Source, decode: Decode<'_>) -> Result<Option<Read>> {
        let Some(cluster) = &mut self.cluster else { return Ok(None) };
        let (mut first, mut failures) = (None, 0);
        loop {
            let (mut large, mut weight) = (None, 0);
            let read = &mut |run: &Run, arrived: &Arrived, row, index| {
                large = left(arrived, row).map(Ok);
                if large.is_some() {
                    return Ok(());
                }
                run.read(arrived, row, index, &mut |codec, bytes| {
                    weight = bytes.len();
                    if weight > IN_TASK_BYTES_MAX
                        && run.backend.is_task()
                        && !has_arrays(arrived, row)
                    {
                        large = Some(put(bytes).map(|bytes| Long { codec: codec.byte(), bytes }));
                        return Ok(());
                    }
                    decode(codec, bytes)
                })
            };
            match cluster.step(&mut self.calls, &mut (&mut self.merged, &mut *source), read) {
                Poll::Pending => {
                    cluster.run.outcomes.run.show(&mut self.display);
                    cluster.run.wait(self.display.as_ref().map(Display::until_next_update));
                }
                Poll::Ready(Some((_, Ok(())))) if first.is_some() => {}
                Poll::Ready(Some((index, Ok(())))) => {
                    let large = large.transpose()?.map(Box::new);
                    let weight = large.as_ref().map_or(weight, |it| it.bytes.len() / STORED_SHARE);
                    return Ok(Some((index, large, weight)));
                }
                Poll::Ready(Some((_, Err(error)))) => {
                    failures += 1;
                    let is_over = cluster.run.outcomes.run.cluster_error().is_some();
                    let first = first.get_or_insert(error).clone();
                    if is_over || self.stop_after.is_some_and(|most| failures >= most.into()) {
                        let many = Reason::TooMany { failures, first: first.clone() };
                        let is_one = is_over || failures == 1;
                        return Err(if is_one { RunError::from(first) } else { fail(many) }.into());
                    }
                }
                Poll::Ready(None) => {
                    cluster.run.outcomes.run.show_end(self.display.take());
                    let error = first.map(Error::from).or_else(|| self.merged.refused.take());
                    return error.map_or(Ok(None), Err);
                }
            }
        }
    }

    /// Ends the run after a failure. With `lets_run`, the remaining calls are sent, and go on without a reader.
    pub(super) fn fail(&mut self, source: &mut dyn Source, lets_run: bool) {
        let Some(mut cluster) = self.cluster.take() else { return };
        let skip = &mut |_: &Run, _: &Arrived, _, _| Ok(());
        cluster.run.open_window();
        while lets_run && !self.calls.is_closed() && !cluster.run.is_done() {
            if cluster
                .step(&mut self.calls, &mut (&mut self.merged, &mut *source), skip)
                .is_pending()
                && !self.calls.is_closed()
            {
                cluster.run.wait(None);
            }
        }
        let run = &cluster.run.outcomes.run;
        run.note_failed();
        let is_task = run.backend.is_task();
        let mut drain = move || {
            while !cluster.run.is_done() {
                if cluster.run.outcomes.next(&mut |_, _| Ok(())).is_none() && !cluster.run.is_done()
                {
                    cluster.run.wait(None);
                }
            }
        };
        match (lets_run, is_task) {
            (false, _) => {}
            // Only a task's own thread gets the outcomes of its calls.
            (true, true) => drain(),
            // If the thread cannot start, the calls are cancelled.
            (true, false) => _ = std::thread::Builder::new().spawn(drain),
        }
    }
}

/// The handle of the large result in `row`, if that has stayed on its worker.
fn left(arrived: &Arrived, row: u32) -> Option<Long> {
    let mapping = arrived.outcomes.left(row)?;
    let bytes = Shared::new(Arc::clone(mapping), 0, &[mapping.content().bytes()]).ok()?;
    Some(Long { codec: Codec::from_byte(arrived.outcomes.codec())?.byte(), bytes })
}

/// Whether the result in `row` has handles on arrays. A call keeps those only if it encodes them itself.
fn has_arrays(arrived: &Arrived, row: u32) -> bool {
    let names = arrived.outcomes.names(row).map(Names::read);
    names.is_some_and(|names| !names.is_ok_and(|names| names.contents.is_empty()))
}
