//! Gives a program that starts again its checkpoints, and says what else it had written.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use allhands_calls::outputs::save::{Checkpoints, Index, OpenPacks, SavedFile};
use allhands_calls::outputs::{Destination, OutputReceiver};
use allhands_common::blob::BlobRef;
use allhands_common::failure::Cause;
use allhands_common::time::ClusterTime;
use allhands_common::wire::saves::{Orders, ProgramEnd};
use allhands_store::tree::under_root;
use anyhow::Context;

use super::copies::is_checkpoint;
use super::worker_store::find;
use crate::run::summary::{age, list};

/// What an earlier start has left.
#[derive(Debug, Default)]
pub(super) struct Restored {
    /// Set if the program has ended and its files are saved, so that it must not run again.
    pub(super) end: Option<ProgramEnd>,
    pub(super) checkpoints: Option<(Checkpoints, Vec<SavedFile>)>,
    pub(super) packs: BTreeMap<u32, BlobRef>,
    pub(super) notices: Vec<String>,
}

/// A save that is lost is only reported. After any other error, another worker may do better.
pub(super) fn restore(orders: &Orders, root: Option<&Path>) -> anyhow::Result<Restored> {
    let Some(save) = orders.save else { return Ok(Restored::default()) };
    let (restored, packs) = match fetch(save.index, orders.now) {
        Ok(fetched) => fetched,
        Err(Cause::BlobLost { .. }) => {
            let notice = "warning: the program's last save is lost with the workers that kept it, \
                          so it finds all files as they were sent";
            return Ok(Restored { notices: vec![notice.into()], ..Restored::default() });
        }
        Err(cause) => anyhow::bail!("cannot fetch the program's last save: {cause}"),
    };
    if let Some(((checkpoints, files), root)) = restored.checkpoints.as_ref().zip(root) {
        let mut receiver = OutputReceiver::new(Destination::Workspace(root.into()));
        receiver.allow(checkpoints.paths.iter().map(Into::into));
        let unpacked = receiver.unpack_save(files.clone(), &packs);
        unpacked.map_err(|cause| anyhow::anyhow!("cannot restore the checkpoints: {cause}"))?;
        for (link, target) in &checkpoints.links {
            let place = under_root(root, link);
            if place.read_link().ok().is_none_or(|present| present != *target) {
                _ = fs::remove_file(&place);
                symlink(target, &place).with_context(|| format!("cannot restore {link:?}"))?;
            }
        }
    }
    Ok(restored)
}

/// Fetches all that is needed before anything is written, so that a loss leaves no mixture.
fn fetch(index: BlobRef, now: ClusterTime) -> Result<(Restored, OpenPacks), Cause> {
    let index = Index::read(index, &find)?;
    let read = |pages| OpenPacks::open(&index, pages, &find)?.read_pages(pages);
    let mut restored = Restored { end: index.end.clone(), ..Restored::default() };
    if restored.end.is_some() {
        return Ok((restored, OpenPacks::open(&index, [], &find)?));
    }
    let mut dropped = read(&index.pages)?;
    let mut files = Vec::new();
    if let Some(checkpoints) = &index.checkpoints {
        files = read(&checkpoints.pages)?;
        dropped.retain(|file| !is_checkpoint(&checkpoints.paths, &file.path));
        let age = age(checkpoints.as_of, now);
        restored.notices.push(format!("it finds its checkpoints as they were {age} ago"));
    }
    let dropped = dropped.into_iter().filter(|file| file.change.contents().is_some());
    let dropped: Vec<_> = dropped.map(|file| file.path).collect();
    if !dropped.is_empty() {
        restored.notices.push(format!(
            "warning: what it had written to {} is dropped. Only saved `--checkpoints` are kept \
             for the next start",
            list(&dropped)
        ));
    }
    let packs = OpenPacks::open(&index, files.iter().flat_map(|file| &file.contents), &find)?;
    restored.checkpoints = index.checkpoints.map(|checkpoints| (checkpoints, files));
    restored.packs = index.packs;
    Ok((restored, packs))
}
