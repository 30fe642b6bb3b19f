//! Implements the core loop's `ReplicatedLog` for a node.

use allhands_common::id::CoordinatorId;
use allhands_common::wire::admin::CoordinatorView;
use allhands_common::wire::members::Members;
use allhands_server::log::{CommitFuture, Leader, Leadership, ProposalError, ReplicatedLog};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::node::Node;
use super::types::{Member, NodeId};

impl ReplicatedLog for Node {
    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leader()
    }

    fn propose(
        &self,
        entry: Bytes,
        fence: Leader,
    ) -> BoxFuture<'_, Result<CommitFuture, ProposalError>> {
        let proposed = async move {
            let outcome = Self::propose(self, entry, fence).await?;
            let decision = async { outcome.await.map(drop).map_err(ProposalError::from) };
            Ok(decision.boxed())
        };
        proposed.boxed()
    }

    fn coordinators(&self) -> Vec<CoordinatorView> {
        let progress = self.progress();
        let followers = self.followers();
        let view = |(id, member): (&NodeId, &Member)| {
            let follower = followers.get(id).filter(|_| *id != self.id());
            let addresses: Vec<_> = member.addresses.iter().map(ToString::to_string).collect();
            let heard = follower.and_then(|one| one.since_response);
            let lacks = |last: u64| progress.last_index.unwrap_or(0).saturating_sub(last);
            CoordinatorView {
                coordinator: CoordinatorId(*id),
                address: addresses.join(", "),
                since_contact_ms: heard
                    .map(|heard| u64::try_from(heard.as_millis()).unwrap_or(u64::MAX)),
                entries_behind: follower.and_then(|one| one.last_index).map(lacks),
            }
        };
        progress.membership.nodes().map(view).collect()
    }

    fn members(&self) -> watch::Receiver<Members> {
        self.members()
    }
}
