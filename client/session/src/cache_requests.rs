//! Requests to the result cache, and the callers that wait for the responses.

use std::time::{Duration, Instant};

use allhands_calls::error::{Error, ErrorKind, Result, error_of_end};
use allhands_common::batch_end::BatchEnd;
use allhands_common::caching::{CacheRequest, CacheResponse};
use allhands_common::hash_map::HashMap;
use allhands_os::sync::{Condvar, Mutex, MutexGuard};
use allhands_protocol::Event;

use super::Session;

/// How long to wait for cache hits to be committed. Committing a hit takes only one log entry, so a
/// call that is still pending after this time is being computed instead.
const HIT_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The open requests of this process.
#[derive(Debug, Default)]
pub(super) struct CacheRequests {
    table: Mutex<RequestTable>,
    response_ready: Condvar,
}

#[derive(Debug, Default)]
struct RequestTable {
    next_id: u64,
    responses: HashMap<u64, CacheResponse>,
    /// The request events that the session's event loop has not taken yet.
    pending_events: Vec<Event>,
    session_end: Option<BatchEnd>,
    /// The ping that is on its way. There is only one, or a long outage would pile them up.
    open_ping: Option<u64>,
    answered_pings: u64,
}

impl RequestTable {
    /// Queues `request`, and returns its id.
    fn push(&mut self, request: CacheRequest) -> u64 {
        let request_id = self.next_id;
        self.next_id += 1;
        self.pending_events.push(Event::CacheRequest { request_id, request });
        request_id
    }
}

impl CacheRequests {
    fn table(&self) -> MutexGuard<'_, RequestTable> {
        self.table.lock()
    }

    pub(super) fn take_events(&self) -> Vec<Event> {
        std::mem::take(&mut self.table().pending_events)
    }

    pub(super) fn deliver(&self, request_id: u64, response: CacheResponse) {
        let mut table = self.table();
        if table.open_ping.take_if(|ping| *ping == request_id).is_some() {
            table.answered_pings += 1;
        } else {
            table.responses.insert(request_id, response);
        }
        drop(table);

        self.response_ready.notify_all();
    }

    pub(super) fn close(&self, end: &BatchEnd) {
        self.table().session_end = Some(end.clone());
        self.response_ready.notify_all();
    }
}

impl Session {
    /// Returns whether a leader answers within `timeout`. The question is a search for no keys,
    /// which needs no job, and which the leaders of all releases understand.
    ///
    /// # Errors
    /// The session has ended.
    pub(crate) fn ping(&self, timeout: Duration) -> Result<bool> {
        let began = Instant::now();
        let mut table = self.cache_requests.table();

        // The answer to a ping that is on its way may be older than this call.
        let wanted = table.answered_pings + 1 + u64::from(table.open_ping.is_some());
        while table.answered_pings < wanted {
            if let Some(end) = &table.session_end {
                return Err(error_of_end(end).unwrap_or_else(|| Error::new(ErrorKind::Closed)));
            }
            if table.open_ping.is_none() {
                table.open_ping = Some(table.push(CacheRequest::Find(Vec::new())));
                self.wake_loop.notify_one();
            }

            let left = timeout.saturating_sub(began.elapsed());
            if left.is_zero() {
                return Ok(false);
            }
            table = self.cache_requests.response_ready.wait_timeout(table, left).0;
        }
        Ok(true)
    }

    /// Asks the cluster's result cache, and waits for its response.
    ///
    /// # Errors
    /// No response arrives in time, the cache reports a failure, or the session has ended.
    pub fn query_cache(&self, request: CacheRequest, timeout: Duration) -> Result<CacheResponse> {
        if matches!(request, CacheRequest::Reduce { .. }) {
            // The leader checks the cache a second time when a call is committed. So wait for
            // earlier cache hits to commit; otherwise this request could remove their results
            // first, and the leader would run those calls.
            self.wait_for_cache_hit_commits(HIT_COMMIT_TIMEOUT);
        }
        let sent_at = Instant::now();
        let mut table = self.cache_requests.table();
        let request_id = table.push(request);
        self.wake_loop.notify_one();
        loop {
            match table.responses.remove(&request_id) {
                Some(CacheResponse::Failed { cause }) => {
                    return Err(Error::new(ErrorKind::Cache { cause }));
                }
                Some(response) => return Ok(response),
                None => {}
            }
            if let Some(end) = &table.session_end {
                return Err(error_of_end(end).unwrap_or_else(|| Error::new(ErrorKind::Closed)));
            }
            let waited = sent_at.elapsed();
            let Some(left) = timeout.checked_sub(waited).filter(|left| !left.is_zero()) else {
                let cause = format!(
                    "no reply for {:.0} s: either the cluster has no leader (see `allhands \
                     status`), or it is still busy clearing the cache (see `allhands cache stat`)",
                    waited.as_secs_f64()
                );
                return Err(Error::new(ErrorKind::Cache { cause }));
            };
            let woken = self.cache_requests.response_ready.wait_timeout(table, left);
            table = woken.0;
        }
    }
}
