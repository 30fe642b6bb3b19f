//! Keeps the [list of files](Inventory) with which a named run has last begun.
//!
//! A program that `allhands run` starts has no disk of its own, so its lists are in the cache,
//! beside the run's results. Others use their disk, which adds no calls to their jobs. A list that
//! is lost only makes a message less exact, so all errors are ignored.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use allhands_common::codec;
use allhands_common::net::host_port::run_logs_directory;
use allhands_protocol::JobKind;
use allhands_session::driver;
use allhands_store::folder::inventory::{Differences, Inventory};
use allhands_store::folder::runs;

use crate::cluster::Cluster;
use crate::execution::cache_steps::{self, VALUE_BYTES_MAX};
use crate::function::registry::CacheSettings;

/// The function under which the cache shows the lists. They are no results of the run.
pub(super) const FUNCTION: &str = "(list of files)";

/// The most pieces of a list, which is enough for about half a million files.
const PIECES_MAX: usize = 16;

/// The digest of the files in the run's keys, and the hash of each piece of their list. A start
/// with the same files reads only this.
type Head = ([u8; 16], Vec<[u8; 32]>);

/// The place of one list.
pub(super) enum ListPlace<'a> {
    Directory(PathBuf),
    Cache(&'a Cluster, Arc<CacheSettings>),
}

impl<'a> ListPlace<'a> {
    /// The place for the `number`th `Parallel` of this process that is named `run`.
    pub(super) fn new(cluster: &'a Cluster, run: &str, number: usize, retention_ms: u64) -> Self {
        let id = format!("{:?}", (run, number, std::env::current_dir().ok()));
        let id = blake3::hash(id.as_bytes()).to_string();
        // In a job of the user's own, the cache's steps would be taken for results.
        if driver::is_present() && cluster.session().job_kind() == JobKind::NamedRuns {
            let cached =
                CacheSettings::for_named_run(run, retention_ms, FUNCTION.into(), "1".into(), &id);
            return Self::Cache(cluster, cached.into());
        }
        Self::Directory(run_logs_directory().join(format!("files-{id}")))
    }

    /// Puts `files` in place of the earlier list, and returns how they differ from that.
    pub(super) fn replace(&self, files: &Inventory) -> Option<Differences> {
        let earlier = self.read("head").and_then(|bytes| codec::decode::<Head>(&bytes).ok());
        if earlier.as_ref().is_some_and(|(digest, _)| *digest == files.digest) {
            return None;
        }
        let differences =
            earlier.and_then(|(digest, pieces)| files.compare(digest, &self.read_list(&pieces)?));
        if let Self::Directory(_) = self {
            runs::remove_expired(&run_logs_directory());
        }
        self.write_list(files);
        differences
    }

    /// The hashes reveal pieces that another start has written meanwhile.
    fn read_list(&self, hashes: &[[u8; 32]]) -> Option<Vec<u8>> {
        let read = |(at, hash): (usize, &[u8; 32])| {
            self.read(&at.to_string()).filter(|piece| blake3::hash(piece) == *hash)
        };
        Some(hashes.iter().enumerate().map(read).collect::<Option<Vec<_>>>()?.concat())
    }

    fn write_list(&self, files: &Inventory) -> Option<()> {
        // An empty list cannot be read, and keeps an older one from being taken for this start's.
        let list = files.encode().filter(|list| list.len() <= PIECES_MAX * VALUE_BYTES_MAX);
        let mut head: Head = (files.digest, Vec::new());
        for (at, piece) in list.unwrap_or_default().chunks(VALUE_BYTES_MAX).enumerate() {
            self.write(&at.to_string(), piece)?;
            head.1.push(blake3::hash(piece).into());
        }
        let mut bytes = Vec::new();
        codec::encode(&head, &mut bytes).ok()?;
        self.write("head", &bytes)
    }

    fn read(&self, name: &str) -> Option<Vec<u8>> {
        match self {
            Self::Directory(directory) => fs::read(directory.join(name)).ok(),
            Self::Cache(cluster, cached) => cache_steps::find(cluster, cached, name),
        }
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Option<()> {
        match self {
            Self::Directory(directory) => {
                fs::create_dir_all(directory).ok()?;
                // A directory expires by its own time, which only a new entry changes.
                _ = fs::remove_file(directory.join(name));
                fs::write(directory.join(name), bytes).ok()
            }
            Self::Cache(cluster, cached) => cache_steps::store(cluster, cached, name, bytes),
        }
    }
}
