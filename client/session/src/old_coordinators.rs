//! A coordinator of 0.1.5 serves a stored result without having its [reads](allhands_common::reads)
//! checked. So while one may lead, this program's calls use no stored results.

use std::sync::Once;

use allhands_common::frame::READS_VERSION;
use allhands_common::sorted::SortedSet;
use allhands_os::sync::Mutex;

use crate::notice::notice;

/// The coordinators that were of that release when they were last reached.
static ADDRESSES: Mutex<SortedSet<String>> = Mutex::new(SortedSet::new());

pub(crate) fn note(address: &str, version: u16) {
    let mut addresses = ADDRESSES.lock();
    if version < READS_VERSION {
        addresses.insert(address.into());
    } else {
        addresses.remove(address);
    }
}

pub fn exist() -> bool {
    !ADDRESSES.lock().is_empty()
}

/// Tells the user, once, that a call has passed over any stored result.
pub fn tell() {
    static TOLD: Once = Once::new();
    TOLD.call_once(|| {
        notice(
            "stored results are computed again, since a coordinator of allhands 0.1.5 cannot have \
             them checked. Upgrade all coordinators",
        );
    });
}
