//! Records which values on workers this program has read, and which are lost.
//!
//! A rerun may change a value only if the program has not read it. So the leader asks first, and an
//! unread value is *revoked* under the same lock that a reader takes. A reader of a revoked value
//! asks for the outcome again.

use std::sync::{Arc, Weak};

use allhands_calls::promise::renewal::LossClock;
use allhands_calls::promise::{FetchedValue, Promise, Settled};
use allhands_common::lineage::DataId;
use allhands_common::sorted::SortedMap;
use allhands_os::sync::{Mutex, MutexGuard};
use bytes::Bytes;

/// The table is `None` unless the coordinators keep lineage.
#[derive(Debug, Default)]
pub(crate) struct ValueUsage(Mutex<Option<Records>>);

type Records = SortedMap<DataId, Record>;

#[derive(Debug, Default)]
struct Record {
    is_read: bool,
    /// Promises from before this time must not be read.
    revoked_at: LossClock,
    /// A promise that has fetched or read the data.
    promise: Weak<Promise>,
    /// Whether the leader was asked about the record since it last changed.
    is_checked: bool,
}

fn remote_data(promise: &Promise) -> Vec<DataId> {
    match promise.settled() {
        Some(Settled::Outcome(outcome)) => outcome.remote_data().collect(),
        Some(Settled::Ended(_) | Settled::NoSession) | None => Vec::new(),
    }
}

fn is_revoked(records: &Records, data: &[DataId], promise: &Promise) -> bool {
    data.iter().filter_map(|id| records.get(id)).any(|it| it.revoked_at > promise.created_at())
}

fn record_to_change(records: &mut Records, data: DataId) -> &mut Record {
    let record = records.entry(data).or_default();
    record.is_checked = false;
    record
}

impl ValueUsage {
    fn records(&self) -> MutexGuard<'_, Option<Records>> {
        self.0.lock()
    }

    pub(crate) fn enable(&self) {
        self.records().get_or_insert_default();
    }

    pub(crate) fn is_outdated(&self, promise: &Promise) -> bool {
        let data = remote_data(promise);
        !data.is_empty() && self.records().as_ref().is_some_and(|it| is_revoked(it, &data, promise))
    }

    /// Records that the value of `promise` is read. Returns `false` if it is revoked.
    pub(crate) fn mark_read(&self, promise: &Arc<Promise>) -> bool {
        let data = remote_data(promise);
        if !data.is_empty()
            && let Some(records) = &mut *self.records()
        {
            if is_revoked(records, &data, promise) {
                return false;
            }
            for id in data {
                let record = record_to_change(records, id);
                record.is_read = true;
                record.promise = Arc::downgrade(promise);
            }
        }
        true
    }

    /// Records that the output files in this archive are being written.
    pub(crate) fn mark_unpacked(&self, archive: DataId) {
        if let Some(records) = &mut *self.records() {
            record_to_change(records, archive).is_read = true;
        }
    }

    /// Records that `promise` has the bytes of a resident value.
    pub(crate) fn note_fetched(&self, data: DataId, promise: &Arc<Promise>) {
        if let Some(records) = &mut *self.records() {
            record_to_change(records, data).promise = Arc::downgrade(promise);
        }
    }

    /// The bytes of a resident value, if a promise still has them.
    pub(crate) fn fetched_bytes(&self, data: DataId) -> Option<Bytes> {
        let promise = self.records().as_ref()?.get(&data)?.promise.upgrade()?;
        match promise.fetched_result()? {
            Ok(FetchedValue::Bytes(bytes)) => Some(bytes.clone()),
            Ok(FetchedValue::Stored(..) | FetchedValue::Lent(_)) | Err(_) => None,
        }
    }

    /// Keeps existing promises from reading `data` for the first time. Returns whether any of it
    /// has been read.
    pub(crate) fn revoke(&self, data: &[DataId]) -> bool {
        let mut is_read = false;
        if let Some(records) = &mut *self.records() {
            let now = LossClock::advance();
            for id in data {
                let record = record_to_change(records, *id);
                record.revoked_at = now;
                is_read |= record.is_read;
            }
        }
        is_read
    }

    /// The records that the leader should be asked about, and the number of all records.
    pub(crate) fn start_check(&self) -> (Vec<DataId>, usize) {
        let Some(records) = &mut *self.records() else { return (Vec::new(), 0) };
        let mut unheld = Vec::new();
        for (id, record) in records.iter_mut().filter(|(_, it)| it.promise.strong_count() == 0) {
            record.is_checked = true;
            unheld.push(*id);
        }
        (unheld, records.len())
    }

    /// Drops a record whose value the cluster has forgotten.
    pub(crate) fn forget(&self, data: DataId) {
        if let Some(records) = &mut *self.records()
            && records.get(&data).is_some_and(|record| record.is_checked)
        {
            records.remove(&data);
        }
    }
}
