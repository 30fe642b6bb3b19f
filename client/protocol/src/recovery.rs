//! Lets the coordinators keep the job's lineage, and passes the messages about lost values between
//! them and the session.

use alloc::vec::Vec;

use allhands_common::wire::client::FromClient;
use allhands_common::wire::recovery::{RecoveryFromClient, RecoveryToClient};

use crate::{Action, Client, JobState, Peer};

impl Client {
    /// Whether the coordinators recompute the lost values of executions. Those of an earlier
    /// release do not.
    pub const fn has_cluster_lineage(&self) -> bool {
        self.is_lineage_allowed
    }

    pub(crate) fn on_recovery_message(
        &mut self,
        peer: Peer,
        message: RecoveryToClient,
        out: &mut Vec<Action>,
    ) {
        match message {
            RecoveryToClient::Allow => {
                if !core::mem::replace(&mut self.is_lineage_allowed, true) {
                    self.request_lineage(out);
                    out.push(Action::Recovery(message));
                }
            }
            RecoveryToClient::Reattach => {
                // The coordinators have dropped the executable with the job.
                self.attachment.forget_program_holders();
                self.clear_leader();
                self.send_attach(peer, out);
            }
            RecoveryToClient::RetainArguments(task) => {
                self.direct_links.pass_on_row(task, out);
                out.push(Action::Recovery(message));
            }
            RecoveryToClient::Lost(_)
            | RecoveryToClient::QueryUsage { .. }
            | RecoveryToClient::Adopt(_)
            | RecoveryToClient::FoundLost(_)
            | RecoveryToClient::Unneeded(_) => {
                out.push(Action::Recovery(message));
            }
        }
    }

    /// Asks the leader to keep the job's lineage. This precedes the job's first batch.
    pub(crate) fn request_lineage(&mut self, out: &mut Vec<Action>) {
        if let JobState::Open(job) = self.job {
            self.send_recovery_message(RecoveryFromClient::KeepLineage(job), out);
        }
    }

    pub(crate) fn send_recovery_message(
        &mut self,
        message: RecoveryFromClient,
        out: &mut Vec<Action>,
    ) {
        if let Some(peer) = self.leader.filter(|_| self.is_lineage_allowed) {
            self.send(peer, FromClient::Recovery(message), out);
        }
    }
}
