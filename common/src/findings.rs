//! A *finding* is a warning to a program about its tasks' environment on a worker, such as a
//! missing file.
//!
//! An executor sends each finding only once, and a lost finding could hide a wrong result. So a
//! worker resends a job's findings whenever it registers, and the leader resends them whenever the
//! program attaches. Findings are always resent before outcomes.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::wire::note::{NOTES_MAX, Note};

/// This limit applies separately to a job's earliest findings and to its latest. The earliest show
/// problems that all tasks share, and the latest may not have reached the program yet.
const RETAINED_BYTES_MAX: usize = 64 << 10;

/// The findings of one job, which are kept so that they can be sent again.
#[derive(Debug, Default)]
pub struct Findings {
    earliest: Vec<Note>,
    earliest_bytes: usize,
    latest: VecDeque<Note>,
    latest_bytes: usize,
}

impl Findings {
    pub fn push(&mut self, note: Note) {
        if self.earliest_bytes < RETAINED_BYTES_MAX {
            self.earliest_bytes += note.bytes();
            return self.earliest.push(note);
        }
        self.latest_bytes += note.bytes();
        self.latest.push_back(note);
        while let Some(oldest) =
            self.latest.pop_front_if(|_| self.latest_bytes > RETAINED_BYTES_MAX)
        {
            self.latest_bytes -= oldest.bytes();
        }
    }

    /// All findings in order, split into lists that each fit into a message.
    pub fn split_for_messages(&self) -> impl Iterator<Item = Vec<Note>> {
        let (older, newer) = self.latest.as_slices();
        [&self.earliest, older, newer]
            .into_iter()
            .flat_map(|all| all.chunks(NOTES_MAX))
            .map(Vec::from)
    }
}
