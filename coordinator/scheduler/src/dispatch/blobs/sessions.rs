//! Sessions that ask for blobs, such as results that stayed on workers.
//!
//! When a session disconnects, the leader forgets which blobs it has asked for. The session asks
//! again when it reconnects.

use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::id::{BlobId, SessionId};
use allhands_common::limit::SESSION_BLOB_REQUESTS_MAX;
use allhands_common::time::Instant;
use allhands_common::wire::client::ToClient;

use super::{Blobs, ChosenHolders};
use crate::Action;
use crate::dispatch::handlers::BlobHandler;

impl Blobs {
    fn add_session_want(&mut self, session: SessionId, reference: BlobRef, has_holder: bool) {
        let blob = reference.id;
        let wants = self.session_wants.entry(session).or_default();
        if !wants.contains(&blob) && wants.len() >= SESSION_BLOB_REQUESTS_MAX {
            return;
        }
        wants.insert(blob);
        self.get_or_insert(reference).wanting_sessions.insert(session, has_holder);
    }

    pub(in crate::dispatch) fn remove_session_want(&mut self, session: SessionId, blob: BlobId) {
        let Some(wants) = self.session_wants.get_mut(&session) else { return };
        wants.remove(&blob);
        if wants.is_empty() {
            self.session_wants.remove(&session);
        }
        self.update_entry(blob, |entry| _ = entry.wanting_sessions.remove(&session));
    }

    pub(super) fn forget_session_wants(&mut self, session: SessionId) {
        for blob in self.session_wants.remove(&session).unwrap_or_default() {
            self.update_entry(blob, |entry| _ = entry.wanting_sessions.remove(&session));
        }
    }

    /// Handles a client's disconnection. If the client offered blobs, it counts as a lost peer,
    /// because transfers from it may now fail.
    pub(in crate::dispatch) fn on_client_disconnected(&mut self, now: Instant, session: SessionId) {
        if self.offers.contains_key(&session) {
            self.note_peer_lost(now);
        }
        self.forget_session_wants(session);
    }
}

impl BlobHandler<'_> {
    /// Handles a session's request for the holders of a blob.
    pub(in crate::dispatch) fn on_session_wants_blob(
        &mut self,
        session: SessionId,
        blob: BlobRef,
        out: &mut Vec<Action>,
    ) {
        let named = self.choose_holders(None, blob.id);
        self.blobs.add_session_want(session, blob, named.is_some());
        self.send_holders_to_session(session, blob.id, named.unwrap_or_default(), out);
    }

    /// Notifies the sessions that wait for a blob after a holder has appeared.
    pub(super) fn notify_waiting_sessions(&mut self, blob: BlobId, out: &mut Vec<Action>) {
        let Some(entry) = self.blobs.entries.get(&blob) else { return };
        let waiting = entry.wanting_sessions.iter().filter(|(_, has_holder)| !**has_holder);
        let waiting: Vec<SessionId> = waiting.map(|(session, _)| *session).collect();
        let reference = BlobRef { id: blob, bytes: entry.size_bytes };
        for session in waiting {
            if let Some(named) = self.choose_holders(None, blob) {
                self.blobs.add_session_want(session, reference, true);
                self.send_holders_to_session(session, blob, named, out);
            }
        }
    }

    fn send_holders_to_session(
        &mut self,
        session: SessionId,
        blob: BlobId,
        named: ChosenHolders,
        out: &mut Vec<Action>,
    ) {
        let holders = self.blobs.holder_addresses(&named.workers);
        self.clients.send(session, ToClient::Holders { blob, holders }, out);
    }
}
