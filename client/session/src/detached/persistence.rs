//! Hands the arrays and large arguments of a detached job over to workers. This process holds each blob until workers keep it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allhands_calls::arrays::handles::NamedArray;
use allhands_calls::error::{Error, ErrorKind};
use allhands_calls::keep_alive::KeepAlive;
use allhands_common::blob::BlobRef;
use allhands_common::id::BlobId;
use allhands_common::limit::{JOB_BLOBS_MAX, JOB_REPLICAS};
use allhands_common::wire::client::{PersistRequest, Placement};
use allhands_protocol::{Event, JobKind};

use super::{Session, Unknown};

/// The blobs that the job's calls name, and their status.
#[derive(Debug, Default)]
pub(super) struct Persistence {
    blobs: BTreeMap<BlobId, PersistedBlob>,
    /// How many of the blobs workers keep.
    kept: usize,
}

#[derive(Debug)]
struct PersistedBlob {
    order: PersistRequest,
    /// `None` until a leader reports it.
    placement: Option<Placement>,
    /// Keeps the blob offered until workers have it.
    held: Vec<KeepAlive>,
}

/// Why this process cannot leave its job yet.
#[derive(Debug)]
pub enum Unplaced {
    /// These blobs are still on their way to workers.
    Coming(Vec<(BlobId, Placement)>),
    /// These blobs are not with workers, and are not expected to get there.
    Stuck(Vec<(BlobId, Placement)>),
    /// The status is unknown.
    Unknown(Unknown),
}

impl Persistence {
    /// The blobs that failed to reach workers. With `at_once`, only those for which waiting cannot help.
    fn stuck(&self, at_once: bool) -> Vec<(BlobId, Placement)> {
        let is_stuck = |placement: &Placement| match placement {
            Placement::Refused(_) | Placement::TooMany => true,
            Placement::NoWorker | Placement::Lost => !at_once,
            Placement::Kept | Placement::Coming => false,
        };
        let placements =
            self.blobs.iter().filter_map(|(id, given)| Some((*id, given.placement.clone()?)));
        placements.filter(|(_, placement)| is_stuck(placement)).collect()
    }

    /// The blobs that are on their way to workers, or have no status yet.
    fn coming(&self) -> Vec<(BlobId, Placement)> {
        let waits =
            |given: &PersistedBlob| matches!(given.placement, None | Some(Placement::Coming));
        let coming = self.blobs.iter().filter(|(_, given)| waits(given));
        coming.map(|(id, _)| (*id, Placement::Coming)).collect()
    }
}

impl Session {
    /// In a detached job, asks workers to keep a call's arrays (`named`) and large arguments (`large`). `held` keeps the large arguments alive until then.
    ///
    /// # Errors
    /// The job would have more than `JOB_BLOBS_MAX` blobs.
    pub fn persist(
        &self,
        named: &[NamedArray],
        (large, held): (&[BlobRef], &[KeepAlive]),
    ) -> Result<(), Error> {
        if !self.purpose().opens_detached() {
            return Ok(());
        }
        let arrays = named.iter().filter_map(|NamedArray { mapping, .. }| {
            let blob = BlobRef { id: mapping.known_blob()?, bytes: mapping.content().bytes() };
            Some((blob, mapping.replicas(), vec![Arc::clone(mapping) as KeepAlive]))
        });
        let large = large.iter().map(|blob| (*blob, None, held.to_vec()));
        for (blob, replicas, held) in arrays.chain(large) {
            let mut table = self.detached.table();
            if table.persistence.blobs.contains_key(&blob.id) {
                continue;
            }
            if table.persistence.blobs.len() >= JOB_BLOBS_MAX {
                return Err(Error::new(ErrorKind::TooManyPersisted));
            }
            let order = PersistRequest { blob, replicas: replicas.unwrap_or(JOB_REPLICAS) };
            table.persistence.blobs.insert(blob.id, PersistedBlob { order, placement: None, held });
            table.events.push(Event::Persist { blobs: vec![order] });
            drop(table);
            self.bell.notify_one();
        }
        Ok(())
    }

    /// What the next job of named runs needs to go on without this process.
    pub(crate) fn persist_again(&self) -> Option<Event> {
        let table = self.detached.table();
        let blobs: Vec<_> = table.persistence.blobs.values().map(|given| given.order).collect();
        drop(table);
        (self.purpose() == JobKind::NamedRuns && !blobs.is_empty()).then_some(Event::Persist { blobs })
    }

    /// Records the status of blobs, as reported by the leader.
    pub(crate) fn placed(&self, news: Vec<(BlobId, Placement)>) {
        let mut free = Vec::new();
        self.detached.change(|table| {
            for (blob, placement) in news {
                let Some(given) = table.persistence.blobs.get_mut(&blob) else { continue };
                if placement == Placement::Kept && given.placement != Some(Placement::Kept) {
                    free.append(&mut given.held);
                    table.persistence.kept += 1;
                }
                given.placement = Some(placement);
            }
        });
        // Dropping these may take other locks.
        drop(free);
    }

    /// Waits until workers keep all persisted blobs. Gives up after `timeout` without progress.
    ///
    /// # Errors
    /// Workers do not keep all of them.
    pub fn wait_placed(&self, timeout: Duration) -> Result<(), Unplaced> {
        loop {
            let before = self.detached.table().persistence.kept;
            let waited = self.detached.wait(Some(timeout), |table| {
                let stuck = table.persistence.stuck(true);
                match stuck.is_empty() {
                    true if table.persistence.kept == table.persistence.blobs.len() => Some(Ok(())),
                    true => None,
                    false => Some(Err(Unplaced::Stuck(stuck))),
                }
            });
            match waited {
                Ok(placed) => return placed,
                Err(Unknown::Late) => {}
                Err(unknown) => return Err(Unplaced::Unknown(unknown)),
            }
            let table = self.detached.table();
            let (kept, stuck) = (table.persistence.kept, table.persistence.stuck(false));
            let coming = table.persistence.coming();
            drop(table);
            if kept == before {
                return Err(match stuck.is_empty() {
                    true => Unplaced::Coming(coming),
                    false => Unplaced::Stuck(stuck),
                });
            }
        }
    }
}
