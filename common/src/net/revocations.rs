//! Rejects unexpired certificates whose names the cluster has revoked.

use std::sync::{Arc, Weak};

use allhands_os::sync::Mutex;

use super::connection::ConnectionInner;
use super::peer::{PeerIdentity, PeerIdentityError};
use crate::hash_map::HashMap;
use crate::trust::{RevokedName, Serial};

/// The revoked names and open connections, shared by all endpoints of an identity.
#[derive(Debug, Default)]
pub(super) struct Revocations(Mutex<RevocationState>);

#[derive(Debug, Default)]
struct RevocationState {
    /// The revoked names. If a name was reissued after its revocation, the value is the serial of
    /// the new, valid certificate.
    revoked_names: HashMap<String, Option<Serial>>,
    /// All open connections, and some closed ones that were not yet pruned.
    connections: Vec<Weak<ConnectionInner>>,
}

impl RevocationState {
    fn check(&self, peer: &PeerIdentity) -> Result<(), PeerIdentityError> {
        let serial = peer.owner_serial.as_ref().unwrap_or(&peer.serial);
        match self.revoked_names.get(&peer.name) {
            Some(good) if good.as_ref() != Some(serial) => Err(PeerIdentityError::Revoked {
                name: peer.name.clone(),
                serial: peer.serial.clone(),
            }),
            _ => Ok(()),
        }
    }
}

impl Revocations {
    /// Tracks a connection, so that a later revocation can close it. If the peer is already
    /// revoked, closes the connection and fails.
    pub(super) fn check_and_track(
        &self,
        connection: &Arc<ConnectionInner>,
    ) -> Result<(), PeerIdentityError> {
        let mut state = self.0.lock();
        state.check(connection.peer()).inspect_err(|error| connection.refuse(error))?;
        // Prune only when the vector is full, so the cost is amortised.
        if state.connections.len() == state.connections.capacity() {
            state.connections.retain(|one| one.strong_count() > 0);
        }
        state.connections.push(Arc::downgrade(connection));
        Ok(())
    }

    pub(super) fn tracked_peers(&self) -> Vec<PeerIdentity> {
        let connections = self.0.lock().connections.clone();
        connections.iter().filter_map(|one| Some(one.upgrade()?.peer().clone())).collect()
    }

    /// Whether the name has been revoked. A certificate that was reissued for the name afterwards
    /// may still be valid.
    pub(super) fn is_revoked(&self, name: &str) -> bool {
        self.0.lock().revoked_names.contains_key(name)
    }

    /// Adds revocations, and closes the connections of the revoked peers.
    pub(super) fn add(&self, revoked: impl IntoIterator<Item = RevokedName>) {
        let mut state = self.0.lock();
        state.revoked_names.extend(revoked);
        // These may be the last references to connections, and must not be dropped under the lock.
        let connections: Vec<_> = state.connections.iter().filter_map(Weak::upgrade).collect();
        let refused =
            connections.iter().filter_map(|one| Some((one, state.check(one.peer()).err()?)));
        let refused: Vec<_> = refused.collect();
        drop(state);
        for (connection, error) in refused {
            connection.refuse(&error);
        }
    }
}
