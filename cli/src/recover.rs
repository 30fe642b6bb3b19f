//! `allhands recover`: rebuilds a cluster from one coordinator's data, after checks and an explicit
//! confirmation.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use allhands_common::id::CoordinatorId;
use allhands_common::net::endpoint::Endpoint;
use allhands_common::net::host_port::HostPort;
use allhands_common::net::identity::Identity;
use allhands_coordinator::Survivor;
use anyhow::{Context, ensure};
use tokio::runtime::Builder;

use crate::args::RecoverArgs;
use crate::{directory, operator, output};

pub(crate) fn run(command: &RecoverArgs) -> anyhow::Result<()> {
    let from = &command.from;
    let identity_dir = &command.identity;
    let identity =
        Identity::load(identity_dir).context("cannot load the identity (certificate and key)")?;
    check_owner(from)?;
    let _lock = directory::lock(from, "lock", "a coordinator")?;
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        let survivor = Survivor::open(from, identity_dir, &identity).await?;
        let own_id = survivor.id();
let (term, index) = survivor.last_term_and_index();
        let others = survivor.other_coordinators();
        ensure!(!others.is_empty(), "coordinator {own_id} is already the cluster's only coordinator, so there is nothing to recover: start it");

        let places: Vec<_> =
            others.iter().filter_map(|(id, at)| Some((*id, HostPort::new(at).ok()?))).collect();
        let dialled: Vec<HostPort> = places.iter().map(|(_, place)| place.clone()).collect();
        let endpoint = Endpoint::bind_to_dial(identity, &dialled)?;
        let reachable = operator::reachable_coordinators(&endpoint, places).await;
        ensure!(
            1 + reachable.len() < survivor.majority(),
            "no recovery is needed: coordinator {own_id} forms a majority with those that can be \
             reached ({}). Start coordinator {own_id} normally, and nothing is lost. If the \
             running coordinators have lost their data, stop them and repeat this command",
            join_ids(&reachable, " and ")
        );

        let all: BTreeSet<CoordinatorId> = others.into_keys().collect();
        let mut missing = format!(
            "Recovery loses any jobs, calls and results that are newer than the data in {} \
             (last log entry: term {term}, entry {index})",
            from.display()
        );
        if !reachable.is_empty() {
            write!(
                missing,
                ". Coordinator {} can be reached as well, and may have newer data: stop it and \
                 run this command there too, then recover from the one with the highest term or, \
                 if terms are equal, the highest entry",
                join_ids(&reachable, " and ")
            )?;
        }
        ensure!(
            command.without.iter().copied().collect::<BTreeSet<_>>() == all,
            "confirmation is needed; nothing has changed yet.\n{missing}.\n\
             If a majority of the coordinators is lost for good, repeat the command \
             with `--without {}` to remove those coordinators and rebuild the cluster from this data",
            join_ids(&all, ",")
        );
        survivor.force_new_cluster().await?;
        output::print_line(format_args!(
            "coordinator {own_id} is now the only coordinator. {missing}. Start the coordinator \
             normally, then add others with new numbers using `allhands member add`"
        ))
    })
}

/// Requires running as the owner of `dir`, so that the coordinator can still write the files that
/// recovery creates.
fn check_owner(dir: &Path) -> anyhow::Result<()> {
    let owner = dir.metadata().with_context(|| format!("cannot read {}", dir.display()))?.uid();
    ensure!(
        owner == rustix::process::geteuid().as_raw(),
        "{} belongs to user {owner}: run this command as that user, for example with `setpriv \
         --reuid {owner} --clear-groups`",
        dir.display()
    );
    Ok(())
}

fn join_ids(ids: &BTreeSet<CoordinatorId>, between: &str) -> String {
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(between)
}
