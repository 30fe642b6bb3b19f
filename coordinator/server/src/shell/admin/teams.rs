//! Opens and closes namespaces of the cache for an admin.

use allhands_common::teams::{Members, TeamChange};
use allhands_common::wire::admin::AdminResponse;
use allhands_scheduler::Command;

use super::collection::OLD_COORDINATOR;
use crate::shell::Shell;

impl Shell {
    /// Proposes `change`, or says that the state has it.
    pub(super) fn change_team(&mut self, admin: &str, change: &TeamChange) -> AdminResponse {
        let namespace = change.namespace();
        let refuse = |why: &dyn std::fmt::Display| {
            AdminResponse::Refused(format!("cannot open the namespace `{namespace}`: {why}"))
        };
        if let Err(error) = self.state.check_team_change(change) {
            return refuse(&error);
        }

        if self.state.teams().affected_by(change).is_empty() {
            tracing::info!(admin, ?change, "an admin has set the team of a cache namespace");
            return AdminResponse::Done(self.describe_team(change));
        }

        // Such a cluster has no open namespace, so closing never gets here.
        if !self.state.features().teams {
            return refuse(&OLD_COORDINATOR);
        }
        self.propose_until_applied(Command::ChangeTeam(change.clone()))
    }

    /// Says to whom the namespace is open after `change`.
    fn describe_team(&self, change: &TeamChange) -> String {
        let namespace = change.namespace();
        let Some(team) = self.state.teams().members(namespace) else {
            return format!("namespace `{namespace}` is closed: everybody keeps their own results");
        };
        let is_open = format!("namespace `{namespace}` is open to {}", join(team));
        let TeamChange::Open { members, .. } = change else { return is_open };

        // The cluster does not know the identities that `allhands init` has made, so an unknown
        // name may be right.
        let connected = self.connected_identities();
        let mut unknown = members.clone();
        unknown.retain(|name| {
            !self.state.trust.identities.contains_key(name) && !connected.contains_key(&name)
        });
        match unknown.is_empty() {
            true => is_open,
            false => format!(
                "{is_open}; check the spelling of {}, because no identity of that name is \
                 connected or has joined with a token",
                join(&unknown)
            ),
        }
    }
}

fn join(names: &Members) -> String {
    Vec::from_iter(names.iter().map(String::as_str)).join(", ")
}
