//! The worker's registration with the current leader.

use core::time::Duration;

use allhands_common::id::Term;
use allhands_common::time::Instant;

/// How long a worker without a leader keeps running its tasks.
const ORPHAN_GRACE: Duration = Duration::from_secs(600);

/// Which leader the worker follows, and how many of its messages it has processed.
#[derive(Debug)]
pub(crate) struct RegistrationState {
    term: Term,
    is_accepted: bool,
    may_send_measurements: bool,
    /// Since when the worker has had no leader.
    leaderless_since: Option<Instant>,
    last_processed: u64,
}

impl RegistrationState {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            term: Term(0),
            is_accepted: false,
            may_send_measurements: false,
            leaderless_since: Some(now),
            last_processed: 0,
        }
    }

    /// The highest term seen. Messages of lower terms are refused.
    pub(crate) const fn term(&self) -> Term {
        self.term
    }

    /// Whether the current leader has accepted the registration, and is still connected.
    pub(crate) const fn is_accepted(&self) -> bool {
        self.is_accepted
    }

    /// Whether the current leader has shown that it understands measurement messages.
    pub(crate) const fn may_send_measurements(&self) -> bool {
        self.may_send_measurements
    }

    /// The sequence number of the last `Orders` message that was processed.
    pub(crate) const fn last_processed(&self) -> u64 {
        self.last_processed
    }

    /// Starts to register with the leader of `term`. Returns `false` if a later term is known.
    pub(crate) fn begin(&mut self, term: Term) -> bool {
        if term < self.term {
            return false;
        }
        self.term = term;
        self.is_accepted = false;
        self.may_send_measurements = false;
        true
    }

    pub(crate) const fn accept(&mut self) {
        self.is_accepted = true;
        self.leaderless_since = None;
        self.last_processed = 0;
    }

    pub(crate) const fn allow_measurements(&mut self) {
        self.may_send_measurements = true;
    }

    pub(crate) fn disconnect(&mut self, now: Instant) {
        self.is_accepted = false;
        self.leaderless_since.get_or_insert(now);
    }

    /// Whether an `Orders` message is from the current leader, and newer than all processed ones.
    pub(crate) fn is_new_message(&self, term: Term, number: u64) -> bool {
        term == self.term && self.is_accepted && number > self.last_processed
    }

    pub(crate) const fn mark_processed(&mut self, number: u64) {
        self.last_processed = number;
    }

    /// When the worker drops its tasks, unless a leader accepts it first.
    pub(crate) fn orphan_deadline(&self) -> Option<Instant> {
        self.leaderless_since.map(|since| since + ORPHAN_GRACE)
    }

    /// Returns `true`, once, when the [deadline](Self::orphan_deadline) has passed.
    pub(crate) fn poll_orphan_deadline(&mut self, now: Instant) -> bool {
        self.leaderless_since.take_if(|since| *since + ORPHAN_GRACE <= now).is_some()
    }
}
