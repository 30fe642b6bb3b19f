//! The invariants of [`ChunkNeeds`].

use alloc::format;

use allhands_common::sorted::SortedMap;
use allhands_common::violation::{Violation, violated};

use super::{ChunkNeeds, SESSION_RUNS_MAX};
use crate::dispatch::clients::Clients;

impl ChunkNeeds {
    /// Checks that runs do not overlap, are counted correctly, and belong to known sessions.
    pub(in crate::dispatch) fn check_invariants(&self, clients: &Clients) -> Result<(), Violation> {
        let wrong = |what| violated("what tasks map is of one piece", what);
        let mut counts = SortedMap::new();
        for (batch, wanted) in &self.batches {
            if wanted.runs.is_empty() {
                return wrong(format!("nothing is known of {batch}"));
            }
            let mut end = 0;
            for (start, run) in &wanted.runs {
                if *start < end || run.end <= *start || run.parts.is_empty() {
                    return wrong(format!("tasks {start}..{} of {batch}", run.end));
                }
                end = run.end;
            }
            *counts.entry(wanted.session).or_insert(0) += wanted.runs.len();
        }
        if counts != self.run_counts {
            return wrong(format!("{counts:?}, books say {:?}", self.run_counts));
        }
        if let Some(session) = counts.keys().find(|id| !clients.contains(id)) {
            return wrong(format!("session {session} is not known"));
        }
        match counts.iter().find(|(_, runs)| **runs > SESSION_RUNS_MAX) {
            Some((session, runs)) => wrong(format!("{runs} runs of session {session}")),
            None => Ok(()),
        }
    }
}
