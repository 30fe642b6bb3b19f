//! What a state may do. This is the only place that asks for the version of the log's protocol.
//!
//! All replicas must reach the same state, whatever their release. So a replicated state gets a
//! feature only with the log entry that raises its protocol, and the entries before that one are
//! applied without it, also when a stored log is replayed. An embedded cluster has no log to agree
//! with, and names its features itself.

use allhands_common::frame::{
    CACHE_TRANSFER_VERSION, COLLECTION_VERSION, DRIVER_VERSION, LINEAGE_VERSION,
    RESIDENT_VALUES_VERSION, RETURNED_EXECUTIONS_VERSION, SAVE_VERSION, TEAM_VERSION,
};
use allhands_common::id::JobId;
use allhands_common::wire::direct::DIRECT_VERSION;

use super::State;

/// The default has none, like a new log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Features {
    /// Programs and workers send each other large segments directly.
    pub direct_links: bool,
    /// Results stay in the memory of workers.
    pub resident_values: bool,
    /// Lost values are recomputed, and sessions are parked.
    pub lineage: bool,
    /// Calls count as equal only if their settings are too.
    pub settings_in_call_keys: bool,
    /// Cached results can be imported.
    pub cache_imports: bool,
    /// The batch of a `Parallel` pins the executions in its results, as a kept batch does.
    pub returned_executions: bool,
    /// Whole programs run as tasks.
    pub drivers: bool,
    /// The files of those programs are kept in saves.
    pub saves: bool,
    /// Detached jobs can wait to be collected, and the leader bounds the output of their programs.
    pub collections: bool,
    /// The state remembers the workers that were lost.
    pub lost_workers: bool,
    /// Namespaces of the cache can be opened to several identities.
    pub teams: bool,
}

impl Features {
    /// An embedded cluster has one worker, which ends with its program. So it needs nothing that
    /// moves data between machines or outlasts a loss.
    pub const EMBEDDED: Self = Self {
        direct_links: false,
        resident_values: false,
        lineage: false,
        settings_in_call_keys: true,
        cache_imports: false,
        returned_executions: true,
        drivers: false,
        saves: false,
        collections: false,
        lost_workers: false,
        teams: false,
    };

    /// The features of a replicated state whose log has this protocol.
    pub(super) const fn of_protocol(protocol: u16) -> Self {
        Self {
            direct_links: protocol >= DIRECT_VERSION,
            resident_values: protocol >= RESIDENT_VALUES_VERSION,
            lineage: protocol >= LINEAGE_VERSION,
            settings_in_call_keys: protocol >= LINEAGE_VERSION,
            cache_imports: protocol >= CACHE_TRANSFER_VERSION,
            returned_executions: protocol >= RETURNED_EXECUTIONS_VERSION,
            drivers: protocol >= DRIVER_VERSION,
            saves: protocol >= SAVE_VERSION,
            collections: protocol >= COLLECTION_VERSION,
            lost_workers: protocol >= COLLECTION_VERSION,
            teams: protocol >= TEAM_VERSION,
        }
    }
}

impl State {
    /// An empty state that is neither replicated nor stored, and whose protocol is never raised.
    pub fn with_features(features: Features) -> Self {
        let mut state = Self::default();
        state.set_features(features);
        state
    }

    pub const fn features(&self) -> Features {
        self.features
    }

    /// Whether the job's tasks stay off workers that serve another identity. A job from before an
    /// upgrade must be able to finish where it has run.
    pub fn keeps_apart(&self, job: JobId) -> bool {
        !self.is_of_earlier_release() && job >= self.first_job_apart
    }

    /// A new log has no protocol yet.
    const fn is_of_earlier_release(&self) -> bool {
        self.protocol > 0 && !self.features.collections
    }

    pub(super) fn raise_protocol(&mut self, protocol: u16) {
        if self.is_of_earlier_release() && protocol >= COLLECTION_VERSION {
            self.first_job_apart = self.next_job;
        }

        if protocol > self.protocol {
            self.protocol = protocol;
            self.set_features(Features::of_protocol(protocol));
        }
    }

    fn set_features(&mut self, features: Features) {
        if features.resident_values && !self.features.resident_values {
            self.start_tracking_values();
        }
        self.features = features;
    }
}

#[cfg(test)]
mod tests {
    use allhands_common::frame::PROTOCOL_VERSION;

    use super::*;

    #[test]
    fn features_follow_the_protocol_and_survive_a_snapshot() {
        let mut state = State::default();
        for protocol in 0..=PROTOCOL_VERSION {
            state.raise_protocol(protocol);
            assert_eq!(state.features(), Features::of_protocol(protocol));
            assert_eq!(State::from_snapshot(&state.to_snapshot()).unwrap(), state);
        }

        state.raise_protocol(RESIDENT_VALUES_VERSION - 1);
        assert_eq!(state.features(), Features::of_protocol(PROTOCOL_VERSION));
    }
}
