//! Which programs are available on this worker, and which fail to start.

use allhands_common::program::ProgramId;
use allhands_common::sorted::SortedMap;

/// Failed starts in a row after which a program counts as unable to run here.
const FAILED_STARTS_MAX: u8 = 2;

/// The programs that tasks on this worker have needed.
#[derive(Debug, Default)]
pub(crate) struct Programs {
    states: SortedMap<ProgramId, ProgramState>,
    /// For each program, how many executors in a row died before they were ready.
    failed_starts: SortedMap<ProgramId, u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProgramState {
    Fetching,
    Ready,
}

impl Programs {
    pub(crate) fn is_ready(&self, program: ProgramId) -> bool {
        self.states.get(&program) == Some(&ProgramState::Ready)
    }

    pub(crate) fn is_fetching(&self, program: ProgramId) -> bool {
        self.states.get(&program) == Some(&ProgramState::Fetching)
    }

    pub(crate) fn mark_fetching(&mut self, program: ProgramId) {
        self.states.insert(program, ProgramState::Fetching);
    }

    pub(crate) fn mark_ready(&mut self, program: ProgramId) {
        self.states.insert(program, ProgramState::Ready);
    }

    /// The next task that needs the program will fetch it again.
    pub(crate) fn mark_failed(&mut self, program: ProgramId) {
        self.states.remove(&program);
    }

    pub(crate) fn reset_failed_starts(&mut self, program: ProgramId) {
        self.failed_starts.remove(&program);
    }

    /// Counts an executor that died before it was ready. At the limit, returns `true` and resets
    /// the count.
    pub(crate) fn record_failed_start(&mut self, program: ProgramId) -> bool {
        let failed = self.failed_starts.entry(program).or_insert(0);
        *failed += 1;
        let is_at_limit = *failed >= FAILED_STARTS_MAX;
        if is_at_limit {
            self.reset_failed_starts(program);
        }
        is_at_limit
    }
}
