//! What each slot of each worker did. Workers do not report in which slot a task ran, so this
//! module assigns tasks to tracks.

use std::collections::BTreeMap;

use allhands_common::id::WorkerId;
use allhands_common::limit::{HEARTBEAT_MS, RANGE_TARGET_MS};
use allhands_common::wire::record::EndReason;

use crate::phase::{Bar, Phase, phase_bars};
use crate::run::Run;

/// Workers report outcomes up to this many microseconds late. So tasks that seem to overlap by less
/// than this are assumed to have run one after the other.
const REPORT_DELAY_US: u64 = (HEARTBEAT_MS + RANGE_TARGET_MS) * 1000;

/// Limit on the tracks of one worker, which may run more threads than it has slots.
const TRACKS_MAX: usize = 1024;

/// One slot of a worker.
#[derive(Debug)]
pub struct Track<'a> {
    pub worker: WorkerId,
    /// The slot's number on its worker, starting at 1.
    pub number: usize,
    /// The slot's bars, sorted by time and without overlaps.
    pub bars: Vec<Bar<'a>>,
}

/// All timeline bars of a job, grouped by the slot that they occupy or by their reason for waiting.
#[derive(Debug, Default)]
pub struct Tracks<'a> {
    /// When the program of `allhands run` ran on each worker. It takes no slot.
    pub program: BTreeMap<WorkerId, Vec<Bar<'a>>>,
    /// One track for each slot, sorted by the worker's name.
    pub slots: Vec<Track<'a>>,
    /// The bars that take no slot, in the order of their starts.
    pub waits: BTreeMap<Phase, Vec<Bar<'a>>>,
}

impl<'a> Tracks<'a> {
    pub fn from_run(run: &'a Run) -> Self {
        let mut all = Self::default();
        let mut workers = BTreeMap::<_, Vec<_>>::new();
        for bar in run.spans_by_task().flat_map(|span| phase_bars(run, span)) {
            match bar.span.stretch.attempt.filter(|_| bar.phase.occupies_slot()) {
                Some((_, worker)) if run.is_program(bar.span) => {
                    all.program.entry(worker).or_default().push(bar);
                }
                None if run.is_program(bar.span) => {}
                Some((_, worker)) => workers.entry(worker).or_default().push(bar),
                None => all.waits.entry(bar.phase).or_default().push(bar),
            }
        }
        for bars in
            workers.values_mut().chain(all.waits.values_mut()).chain(all.program.values_mut())
        {
            bars.sort_unstable_by_key(|bar| (bar.interval.start, bar.interval.end));
        }
        for (worker, bars) in workers {
            let slots = run.workers.get(&worker).map_or(1, |info| info.slots as usize);
            let tracks = (1..).zip(assign_tracks(bars, slots.clamp(1, TRACKS_MAX)));
            all.slots.extend(tracks.map(|(number, bars)| Track { worker, number, bars }));
        }
        // By length first, so that `w10` comes after `w9`.
        all.slots.sort_by_cached_key(|track| {
            let name = run.worker_name(track.worker);
            (name.len(), name)
        });
        all
    }
}

fn assign_tracks(bars: Vec<Bar<'_>>, slots: usize) -> Vec<Vec<Bar<'_>>> {
    let mut tracks: Vec<Vec<Bar<'_>>> = vec![Vec::new(); slots];
    for bar in bars {
        let start = bar.interval.start;
        let stretch = &bar.span.stretch;
        for _ in 0..(bar.span.slots as usize).clamp(1, slots) {
            // Choose the track that is free first. Among free tracks, prefer the one that this span
            // used last.
            let choices = tracks.iter().enumerate().map(|(place, track)| {
                let is_own = track.last().is_some_and(|last| std::ptr::eq(last.span, bar.span));
                (track.last().map_or(0, |last| last.interval.end).max(start), !is_own, place)
            });
            let Some((free, _, place)) = choices.min() else { break };
            // Add a track only for a real overlap. That is certain only for tasks that ran to their
            // end, since other tasks' start times are inexact.
            if free - start > REPORT_DELAY_US
                && stretch.end_reason == Some(EndReason::Ran)
                && tracks.len() < TRACKS_MAX
            {
                tracks.push(vec![bar.clone()]);
            } else {
                tracks[place].push(Bar { interval: free..bar.interval.end.max(free), ..bar });
            }
        }
    }
    tracks
}
