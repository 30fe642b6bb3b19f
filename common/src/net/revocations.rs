//! Rejects unexpired certificates whose names the cluster has revoked.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::connection::Parts;
use super::peer::{PeerIdentity, PeerIdentityError};
use crate::trust::{Revoked, Serial};

/// The revoked names and open connections, shared by all endpoints of an identity.
#[derive(Debug, Default)]
pub(super) struct Revocations(Mutex<Watched>);

#[derive(Debug, Default)]
struct Watched {
    /// Revoked names, and the one certificate of each that was issued since.
    names: BTreeMap<String, Option<Serial>>,
    /// All open connections, and some closed ones that were not yet pruned.
    standing: Vec<Weak<Parts>>,
}

impl Watched {
    fn check(&self, peer: &PeerIdentity) -> Result<(), PeerIdentityError> {
        match self.names.get(&peer.name) {
            Some(good) if good.as_ref() != Some(&peer.serial) => Err(PeerIdentityError::Revoked {
                name: peer.name.clone(),
                serial: peer.serial.clone(),
            }),
            _ => Ok(()),
        }
    }
}

impl Revocations {
    /// Tracks a connection, to close it when its peer is revoked. Closes it at once if the peer already is.
    pub(super) fn admit(&self, connection: &Arc<Parts>) -> Result<(), PeerIdentityError> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.check(connection.peer()).inspect_err(|error| connection.refuse(error))?;
        // Prune only when the vector is full, so the cost is amortised.
        if known.standing.len() == known.standing.capacity() {
            known.standing.retain(|one| one.strong_count() > 0);
        }
        known.standing.push(Arc::downgrade(connection));
        Ok(())
    }

    /// Whether the name is revoked. One later certificate of that name may still be valid.
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).names.contains_key(name)
    }

    /// Adds revocations, and closes the connections of the revoked peers.
    pub(super) fn learn(&self, revoked: impl IntoIterator<Item = Revoked>) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.names.extend(revoked);
        // These may be the last references to connections, and must not be dropped under the lock.
        let standing: Vec<_> = known.standing.iter().filter_map(Weak::upgrade).collect();
        let refused = standing.iter().filter_map(|one| Some((one, known.check(one.peer()).err()?)));
        let refused: Vec<_> = refused.collect();
        drop(known);
        refused.into_iter().for_each(|(connection, error)| connection.refuse(&error));
    }
}
