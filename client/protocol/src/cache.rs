//! Requests to the result cache. Each is resent to every new leader until it is answered.

use alloc::vec::Vec;

use allhands_common::caching::{CacheResponse, CacheRequest};
use allhands_common::wire::client::FromClient;

use super::{Action, Client, Peer};

impl Client {
    pub(crate) fn ask_cache(
        &mut self,
        request: u64,
        query: CacheRequest,
        out: &mut Vec<Action>,
    ) {
        self.cache_asked.insert(request, query.clone());
        if let Some(peer) = self.leader {
            self.send(peer, FromClient::AskCache { request, query }, out);
        }
    }

    pub(crate) fn ask_cache_again(&mut self, peer: Peer, out: &mut Vec<Action>) {
        for (request, query) in self.cache_asked.clone() {
            self.send(peer, FromClient::AskCache { request, query }, out);
        }
    }

    pub(crate) fn on_cache_response(
        &mut self,
        request: u64,
        response: CacheResponse,
        out: &mut Vec<Action>,
    ) {
        if self.cache_asked.remove(&request).is_some() {
            out.push(Action::CacheSays { request, response });
        }
    }
}
