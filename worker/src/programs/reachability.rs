//! Chooses whether a program is downloaded from another worker or through the relay, and remembers
//! which of the two was unreachable.

use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_common::role::Role;
use allhands_common::sorted::SortedMap;
use allhands_common::wire::data::Holder;
use allhands_os::sync::{Mutex, MutexGuard};

/// How long an unreachable kind of source is avoided. Behind a firewall each try takes three
/// seconds, which would otherwise delay every new program.
const UNREACHABLE_BACKOFF: Duration = Duration::from_mins(10);

/// The nodes from which the leader suggests downloading a program.
#[derive(Debug, Clone, Default)]
pub(crate) struct Holders {
    pub(crate) worker: Option<Holder>,
    pub(crate) relay: Option<Holder>,
}

/// When a node of each role was last found unreachable. Clones share the same map.
#[derive(Debug, Clone, Default)]
pub(super) struct Reachability(Arc<Mutex<SortedMap<Role, Instant>>>);

impl Reachability {
    fn lock(&self) -> MutexGuard<'_, SortedMap<Role, Instant>> {
        self.0.lock()
    }

    pub(super) fn mark_unreachable(&self, from: Role, now: Instant) {
        self.lock().insert(from, now);
    }

    /// The holder to fetch from. A worker is preferred, because all workers share the one relay.
    pub(super) fn choose(&self, holders: Holders, now: Instant) -> Option<Holder> {
        let cut_off = self.lock();
        let may_be_reachable = |holder: &Holder| {
            cut_off.get(&holder.node.role).is_none_or(|at| *at + UNREACHABLE_BACKOFF <= now)
        };
        holders.worker.into_iter().chain(holders.relay).find(may_be_reachable)
    }
}

#[cfg(test)]
mod tests {
    use allhands_common::wire::data::Node;

    use super::*;

    #[test]
    fn program_is_not_downloaded_from_peer_workers_for_a_while_after_one_is_unreachable() {
        let holder =
            |role| Some(Holder { node: Node { role, name: String::new() }, addresses: Vec::new() });
        let holders = Holders { worker: holder(Role::Worker), relay: holder(Role::Coordinator) };
        let reach = Reachability::default();
        let now = Instant::now();
        assert_eq!(reach.choose(holders.clone(), now), holders.worker);
        reach.mark_unreachable(Role::Worker, now);
        assert_eq!(reach.choose(holders.clone(), now), holders.relay);
        reach.mark_unreachable(Role::Coordinator, now);
        assert_eq!(reach.choose(holders.clone(), now), None);
        assert_eq!(reach.choose(holders.clone(), now + UNREACHABLE_BACKOFF), holders.worker);
    }
}
