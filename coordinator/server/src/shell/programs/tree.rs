//! Chooses the peer from which each worker fetches a program.
//!
//! Workers form a binary tree in the order of their requests. So each worker sends two copies, the
//! leader sends one, and a chunk reaches a thousand workers within ten hops. A worker fetches only
//! from earlier requesters, so no two workers wait for each other.

use std::iter::successors;

use allhands_common::hash_map::HashMap;
use allhands_common::id::WorkerId;

/// The workers that have asked for one program.
#[derive(Debug, Default)]
pub(super) struct Tree {
    /// The parent of the worker at index `n` is at `(n - 1) / 2`.
    workers: Vec<WorkerId>,
    /// Each worker's place in `workers`, and how often it has asked.
    positions: HashMap<WorkerId, (usize, usize)>,
}

impl Tree {
    /// Records a worker's request, and returns its ancestors, nearest first. A repeated request
    /// means that the previous source has failed, so each repetition skips one more ancestor.
    pub(super) fn next_sources(&mut self, worker: WorkerId) -> impl Iterator<Item = WorkerId> {
        let (place, requests) = self.positions.entry(worker).or_insert_with(|| {
            self.workers.push(worker);
            (self.workers.len() - 1, 0)
        });
        *requests += 1;
        let upwards = successors(Some(*place), |place| Some(place.checked_sub(1)? / 2));
        upwards.skip(*requests).map(|place| self.workers[place])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_retry_of_a_program_download_asks_a_worker_closer_to_the_original_source() {
        let mut tree = Tree::default();
        let mut above =
            |worker| tree.next_sources(WorkerId(worker)).map(|id| id.0).collect::<Vec<_>>();
        let first: Vec<_> = (10..17).map(|worker| above(worker).first().copied()).collect();
        assert_eq!(first, [None, Some(10), Some(10), Some(11), Some(11), Some(12), Some(12)]);
        assert_eq!([above(17), above(17)], [vec![13, 11, 10], vec![11, 10]]);
        assert_eq!([above(17), above(17)], [vec![10], vec![]]);
    }
}
