//! The trace of a run: always a hash, and text on request.

use std::fmt::Arguments;

use allhands_scheduler::State;

use super::connection::Message;
use super::rng::mix;
use crate::transcript::Talk;

#[derive(Debug)]
pub(crate) struct Trace {
    hash: u64,
    keep: bool,
    pub(crate) lines: Vec<String>,
    /// The messages of the first client and the first worker to leaders.
    pub(crate) talk: Talk,
    /// A snapshot of the first state whose digest was checked.
    pub(crate) snapshot: Vec<u8>,
}

impl Trace {
    pub(crate) const fn new(keep: bool) -> Self {
        Self { hash: 0, keep, lines: Vec::new(), talk: Talk(Vec::new()), snapshot: Vec::new() }
    }

    /// Adds numbers that describe an event to the hash.
    pub(crate) fn mix(&mut self, numbers: &[u64]) {
        for number in numbers {
            self.hash = mix(self.hash ^ number).wrapping_add(1);
        }
    }

    /// Adds a line of text, if text is kept.
    pub(crate) fn say(&mut self, now: u64, words: Arguments<'_>) {
        if self.keep {
            self.lines.push(format!("{:>10}.{:03} ms  {words}", now / 1000, now % 1000));
        }
    }

    /// Offers a replica's state for `snapshot`.
    pub(crate) fn state(&mut self, state: &State) {
        if self.keep && self.snapshot.is_empty() {
            self.snapshot = state.to_snapshot();
        }
    }

    /// Records a message to a leader in `talk`.
    pub(crate) fn hears(&mut self, message: &Message) {
        match message {
            Message::FromClient(message) if self.keep => self.talk.client(message),
            Message::FromWorker(message) if self.keep => self.talk.worker(message),
            _ => {}
        }
    }

    pub(crate) const fn hash(&self) -> u64 {
        self.hash
    }
}
