//! Finds the cluster's addresses and an identity, from flags and the environment.
//!
//! `ALLHANDS_CLUSTER` and `ALLHANDS_IDENTITY` mean the same as for a program. But a program's
//! identity sees only its own jobs, so an admin's is preferred. The identity is the first of
//!
//! 1. `--identity`;
//! 2. `admin` in the cluster's directory, if `--cluster` or `ALLHANDS_CLUSTER` names a directory;
//! 3. `ALLHANDS_IDENTITY`, if it is an admin's;
//! 4. the directory `admin` next to the directory that `ALLHANDS_IDENTITY` names;
//! 5. the identity that a program would use: `ALLHANDS_IDENTITY`, or else `client` in the cluster's
//!    directory.
//!
//! If no cluster is named, the cache commands use the local cache directory, in which programs that
//! run without a cluster keep results.

use std::path::{Path, PathBuf};

use allhands_common::id::ClusterId;
use allhands_common::net::access::Role;
use allhands_common::net::host_port::{
    ADDRESSES_FILE, ADMIN_IDENTITY, cache_directory, client_identity_path, parse,
    parse_exec_command, resolve,
};
use allhands_common::net::identity::Identity;
use allhands_common::net::tunnel::Gateway;
use allhands_server::cache::has_table;
use allhands_variables::{ALLHANDS_CLUSTER, ALLHANDS_IDENTITY};
use anyhow::{Context, ensure};

use crate::args::{CacheArgs, QueryArgs};
use crate::operator::AdminClient;

impl QueryArgs {
    /// Builds the admin client from these flags. The identity must have the admin role or `role`.
    /// Must be called inside a tokio runtime.
    pub(crate) fn admin_client(&self, role: Role) -> anyhow::Result<AdminClient> {
        let cluster = self.cluster.as_deref().unwrap_or_default();
        let directory = Path::new(cluster);
        let in_directory = directory.is_dir();
        let addresses = if in_directory {
            let file = directory.join(ADDRESSES_FILE);
            std::fs::read_to_string(&file).with_context(|| {
                format!(
                    "cannot read {} (write the coordinators' addresses there as \
                     HOST:PORT,HOST:PORT,…, or give them as --cluster)",
                    file.display()
                )
            })?
        } else {
            let text = cluster.to_string_lossy();
            ensure!(
                !text.contains('/') || parse_exec_command(&text).is_some(),
                "--cluster {text} is neither a directory nor HOST:PORT,HOST:PORT,…"
            );
            text.into_owned()
        };
        let identity_dir =
            self.identity.clone().or_else(|| default_identity(in_directory.then_some(directory)));
        let identity_dir = identity_dir.with_context(|| {
            format!(
                "no identity is given: use --identity DIR with an identity's folder (certificate \
                 and key), or name the cluster's directory as --cluster or {ALLHANDS_CLUSTER}"
            )
        })?;
        let identity = Identity::load(&identity_dir)
            .context("cannot load the identity (certificate and key)")?;
        let own = identity.subject();
        ensure!(
            [Role::Admin, role].contains(&own.role),
            "{} is the identity of {own}, and only an admin may run this command: give the \
             folder `admin` that `allhands init` made as --identity. A client may use `status`, \
             `jobs`, `job`, `stack`, `explain`, `cancel`, `cache`, `dashboard`, `run`, `logs` and \
             `collect`",
            identity_dir.display()
        );
        // With gateways, host names are not resolved here, because a gateway may resolve names that
        // this machine cannot.
        let gateways = Gateway::load_all(&identity, |warning| tracing::warn!("{warning}"));
        let places = if gateways.is_empty() { resolve } else { parse }(&addresses)?;
        Ok(AdminClient::new(identity, places, self.patience)?)
    }

    /// The name under which programs that are started here would connect to `cluster`.
    pub(crate) fn program_owner(&self, cluster: ClusterId) -> Option<String> {
        let identity = Identity::load(&self.program_identity()?).ok()?;
        (identity.subject().cluster == cluster).then(|| identity.subject().name.clone())
    }

    /// The directory of the identity that programs which are started here would use.
    pub(crate) fn program_identity(&self) -> Option<PathBuf> {
        let named = std::env::var_os(ALLHANDS_IDENTITY).filter(|value| !value.is_empty());
        let directory = self.cluster.as_deref().map(Path::new).filter(|it| it.is_dir());
        named.map(PathBuf::from).or_else(|| directory.map(client_identity_path))
    }
}

impl CacheArgs {
    /// The local cache directory, which may not exist yet, or `None` if a cluster's cache is meant.
    pub(crate) fn local_cache_path(&self) -> Option<PathBuf> {
        self.dir.clone().or_else(|| self.query.cluster.is_none().then(cache_directory))
    }

    /// Like [`Self::local_cache_path`], but fails if the directory has no cache.
    pub(crate) fn local_cache_dir(&self) -> anyhow::Result<Option<PathBuf>> {
        let Some(directory) = self.local_cache_path() else { return Ok(None) };
        ensure!(
            has_table(&directory),
            "there is no local result cache in {}: name another directory as --dir, or a cluster \
             as --cluster or {ALLHANDS_CLUSTER}",
            directory.display()
        );
        Ok(Some(directory))
    }
}

/// The identity to use if `--identity` is not given.
fn default_identity(directory: Option<&Path>) -> Option<PathBuf> {
    // Skip an unreadable `admin` directory: users may share a cluster directory in which only root
    // can open it.
    let admin_in = |directory: &Path| {
        Some(directory.join(ADMIN_IDENTITY)).filter(|admin| admin.read_dir().is_ok())
    };
    let named =
        std::env::var_os(ALLHANDS_IDENTITY).filter(|value| !value.is_empty()).map(PathBuf::from);
    let beside_named = || {
        let identity_dir = named.as_ref()?.canonicalize().ok()?;
        let is_admin = Identity::load(&identity_dir).ok()?.subject().role == Role::Admin;
        admin_in(identity_dir.parent()?).filter(|_| !is_admin)
    };
    let admin = directory.and_then(admin_in).or_else(beside_named);
    admin.or(named).or_else(|| directory.map(client_identity_path))
}
