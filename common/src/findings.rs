//! A *finding* is a note that tells a program what its tasks lack or lose on a worker, such as a file.
//!
//! An executor sends each only once, and without it a wrong result goes unnoticed. So a worker repeats a job's findings whenever
//! it registers, and the leader whenever the program attaches. Both do that before they send outcomes.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::wire::note::{NOTES_MAX, Note};

/// Most bytes of a job's first findings, and likewise of its latest. The first have what all tasks lack, and the latest are those
/// that may not have arrived.
const BYTES_MAX: usize = 64 << 10;

/// The findings of one job that are kept to be repeated.
#[derive(Debug, Default)]
pub struct Findings {
    first: Vec<Note>,
    first_bytes: usize,
    latest: VecDeque<Note>,
    latest_bytes: usize,
}

impl Findings {
    pub fn keep(&mut self, note: Note) {
        if self.first_bytes < BYTES_MAX {
            self.first_bytes += note.bytes();
            return self.first.push(note);
        }
        self.latest_bytes += note.bytes();
        self.latest.push_back(note);
        while let Some(oldest) = self.latest.pop_front_if(|_| self.latest_bytes > BYTES_MAX) {
            self.latest_bytes -= oldest.bytes();
        }
    }

    /// All of them in their order, in lists that each fit a message.
    pub fn messages(&self) -> impl Iterator<Item = Vec<Note>> {
        let (older, newer) = self.latest.as_slices();
        [&self.first, older, newer].into_iter().flat_map(|all| all.chunks(NOTES_MAX)).map(Vec::from)
    }
}
