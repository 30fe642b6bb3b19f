//! Hands the arrays and large arguments of a detached job over to workers. This process holds each
//! blob until workers have stored copies.

use std::sync::Arc;
use std::time::Duration;

use allhands_calls::arrays::handles::ReferencedArray;
use allhands_calls::error::{Error, ErrorKind};
use allhands_calls::keep_alive::KeepAlive;
use allhands_common::blob::BlobRef;
use allhands_common::id::BlobId;
use allhands_common::limit::{JOB_BLOBS_MAX, JOB_REPLICAS};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::client::{PersistRequest, Placement};
use allhands_protocol::{Event, JobKind};

use super::{JobRequestError, Session};
use crate::progress::Progress;

/// The blobs that the job's calls refer to, and whether workers have stored each.
#[derive(Debug, Default)]
pub(super) struct JobBlobs {
    blobs: SortedMap<BlobId, PersistedBlob>,
    /// How many of the blobs workers have stored.
    stored_count: usize,
    /// Whether a wait has timed out. It has had its line, so those that go on with it have none.
    has_waited_long: bool,
}

#[derive(Debug)]
struct PersistedBlob {
    request: PersistRequest,
    /// The blob's status on workers, or `None` until a leader reports it.
    placement: Option<Placement>,
    /// Guards that keep this process serving the blob until workers have stored it.
    keep_alive: Vec<KeepAlive>,
}

/// Why workers do not have all of a detached job's blobs, so that the job still depends on this
/// process.
#[derive(Debug)]
pub enum PlacementError {
    /// These blobs are still on their way to workers.
    InTransit(Vec<(BlobId, Placement)>),
    /// These blobs are not with workers, and are not expected to get there.
    Stuck(Vec<(BlobId, Placement)>),
    /// The status is unknown.
    Unknown(JobRequestError),
}

impl JobBlobs {
    /// Whether workers have yet to store one of the blobs.
    fn is_pending(&self) -> bool {
        self.stored_count != self.blobs.len()
    }

    /// The blobs that failed to reach workers. With `only_permanent`, only those for which waiting
    /// cannot help.
    fn stuck_blobs(&self, only_permanent: bool) -> Vec<(BlobId, Placement)> {
        let is_stuck = |placement: &Placement| match placement {
            Placement::Refused(_) | Placement::TooMany => true,
            Placement::NoWorker | Placement::Lost => !only_permanent,
            Placement::Kept | Placement::Coming => false,
        };
        let placements = self
            .blobs
            .iter()
            .filter_map(|(id, persisted)| Some((*id, persisted.placement.clone()?)));
        placements.filter(|(_, placement)| is_stuck(placement)).collect()
    }

    /// The blobs that are on their way to workers, or have no status yet.
    fn blobs_in_transit(&self) -> Vec<(BlobId, Placement)> {
        let waits = |persisted: &PersistedBlob| {
            matches!(persisted.placement, None | Some(Placement::Coming))
        };
        let coming = self.blobs.iter().filter(|(_, persisted)| waits(persisted));
        coming.map(|(id, _)| (*id, Placement::Coming)).collect()
    }
}

impl Session {
    /// In a detached job, asks workers to store a call's arrays (`referenced_arrays`) and large
    /// arguments (`large`). `held` keeps the large arguments alive until workers have them.
    ///
    /// # Errors
    /// The job would have more than `JOB_BLOBS_MAX` blobs.
    pub fn persist_blobs(
        &self,
        referenced_arrays: &[ReferencedArray],
        (large, held): (&[BlobRef], &[KeepAlive]),
    ) -> Result<(), Error> {
        if !self.job_kind().opens_detached() {
            return Ok(());
        }
        let arrays = referenced_arrays.iter().filter_map(|ReferencedArray { mapping, .. }| {
            let blob = BlobRef { id: mapping.known_blob_id()?, bytes: mapping.content().bytes() };
            Some((blob, mapping.replicas(), vec![Arc::clone(mapping) as KeepAlive]))
        });
        let large = large.iter().map(|blob| (*blob, None, held.to_vec()));
        for (blob, replicas, keep_alive) in arrays.chain(large) {
            let mut table = self.detached_job.table();
            if table.persistence.blobs.contains_key(&blob.id) {
                continue;
            }
            if table.persistence.blobs.len() >= JOB_BLOBS_MAX {
                return Err(Error::new(ErrorKind::TooManyPersisted));
            }
            let request = PersistRequest { blob, replicas: replicas.unwrap_or(JOB_REPLICAS) };
            table
                .persistence
                .blobs
                .insert(blob.id, PersistedBlob { request, placement: None, keep_alive });
            table.pending_events.push(Event::PersistBlobs { blobs: vec![request] });
            drop(table);
            self.wake_loop.notify_one();
        }
        Ok(())
    }

    /// Returns the event that requests all blobs to be persisted again. This is needed when an
    /// expired job for named runs is replaced, so that the new job can outlive this process too.
    pub(crate) fn repersist_event(&self) -> Option<Event> {
        let table = self.detached_job.table();
        let blobs: Vec<_> =
            table.persistence.blobs.values().map(|persisted| persisted.request).collect();
        drop(table);
        (self.job_kind() == JobKind::NamedRuns && !blobs.is_empty())
            .then_some(Event::PersistBlobs { blobs })
    }

    /// Records the status of blobs, as reported by the leader.
    pub(crate) fn record_placements(&self, news: Vec<(BlobId, Placement)>) {
        let mut free = Vec::new();
        self.detached_job.update_and_notify(|table| {
            for (blob, placement) in news {
                let Some(persisted) = table.persistence.blobs.get_mut(&blob) else { continue };
                if placement == Placement::Kept && persisted.placement != Some(Placement::Kept) {
                    free.append(&mut persisted.keep_alive);
                    table.persistence.stored_count += 1;
                }
                persisted.placement = Some(placement);
            }
        });
        // The guards are dropped outside the table's lock, because dropping them may take other
        // locks.
        drop(free);
    }

    /// Waits until workers keep all persisted blobs. Gives up after `timeout` without progress.
    ///
    /// # Errors
    /// Some blobs have not reached workers.
    pub fn wait_for_blobs_stored(&self, timeout: Duration) -> Result<(), PlacementError> {
        let table = self.detached_job.table();
        let is_news = table.persistence.is_pending() && !table.persistence.has_waited_long;
        drop(table);
        let _progress = is_news.then(|| {
            Progress::begin("waiting for workers to store the job's arrays and large arguments")
        });
        loop {
            let before = self.detached_job.table().persistence.stored_count;
            let waited = self.detached_job.wait_for(Some(timeout), |table| {
                let stuck = table.persistence.stuck_blobs(true);
                match stuck.is_empty() {
                    true => (!table.persistence.is_pending()).then_some(Ok(())),
                    false => Some(Err(PlacementError::Stuck(stuck))),
                }
            });
            match waited {
                Ok(placed) => return placed,
                Err(JobRequestError::TimedOut) => {}
                Err(unknown) => return Err(PlacementError::Unknown(unknown)),
            }
            let mut table = self.detached_job.table();
            table.persistence.has_waited_long = true;
            let kept = table.persistence.stored_count;
            let stuck = table.persistence.stuck_blobs(false);
            let coming = table.persistence.blobs_in_transit();
            drop(table);
            if kept == before {
                return Err(match stuck.is_empty() {
                    true => PlacementError::InTransit(coming),
                    false => PlacementError::Stuck(stuck),
                });
            }
        }
    }
}
