//! Requests to the result cache, and the callers that wait for the answers.

use std::collections::BTreeMap;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use allhands_calls::error::{Error, ErrorKind, Result, error_of_end};
use allhands_common::caching::{CacheAnswer, CacheRequest};
use allhands_common::end::End;
use allhands_protocol::Event;

use super::Session;

/// A hit ends for the cluster with the next log entry. One that takes longer is being computed after all.
const HITS_PATIENCE: Duration = Duration::from_secs(5);

/// The open requests of this process.
#[derive(Debug, Default)]
pub(super) struct Asking {
    table: Mutex<Table>,
    answered: Condvar,
}

#[derive(Debug, Default)]
struct Table {
    next: u64,
    answers: BTreeMap<u64, CacheAnswer>,
    /// Events that the loop has not seen.
    events: Vec<Event>,
    ended: Option<End>,
}

impl Asking {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn take_events(&self) -> Vec<Event> {
        std::mem::take(&mut self.table().events)
    }

    pub(super) fn answer(&self, request: u64, answer: CacheAnswer) {
        self.table().answers.insert(request, answer);
        self.answered.notify_all();
    }

    pub(super) fn ended(&self, end: &End) {
        self.table().ended = Some(end.clone());
        self.answered.notify_all();
    }
}

impl Session {
    /// Asks the cluster's result cache, and waits for its answer.
    ///
    /// # Errors
    /// No answer arrives in time, the cache reports a failure, or the session has ended.
    pub fn ask_cache(&self, request: CacheRequest, patience: Duration) -> Result<CacheAnswer> {
        if matches!(request, CacheRequest::Reduce { .. }) {
            // The leader looks for a hit once more when its call is in the log. It would run what it does not find then.
            self.wait_for_hits(HITS_PATIENCE);
        }
        let asked = Instant::now();
        let mut table = self.asking.table();
        let request = table.next;
        table.next += 1;
        table.events.push(Event::AskCache { request, request });
        self.bell.notify_one();
        loop {
            match table.answers.remove(&request) {
                Some(CacheAnswer::Failed { cause }) => {
                    return Err(Error::new(ErrorKind::Cache { cause }));
                }
                Some(answer) => return Ok(answer),
                None => {}
            }
            if let Some(end) = &table.ended {
                return Err(error_of_end(end).unwrap_or_else(|| Error::new(ErrorKind::Closed)));
            }
            let waited = asked.elapsed();
            let Some(left) = patience.checked_sub(waited).filter(|left| !left.is_zero()) else {
                let cause = format!(
                    "no reply for {:.0} s: either the cluster has no leader (see `allhands \
                     status`), or it is still busy clearing the cache (see `allhands cache stat`)",
                    waited.as_secs_f64()
                );
                return Err(Error::new(ErrorKind::Cache { cause }));
            };
            let woken = self.asking.answered.wait_timeout(table, left);
            table = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}
