//! Tracks clients that hold a blob but may not be connected yet. A client cannot be dialled. It
//! connects to this node when the leader tells it to, which may be after the leader has listed it
//! as a holder.

use allhands_common::net::access::Role;
use allhands_common::wire::data::{Holder, Node};

use super::Shell;
use crate::exchange::{Event, Peer};
use crate::node::peers::is_client_named;

/// The most clients that are awaited for one blob. Further ones are asked only if they are already
/// connected.
const EXPECTED_CLIENTS_MAX: usize = 16;

/// The clients' names, and whether each has the whole blob.
#[derive(Debug, Default)]
pub(super) struct ExpectedClients(Vec<(String, bool)>);

impl ExpectedClients {
    /// Adds those of `holders` that are clients.
    pub(super) fn add(&mut self, holders: &[(Holder, bool)]) {
        for (holder, whole) in holders {
            match holder.node.role {
                Role::Coordinator | Role::Worker => continue,
                Role::Client | Role::Admin => {}
            }
            self.add_client(&holder.node.name, *whole);
        }
    }

    /// Adds the clients of another list.
    pub(super) fn merge(&mut self, other: Self) {
        for (name, whole) in &other.0 {
            self.add_client(name, *whole);
        }
    }

    fn add_client(&mut self, name: &str, whole: bool) {
        let full = self.0.len() >= EXPECTED_CLIENTS_MAX;
        match self.0.iter_mut().find(|(other, _)| other == name) {
            Some((_, other)) => *other |= whole,
            None if !full => self.0.push((name.to_owned(), whole)),
            None => {}
        }
    }
}

impl Shell {
    /// Adds a newly connected client as a holder of the blobs for which it was expected.
    pub(super) fn add_expected_holder(&mut self, peer: Peer) {
        let Some(node) = self.peers.node(peer) else { return };
        let expect = |expected: &ExpectedClients| {
            let of_name = expected.0.iter().find(|(name, _)| is_client_named(node, name));
            of_name.map(|(_, whole)| *whole)
        };
        let awaiting = self.waiters_by_blob.iter();
        let awaiting: Vec<_> = awaiting
            .filter_map(|(blob, awaited)| Some((*blob, expect(&awaited.expected_clients)?)))
            .collect();
        for (blob, whole) in awaiting {
            self.handle_event(Event::Holders { blob, holders: vec![(peer, whole)] });
        }
    }

    /// The expected clients that are not connected.
    pub(super) fn unconnected_clients(&self, expected: &ExpectedClients) -> Vec<Node> {
        let holders =
            expected.0.iter().map(|(name, _)| Node { role: Role::Client, name: name.clone() });
        holders.filter(|node| !self.peers.is_client_connected(node)).collect()
    }
}
