//! Finds the cluster's addresses and the admin identity, from flags and the environment.
//!
//! `ALLHANDS_CLUSTER` and `ALLHANDS_IDENTITY` mean the same as for a program. But a program has a client identity, and queries
//! need an admin's. So the identity is the first of
//!
//! 1. `--identity`;
//! 2. `admin` in the cluster's directory, where `--cluster` or `ALLHANDS_CLUSTER` is one;
//! 3. `ALLHANDS_IDENTITY`, if it is an admin's;
//! 4. `admin` beside `ALLHANDS_IDENTITY`.
//!
//! Cached results also exist without a cluster, in the cache directory of embedded clusters.

use std::path::{Path, PathBuf};

use allhands_common::net::access::Role;
use allhands_common::net::identity::Identity;
use allhands_common::net::place::{
    ADDRESSES_FILE, ADMIN, IDENTITY_VARIABLE, cache_directory, command_of, resolve,
};
use allhands_server::cache::has_results;
use anyhow::{Context, bail, ensure};

use crate::args::{Query, QueryCache};
use crate::operator::Operator;

impl Query {
    /// Builds the admin client for this query. Must be called inside a tokio runtime.
    pub(crate) fn operator(&self) -> anyhow::Result<Operator> {
        let cluster = self.cluster.as_deref().unwrap_or_default();
        let directory = Path::new(cluster);
        let in_directory = directory.is_dir();
        let addresses = if in_directory {
            let file = directory.join(ADDRESSES_FILE);
            std::fs::read_to_string(&file).with_context(|| {
                format!(
                    "{} cannot be read: write the coordinators' addresses there, \
                     HOST:PORT,HOST:PORT,…, or give them as --cluster",
                    file.display()
                )
            })?
        } else {
            let text = cluster.to_string_lossy();
            ensure!(
                !text.contains('/') || command_of(&text).is_some(),
                "--cluster {text} is neither a directory nor HOST:PORT,HOST:PORT,…"
            );
            text.into_owned()
        };
        let identity = match &self.identity {
            Some(folder) => folder.clone(),
            None if in_directory => directory.join(ADMIN),
            None => admin_of_environment()?,
        };
        let identity = admin(&identity)?;
        Ok(Operator::new(identity, resolve(&addresses)?, self.patience)?)
    }
}

impl QueryCache {
    /// The local cache directory, or `None` if a cluster's cache is meant.
    pub(crate) fn directory(&self) -> anyhow::Result<Option<PathBuf>> {
        let directory = match &self.dir {
            Some(directory) => directory.clone(),
            None if self.query.cluster.is_some() => return Ok(None),
            None => cache_directory(),
        };
        ensure!(
            has_results(&directory),
            "no program without a cluster has left results in {}: name another directory as --dir, or a \
             cluster as --cluster or ALLHANDS_CLUSTER",
            directory.display()
        );
        Ok(Some(directory))
    }
}

fn admin_of_environment() -> anyhow::Result<PathBuf> {
    let Some(folder) = std::env::var_os(IDENTITY_VARIABLE).filter(|value| !value.is_empty()) else {
        bail!(
            "no identity is given: use --identity DIR with the folder of an admin, or name the \
             cluster's directory as --cluster or ALLHANDS_CLUSTER"
        );
    };
    let folder = PathBuf::from(folder);
    let beside = folder.canonicalize().ok().and_then(|path| Some(path.parent()?.join(ADMIN)));
    match (Identity::load(&folder), beside) {
        (Ok(identity), Some(beside)) if identity.own().role != Role::Admin && beside.is_dir() => {
            Ok(beside)
        }
        (Ok(_) | Err(_), _) => Ok(folder),
    }
}

fn admin(folder: &Path) -> anyhow::Result<Identity> {
    let identity = Identity::load(folder).context("the identity cannot be used")?;
    let own = identity.own();
    ensure!(
        own.role == Role::Admin,
        "{} is the identity of {own}, and only an admin may ask: give the folder `admin` that \
         `allhands init` made as --identity",
        folder.display()
    );
    Ok(identity)
}
