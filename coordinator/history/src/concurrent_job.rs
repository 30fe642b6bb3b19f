//! Describes another job that competed for slots with the job being viewed.

use std::ops::Range;

use allhands_common::wire::history::Summary;

use crate::run::Run;
use crate::tracks::Tracks;

/// The intervals in which another job occupied slots, on the time axis of the job being viewed.
#[derive(Debug)]
pub struct ConcurrentJob {
    /// The job's display name, or `None` if the viewer may not see that job.
    pub name: Option<String>,
    /// The intervals, each with the number of slots occupied.
    pub(crate) busy_intervals: Vec<(Range<u64>, u32)>,
}

impl ConcurrentJob {
    /// Computes the slot usage of `other` on the time axis of `run`.
    pub fn from_run(other: &Run, run: &Run) -> Self {
        let shift = |at| to_run_time(at, &other.summary, run);
        let tracks = Tracks::from_run(other);
        let bars = tracks.slots.iter().flat_map(|track| &track.bars);
        let mut busy_intervals: Vec<_> =
            bars.map(|bar| (shift(bar.interval.start)..shift(bar.interval.end), 1)).collect();
        if other.is_truncated {
            let recorded = busy_intervals.iter().map(|(during, _)| during.end).max();
            busy_intervals
                .push((recorded.unwrap_or_else(|| shift(0))..shift(other.end_us), run.peak_slots));
        }
        busy_intervals.retain(|(during, _)| !during.is_empty());
        Self { name: Some(display_name(&other.summary)), busy_intervals }
    }

    /// Estimates the usage of a job whose record is too large to read. Such a job is assumed to use
    /// every slot.
    pub fn estimated(other: &Summary, run: &Run) -> Self {
        let end = other
            .ended_ms
            .map_or(run.end_us, |_| to_run_time(other.duration_ms(0) * 1000, other, run));
        Self {
            name: Some(display_name(other)),
            busy_intervals: vec![(to_run_time(0, other, run)..end, run.peak_slots)],
        }
    }

    /// The total time for which the job occupied slots, in slot-microseconds.
    pub(crate) fn slot_us(&self) -> u64 {
        let each = self
            .busy_intervals
            .iter()
            .map(|(during, slots)| (during.end - during.start) * u64::from(*slots));
        each.sum()
    }
}

/// Whether two jobs have run at the same time.
pub fn overlap(one: &Summary, other: &Summary) -> bool {
    let is_before = |a: &Summary, b: &Summary| a.ended_ms.is_some_and(|at| at <= b.started_ms);
    one.job != other.job && !is_before(one, other) && !is_before(other, one)
}

/// Converts a time in `other` to the time axis of `run`, clamped to the duration of `run`.
fn to_run_time(at: u64, other: &Summary, run: &Run) -> u64 {
    (at + other.started_ms * 1000).saturating_sub(run.summary.started_ms * 1000).min(run.end_us)
}

fn display_name(job: &Summary) -> String {
    format!("job {} ({})", job.job, job.name)
}
