//! `allhands cache export` and `allhands cache import`.

use allhands_common::role::Role;
use anyhow::ensure;

use super::{teams, with_client_for_role};
use crate::args::{ExportCacheArgs, ImportCacheArgs};
use crate::operator::{AdminClient, AdminError};
use crate::output;
use crate::saved_results::{self, ImportOptions, Report, ResultFilter};

pub(super) fn export(command: &ExportCacheArgs) -> anyhow::Result<()> {
    let ExportCacheArgs { file, namespace, overwrite, of } = command;
    ensure!(
        *overwrite || !file.exists(),
        "{} exists already: name another file, or add --overwrite",
        file.display()
    );
    let filter = ResultFilter {
        owner: of.owner.clone(),
        namespace: namespace.clone(),
        only_promised: false,
    };
    let report = match of.local_cache_dir()? {
        Some(directory) => saved_results::export_local(&directory, &filter, file)?,
        None => with_client_for_role(&of.query, Role::Client, async |cluster| {
            mention_teammates(cluster, &filter).await?;
            saved_results::export(cluster, filter, file).await
        })?,
    };
    print(&report, of.query.json)
}

pub(super) fn import(command: &ImportCacheArgs) -> anyhow::Result<()> {
    let ImportCacheArgs { file, namespace, new_owner, into } = command;
    let mut options = ImportOptions {
        namespace: namespace.clone(),
        owner: into.owner.clone(),
        new_owner: new_owner.clone(),
        program_owner: None,
    };
    let report = match into.local_cache_path() {
        Some(directory) => saved_results::import_local(&directory, file, &options)?,
        None => with_client_for_role(&into.query, Role::Client, async |cluster| {
            options.program_owner = into.query.program_owner(cluster.cluster_id());
            saved_results::import_with(cluster, file, options).await
        })?,
    };
    print(&report, into.query.json)
}

/// Tells a member that the export lacks results which their programs use.
async fn mention_teammates(cluster: &AdminClient, filter: &ResultFilter) -> Result<(), AdminError> {
    if cluster.identity().subject().role == Role::Admin || filter.owner.is_some() {
        return Ok(());
    }

    let teams = teams::fetch(cluster).await?.unwrap_or_default();
    for (namespace, _) in teams.iter() {
        if filter.namespace.as_ref().is_none_or(|wanted| wanted == namespace) {
            output::notice(format_args!(
                "of the open namespace `{namespace}`, only the results that you have computed are \
                 exported: an admin can export those of all members"
            ));
        }
    }
    Ok(())
}

fn print(report: &Report, json: bool) -> anyhow::Result<()> {
    let printed = output::print(report, json);
    ensure!(report.is_complete(), "some results were left out, so their calls would run again");
    printed
}
