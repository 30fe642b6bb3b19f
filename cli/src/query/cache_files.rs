//! `allhands cache export` and `allhands cache import`.

use allhands_common::role::Role;
use anyhow::ensure;

use super::with_client_for_role;
use crate::args::{ExportCacheArgs, ImportCacheArgs};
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

fn print(report: &Report, json: bool) -> anyhow::Result<()> {
    let printed = output::print(report, json);
    ensure!(report.is_complete(), "some results were left out, so their calls would run again");
    printed
}
