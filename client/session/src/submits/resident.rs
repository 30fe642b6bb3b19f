//! Decides when a program fetches [resident values](allhands_common::resident), which are results
//! held in workers' memory.
//!
//! A value is normally fetched as soon as its task ends. If the execution was passed to another
//! call, the value is fetched only when the program reads it, so a pipeline's intermediate results
//! stay on workers.

use std::sync::{Arc, Weak};
use std::time::Duration;

use allhands_calls::promise::{FetchedValue, Promise, Settled};
use allhands_common::id::TaskId;
use allhands_common::lineage::DataId;
use allhands_common::resident::{ResidentRef, ValueId};
use allhands_common::sorted::SortedMap;
use allhands_protocol::Event;
use bytes::Bytes;

use super::SubmitTable;
use crate::Session;

/// How long a closing session waits for each value that it has not fetched yet.
const FINAL_FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The resident values that promises refer to and that have not been fetched yet, by task.
#[derive(Debug, Default)]
pub(super) struct UnfetchedValues(SortedMap<TaskId, MissingValue>);

#[derive(Debug)]
struct MissingValue {
    value: ResidentRef,
    promises: Vec<Weak<Promise>>,
    /// Whether a caller is waiting for this value.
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

    /// Cancels the early fetch of the value of `task`, unless a caller is waiting for it. This is
    /// called when a handle on the task is passed to another call or dropped.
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
            self.value_usage.note_fetched(DataId::Resident(id), &promise);
        }
        self.submits.calls_ended.notify_all();
    }

    /// Fetches the values of all executions that are still held, so that they can be read after the
    /// session's end.
    pub(crate) fn fetch_remaining_values(&self) {
        let all: Vec<_> =
            self.submits.table().unfetched_values.0.values().map(|it| it.value).collect();
        for value in &all {
            self.fetch_value_urgently(*value);
        }
        let mut table = self.submits.table();
        for value in all.iter().rev() {
            let is_missing =
                |table: &mut SubmitTable| table.unfetched_values.0.contains_key(&value.id.task);
            let waited =
                self.submits.calls_ended.wait_timeout_while(table, FINAL_FETCH_TIMEOUT, is_missing);
            let waited = waited;
            if waited.1.timed_out() {
                return;
            }
            table = waited.0;
        }
    }
}
