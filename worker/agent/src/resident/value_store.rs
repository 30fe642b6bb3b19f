//! The task results in a worker's memory: those that it stores for the cluster as a replica, and
//! cached copies that it has fetched for its own tasks.

use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::id::{AttemptId, BatchId, TaskId};
use allhands_common::range::TaskRange;
use allhands_common::resident::ValueId;
use allhands_common::sorted::SortedMap;
use bytes::Bytes;

/// Values may use `1 / MEMORY_DIVISOR` of the worker's memory.
const MEMORY_DIVISOR: u64 = 16;

/// The minimum capacity. It equals the worker's limit on the bytes of uncommitted outcomes.
const CAPACITY_BYTES_MIN: u64 = 32 << 20;

/// The most values that a worker stores as a replica. Each costs every coordinator about 300 bytes.
const REPLICAS_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(crate) struct ValueStore {
    capacity_bytes: usize,
    /// The values that this worker stores for the cluster, each with its owner. A value stays until
    /// the leader orders its removal.
    replicas: SortedMap<ValueId, (Bytes, String)>,
    replica_bytes: usize,
    /// Cached copies of values that other workers keep, each with its key in `fetch_order`. They
    /// use the remaining capacity, and the oldest is evicted first.
    fetched: SortedMap<ValueId, (Bytes, u64)>,
    fetched_bytes: usize,
    fetch_order: SortedMap<u64, ValueId>,
    /// The batches of the values that were added since the last report to the leader.
    unreported_batches: Vec<BatchId>,
}

impl ValueStore {
    pub(super) fn new(memory_bytes: u64) -> Self {
        let capacity_bytes = (memory_bytes / MEMORY_DIVISOR).max(CAPACITY_BYTES_MIN);
        Self {
            capacity_bytes: usize::try_from(capacity_bytes).unwrap_or(usize::MAX),
            ..Self::default()
        }
    }

    pub(super) const fn used_bytes(&self) -> usize {
        self.replica_bytes + self.fetched_bytes
    }

    pub(super) fn has_replicas(&self) -> bool {
        !self.replicas.is_empty()
    }

    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.replica_bytes + bytes <= self.capacity_bytes && self.replicas.len() < REPLICAS_MAX
    }

    pub(super) fn add_replica(&mut self, id: ValueId, owner: &str, bytes: Bytes) {
        self.replica_bytes += bytes.len();
        let replaced = self.replicas.insert(id, (bytes, owner.into()));
        self.replica_bytes -= replaced.map_or(0, |(bytes, _)| bytes.len());
        self.after_insert(id);
    }

    pub(super) fn add_fetched(&mut self, id: ValueId, bytes: Bytes) {
        if !self.fetched.contains_key(&id) {
            let age = self.fetch_order.last_key_value().map_or(0, |(age, _)| age + 1);
            self.fetched_bytes += bytes.len();
            self.fetched.insert(id, (bytes, age));
            self.fetch_order.insert(age, id);
            self.after_insert(id);
        }
    }

    fn after_insert(&mut self, id: ValueId) {
        self.unreported_batches.push(id.task.batch);
        while self.used_bytes() > self.capacity_bytes
            && let Some((_, oldest)) = self.fetch_order.pop_first()
        {
            self.fetched_bytes -= self.fetched.remove(&oldest).map_or(0, |(bytes, _)| bytes.len());
        }
    }

    /// Returns a value that this worker stores as a replica. If `owner` is set, the value must
    /// belong to that user.
    pub(super) fn get_replica(&self, id: &ValueId, owner: Option<&str>) -> Option<Bytes> {
        let (bytes, its_owner) = self.replicas.get(id)?;
        owner.is_none_or(|owner| owner == its_owner).then(|| bytes.clone())
    }

    pub(super) fn get(&self, id: &ValueId) -> Option<Bytes> {
        self.get_replica(id, None).or_else(|| self.fetched.get(id).map(|(bytes, _)| bytes.clone()))
    }

    /// Drops the values of these tasks, of whichever attempt.
    pub(crate) fn remove(&mut self, batch: BatchId, tasks: TaskRange) {
        let first =
            |index| ValueId { task: TaskId { batch, index }, attempt: AttemptId::default() };
        let ids = first(tasks.start)..first(tasks.end.max(tasks.start));
        for (_, (bytes, _)) in self.replicas.extract_if(ids.clone(), |_, _| true) {
            self.replica_bytes -= bytes.len();
        }
        for (_, (bytes, age)) in self.fetched.extract_if(ids, |_, _| true) {
            self.fetched_bytes -= bytes.len();
            self.fetch_order.remove(&age);
        }
    }

    pub(super) fn mark_all_unreported(&mut self) {
        self.unreported_batches =
            self.replicas.keys().chain(self.fetched.keys()).map(|id| id.task.batch).collect();
    }

    pub(super) fn take_unreported_batches(&mut self) -> Vec<BatchId> {
        self.unreported_batches.sort_unstable();
        self.unreported_batches.dedup();
        core::mem::take(&mut self.unreported_batches)
    }
}
