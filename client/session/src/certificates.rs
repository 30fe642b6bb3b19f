//! Warns a program's user about certificates without which the program soon cannot connect.

use allhands_common::id::ClusterId;
use allhands_common::net::identity::Identity;
use allhands_common::net::peer::PeerIdentity;
use allhands_common::role::Role;
use allhands_common::sorted::SortedSet;
use allhands_os::sync::Mutex;

use crate::notice::notice;

/// A process warns once for each role, since all coordinators' certificates usually end together.
static WARNED_ROLES: Mutex<SortedSet<(ClusterId, &str)>> = Mutex::new(SortedSet::new());

/// Checks the certificates of the program, the authority and the connected coordinators.
pub(crate) fn warn_if_expiring(identity: &Identity) {
    let peers = identity.connected_peers();
    let coordinators = peers.iter().filter(|peer| peer.role == Role::Coordinator);
    for expiry in identity.expiries().into_iter().chain(coordinators.map(PeerIdentity::expiry)) {
        let Some(warning) = expiry.warning() else { continue };
        let subject = (identity.subject().cluster, expiry.role_and_name().0);
        if WARNED_ROLES.lock().insert(subject) {
            notice(warning);
        }
    }
}
