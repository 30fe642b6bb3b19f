//! Tells the user that a job which outlives its session has gone on without this program.
//!
//! Within the lease, the leader says whether lines were left out. After it, the program has a new
//! session, and nobody can tell it what the old job has printed or will print.

use allhands_protocol::Action;
use allhands_variables::ALLHANDS_ECHO;

use super::Shell;
use crate::notice::notice;

impl Shell {
    /// Call this before the pending actions run, since they end the calls of an expired session.
    pub(super) fn warn_of_missed_output(&self) {
        let is_expiry = |action: &Action| matches!(action, Action::SessionReplaced(_));
        if !self.session.job_kind().opens_detached() || !self.actions.iter().any(is_expiry) {
            return;
        }
        let has_calls = !self.batches.is_empty() || self.session.count_running() > 0;
        let is_muted = std::env::var_os(ALLHANDS_ECHO).is_some_and(|it| it.is_empty() || it == "0");
        if has_calls
            && !is_muted
            && let Some(job) = self.session.detached_job.id()
        {
            notice(format_args!(
                "job {job} went on while this program was disconnected. Any lines that its tasks \
                 print from then on are left out here; `allhands job {job} --logs` shows the latest"
            ));
        }
    }
}
