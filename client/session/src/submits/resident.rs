//! When a program fetches the [resident values](allhands_common::resident) of its executions.
//!
//! A value is fetched as soon as its task has ended, unless the execution was passed to another
//! call. Then it is fetched only if it is read, so the stages of a pipeline do not travel to the
//! program.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use allhands_calls::promise::{FetchedValue, Promise, Settled};
use allhands_common::id::TaskId;
use allhands_common::resident::{ResidentRef, ValueId};
use allhands_protocol::Event;
use bytes::Bytes;

use super::SubmitTable;
use crate::Session;

/// While a session ends, how long it waits for each unread value before it gives up.
const FINAL_FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The resident values that promises lack, by task.
#[derive(Debug, Default)]
pub(super) struct UnfetchedValues(BTreeMap<TaskId, MissingValue>);

#[derive(Debug)]
struct MissingValue {
    value: ResidentRef,
    promises: Vec<Weak<Promise>>,
    /// Whether a caller waits for it.
    has_reader: bool,
}

impl UnfetchedValues {
    pub(super) fn take_all(&mut self) -> Vec<Weak<Promise>> {
        std::mem::take(&mut self.0).into_values().flat_map(|missing| missing.promises).collect()
    }
}

impl SubmitTable {
    /// Registers `promise` as waiting for a fetch, if `settled` refers to a resident value. Call
    /// this before settling the promise.
    pub(super) fn register_unfetched_value(
        &mut self,
        promise: &Arc<Promise>,
        settled: &Settled,
        is_wanted: bool,
    ) {
        let Some(value) = settled.resident_location() else { return };
        let new = || MissingValue { value, promises: Vec::new(), has_reader: false };
        self.unfetched_values
            .0
            .entry(value.id.task)
            .or_insert_with(new)
            .promises
            .push(Arc::downgrade(promise));
        if is_wanted {
            self.events.push(Event::FetchValue { value, is_urgent: false });
        }
    }

    /// Stops fetching a value that nobody reads, after an execution of `task` was passed on or
    /// dropped.
    pub(super) fn cancel_prefetch(&mut self, task: TaskId) {
        let Some(missing) = self.unfetched_values.0.get_mut(&task) else { return };
        missing.promises.retain(|promise| promise.strong_count() > 0);
        if !missing.has_reader {
            self.events.push(Event::CancelValueFetch(missing.value.id));
        }
        if missing.promises.is_empty() {
            self.unfetched_values.0.remove(&task);
        }
    }
}

impl Session {
    /// Fetches a value before others, because a caller waits for it.
    pub(crate) fn fetch_value_urgently(&self, value: ResidentRef) {
        let mut table = self.submits.table();
        if let Some(missing) = table.unfetched_values.0.get_mut(&value.id.task) {
            missing.has_reader = true;
            table.events.push(Event::FetchValue { value, is_urgent: true });
            self.notify_loop(table);
        }
    }

    pub(crate) fn on_value_fetched(&self, id: ValueId, value: Result<Bytes, String>) {
        let mut table = self.submits.table();
        let Some(missing) = table.unfetched_values.0.get(&id.task) else { return };
        // Ignore a failed prefetch: the replicas may be back by the time the value is read.
        if value.is_err() && !missing.has_reader {
            return;
        }
        let missing = table.unfetched_values.0.remove(&id.task);
        drop(table);
        for promise in missing.iter().flat_map(|it| &it.promises).filter_map(Weak::upgrade) {
            promise.set_large_result(value.clone().map(FetchedValue::Bytes));
        }
        self.submits.calls_ended.notify_all();
    }

    /// Fetches the values of all executions that are still held, so that they can be read after the
    /// session's end.
    pub(crate) fn fetch_remaining_values(&self) {
        let all: Vec<_> = self.submits.table().unfetched_values.0.values().map(|it| it.value).collect();
        for value in &all {
            self.fetch_value_urgently(*value);
        }
        let mut table = self.submits.table();
        for value in all.iter().rev() {
            let is_missing = |table: &mut SubmitTable| table.unfetched_values.0.contains_key(&value.id.task);
            let waited =
                self.submits.calls_ended.wait_timeout_while(table, FINAL_FETCH_TIMEOUT, is_missing);
            let waited = waited.unwrap_or_else(PoisonError::into_inner);
            if waited.1.timed_out() {
                return;
            }
            table = waited.0;
        }
    }
}
