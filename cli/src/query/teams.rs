//! `allhands cache open`, `close` and `teams`.

use std::fmt::{self, Display};

use allhands_common::role::Role;
use allhands_common::teams::{Members, TeamChange, Teams};
use allhands_common::wire::admin::{AdminRequest, AdminResponse, InspectRequest};
use anyhow::{Context, bail};
use serde::Serialize;

use super::view::DoneView;
use super::{with_admin_client, with_client_for_role};
use crate::args::{CloseNamespaceArgs, OpenNamespaceArgs, QueryArgs};
use crate::operator::{AdminClient, AdminError};
use crate::output::{self, Table};

pub(super) fn open(command: &OpenNamespaceArgs) -> anyhow::Result<()> {
    let OpenNamespaceArgs { namespace, members, query } = command;
    let members = members.iter().cloned().collect();

    with_admin_client(query, async |admin| {
        // An older leader would not understand the request.
        fetch(admin).await?.with_context(|| {
            format!(
                "cannot open the namespace `{namespace}`: the leader has a release up to 0.1.5. \
                 Upgrade all coordinators"
            )
        })?;
        change(admin, TeamChange::Open { namespace: namespace.clone(), members }, query).await
    })
}

pub(super) fn close(command: &CloseNamespaceArgs) -> anyhow::Result<()> {
    let CloseNamespaceArgs { namespace, members, query } = command;

    with_admin_client(query, async |admin| {
        // After a typing error, the admin must not believe that somebody is shut out.
        let teams = fetch(admin).await?.unwrap_or_default();
        let advice = "`allhands cache teams` lists the open namespaces with their members";
        let Some(team) = teams.members(namespace) else {
            bail!("nothing was closed, since the namespace `{namespace}` is not open: {advice}");
        };
        if let Some(stranger) = members.iter().find(|name| !team.contains(*name)) {
            bail!("nothing was closed, since `{namespace}` is not open to {stranger}: {advice}");
        }

        let members = (!members.is_empty()).then(|| members.iter().cloned().collect());
        change(admin, TeamChange::Close { namespace: namespace.clone(), members }, query).await
    })
}

pub(super) fn list(query: &QueryArgs) -> anyhow::Result<()> {
    with_client_for_role(query, Role::Client, async |client| {
        let teams = fetch(client).await?.unwrap_or_default();
        output::print(&TeamsView::new(&teams), query.json)
    })
}

/// The teams that `client` may see. Returns `None` if the leader is of a release up to 0.1.5.
pub(super) async fn fetch(client: &AdminClient) -> Result<Option<Teams>, AdminError> {
    let selection = InspectRequest { teams: Some(true), ..InspectRequest::default() };
    Ok(client.inspect(selection).await?.teams)
}

async fn change(admin: &AdminClient, change: TeamChange, query: &QueryArgs) -> anyhow::Result<()> {
    match admin.repeat_until_done(&AdminRequest::ChangeTeam(change)).await? {
        AdminResponse::Done(done) => output::print(&DoneView { done }, query.json),
        _ => Err(AdminError::Unexpected.into()),
    }
}

#[derive(Debug, Serialize)]
struct TeamsView<'a> {
    teams: Vec<TeamView<'a>>,
}

#[derive(Debug, Serialize)]
struct TeamView<'a> {
    namespace: &'a str,
    members: &'a Members,
}

impl<'a> TeamsView<'a> {
    fn new(teams: &'a Teams) -> Self {
        let teams = teams.iter().map(|(namespace, members)| TeamView { namespace, members });
        Self { teams: teams.collect() }
    }
}

impl Display for TeamsView<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.teams.is_empty() {
            return writeln!(
                f,
                "no open namespace: an admin opens one with `allhands cache open NAMESPACE \
                 IDENTITY…`"
            );
        }

        let mut table = Table::new(["namespace", "members"]);
        for TeamView { namespace, members } in &self.teams {
            let members = Vec::from_iter(members.iter().map(String::as_str));
            table.add_row([(*namespace).to_owned(), members.join(", ")]);
        }
        write!(f, "{table}")
    }
}
