//! Reserves part of the store's quota for files that are stored outside it.

use super::Store;
use super::error::{ReserveError, StoreFull};

/// A reserved part of the store's quota, which is given back on drop.
#[derive(Debug)]
pub struct Claim {
    store: Store,
    bytes: u64,
}

impl Store {
    /// Reserves `bytes` of the quota, and evicts blobs if necessary. Waits for a limited time for
    /// space that others use.
    ///
    /// # Errors
    /// There is no room, even after evicting everything possible.
    pub fn claim(&self, bytes: u64) -> Result<Claim, ReserveError> {
        self.retry_while_full(bytes, || self.try_claim(bytes).map_err(ReserveError::Full))
    }

    /// As [`Store::claim`], without waiting.
    pub(crate) fn try_claim(&self, bytes: u64) -> Result<Claim, StoreFull> {
        self.make_room_and_lock(bytes)?.charge_quota(bytes);
        Ok(Claim { store: self.clone(), bytes })
    }

    /// Sets a callback that the store calls when evicting blobs does not free enough space. The
    /// callback drops an unneeded claim, and returns whether it had one. Setting a second callback
    /// has no effect.
    pub fn set_release_callback(&self, release: impl Fn() -> bool + Send + Sync + 'static) {
        _ = self.inner.full_callbacks.release_claim.set(Box::new(release));
    }
}

impl Claim {
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Moves up to `bytes` into a claim of their own.
    pub fn split_off(&mut self, bytes: u64) -> Self {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Self { store: self.store.clone(), bytes }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.store.lock_index().refund_quota(self.bytes);
    }
}
