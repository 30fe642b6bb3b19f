//! The certificates of connected workers, to find those that a worker fails to renew.

use std::collections::BTreeMap;
use std::sync::Arc;

use allhands_common::net::peer::PeerIdentity;
use allhands_common::trust::Expiry;
use allhands_os::sync::{Mutex, MutexGuard};

/// The most certificates that are reported. If many workers fail, the cause is the same.
const OVERDUE_SHOWN_MAX: usize = 16;

#[derive(Debug, Clone, Default)]
pub(crate) struct WorkerCertificates(Arc<Mutex<BTreeMap<String, Tracked>>>);

/// The certificate that was last shown for a name, and how many links that name has.
#[derive(Debug)]
struct Tracked {
    expiry: Expiry,
    links: usize,
}

impl WorkerCertificates {
    pub(crate) fn on_link_up(&self, worker: &PeerIdentity) {
        let mut all = self.lock();
        let links = all.get(&worker.name).map_or(0, |tracked| tracked.links) + 1;
        all.insert(worker.name.clone(), Tracked { expiry: worker.expiry(), links });
    }

    pub(crate) fn on_link_down(&self, worker: &PeerIdentity) {
        let mut all = self.lock();
        match all.get_mut(&worker.name) {
            Some(tracked) if tracked.links > 1 => tracked.links -= 1,
            _ => _ = all.remove(&worker.name),
        }
    }

    /// Notes the certificate that a connected worker has shown on another connection.
    pub(crate) fn update(&self, worker: &PeerIdentity) {
        if let Some(tracked) = self.lock().get_mut(&worker.name) {
            tracked.expiry = worker.expiry();
        }
    }

    /// The certificates that should have been renewed by now, the most urgent first.
    pub(crate) fn overdue(&self) -> Vec<Expiry> {
        let mut overdue: Vec<_> =
            self.lock().values().map(|it| &it.expiry).filter(|it| it.is_near()).cloned().collect();
        overdue.sort_by_key(|expiry| expiry.expires_at);
        overdue.truncate(OVERDUE_SHOWN_MAX);
        overdue
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Tracked>> {
        self.0.lock()
    }
}
