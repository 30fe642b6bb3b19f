//! Asks for an outcome again after its value was lost with a worker.
//!
//! A promise is settled only once, so it gets a *renewal*: a second promise for the same task. The
//! leader answers that one when the value has been recomputed, or can be given up.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use allhands_common::blob::BlobRef;
use allhands_common::codec;
use allhands_common::failure::{Cause, Failed};
use allhands_common::lineage::{DataId, LOSSES_PER_READ_MAX};
use allhands_common::resident::ResidentRef;
use allhands_common::segment::{ERROR, STORED};

use super::{Outcome, Promise, PromiseParams};
use crate::arrays::mapping::Origin;

/// Counts the losses that this process has heard of. A recomputed blob has its old id, so only the
/// order tells whether a promise has its outcome from before a loss.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LossClock(u64);

static LOSS_CLOCK: AtomicU64 = AtomicU64::new(0);

impl LossClock {
    pub(super) fn now() -> Self {
        Self(LOSS_CLOCK.load(Ordering::Relaxed))
    }

    /// Returns a time after that of all existing promises.
    pub fn advance() -> Self {
        Self(LOSS_CLOCK.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

impl Promise {
    /// The newest renewal, or this promise if it has none.
    pub fn latest(self: &Arc<Self>) -> &Arc<Self> {
        std::iter::successors(Some(self), |promise| promise.renewal.get()).last().unwrap_or(self)
    }

    pub const fn is_renewal(&self) -> bool {
        self.earlier_losses > 0
    }

    pub const fn created_at(&self) -> LossClock {
        self.created_at
    }

    /// Gives this promise a renewal. Returns `None` if its value was lost too often.
    pub fn renew(&self) -> Option<&Arc<Self>> {
        let renewal = || {
            let mut renewal = Self::from_params(PromiseParams {
                awaited: self.awaited(),
                cluster: self.cluster,
                source: Arc::clone(&self.source),
                function: self.function,
                return_type: None,
                parent: None,
                flattens_parent_result: false,
                is_ref_counted: false,
                is_outcome_expected: false,
            });
            renewal.earlier_losses = self.earlier_losses + 1;
            Arc::new(renewal)
        };
        (self.earlier_losses < LOSSES_PER_READ_MAX).then(|| self.renewal.get_or_init(renewal))
    }

    /// Whether the outcome refers to lost data, and was not read before the loss.
    pub fn is_outdated(&self) -> bool {
        !self.is_read.load(Ordering::Relaxed) && self.source.is_outdated(self)
    }

    /// Commits this process to the outcome, whose value must not change from now on. Returns
    /// `false` if the outcome [is outdated](Self::is_outdated), and so must not be shown.
    pub fn mark_read(self: &Arc<Self>) -> bool {
        let is_read = self.is_read.load(Ordering::Relaxed) || self.source.mark_read(self);
        self.is_read.fetch_or(is_read, Ordering::Relaxed);
        is_read
    }
}

impl Outcome {
    /// The data on other machines that the value consists of.
    pub fn remote_data(&self) -> impl Iterator<Item = DataId> {
        let resident =
            ResidentRef::from_outcome(self.tag, &self.bytes).map(|it| DataId::Resident(it.id));
        let stored = (self.tag == STORED).then(|| BlobRef::from_bytes(&self.bytes)).flatten();
        let arrays = self.arrays.iter().filter_map(|array| match array.origin() {
            Origin::Remote(remote) => Some(remote.blob_ref()),
            Origin::Put(_) | Origin::InPlace { .. } | Origin::Lent(_) => None,
        });
        arrays.chain(stored).map(|blob| DataId::Blob(blob.id)).chain(resident)
    }
}

/// Whether an outcome is the error that a worker puts in place of data that it cannot fetch. The
/// leader's final verdict has the same cause, but counts no try.
pub fn is_failed_fetch(tag: u16, bytes: &[u8]) -> bool {
    tag == ERROR
        && matches!(
            codec::decode(bytes),
            Ok(Failed { cause: Cause::ResultLost { .. }, tries: 1.., .. })
        )
}
