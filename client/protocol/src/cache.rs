//! Requests to the result cache. Each is resent to every new leader until it is answered.

use alloc::vec::Vec;

use allhands_common::caching::{CacheRequest, CacheResponse};
use allhands_common::wire::client::FromClient;

use super::{Action, Client, Peer};

impl Client {
    pub(crate) fn send_cache_request(
        &mut self,
        request_id: u64,
        query: CacheRequest,
        out: &mut Vec<Action>,
    ) {
        self.cache_requests.insert(request_id, query.clone());
        if let Some(peer) = self.leader {
            self.send(peer, FromClient::QueryCache { request: request_id, query }, out);
        }
    }

    pub(crate) fn resend_cache_requests(&mut self, peer: Peer, out: &mut Vec<Action>) {
        for (request_id, query) in self.cache_requests.clone() {
            self.send(peer, FromClient::QueryCache { request: request_id, query }, out);
        }
    }

    pub(crate) fn on_cache_response(
        &mut self,
        request_id: u64,
        response: CacheResponse,
        out: &mut Vec<Action>,
    ) {
        if self.cache_requests.remove(&request_id).is_some() {
            out.push(Action::CacheResponse { request_id, response });
        }
    }
}
