//! Tracks the large results that stay on workers. Their bytes pass through the leader only when
//! something has gone wrong.
//!
//! There is one remedy for everything that can go wrong with a
//! [resident](allhands_common::resident) value: a replica sends it to the leader, and the log
//! stores it. That happens when the other replica is gone, when either drains, and when a reader
//! reaches neither.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::hash_map::{HashMap, HashSet};
use allhands_common::id::{TaskId, WorkerId};
use allhands_common::limit::HEARTBEAT_MS;
use allhands_common::lineage::DataId;
use allhands_common::range::TaskRange;
use allhands_common::resident::{Replica, ResidentRef, ValueId};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;
use allhands_common::wire::resident::Value;
use allhands_common::wire::worker::Order;

use super::timers::{Timer, Timers};
use super::workers::Workers;
use crate::action::{Action, Requester};
use crate::command::Command;
use crate::state::{LargeValue, State, ValueLocation};

/// Maximum bytes in transit from replicas into the log. It equals what the log's entries in flight
/// can hold.
const MOVING_TO_LOG_BYTES_MAX: usize = 16 << 20;

/// How long readers wait while both replicas of a value are disconnected. The replicas may be
/// alive, and only cut off from the leader.
pub(super) const REPLICA_RETURN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct LargeValues {
    /// The resident values, grouped by the two workers that hold them. A worker usually sends its
    /// second copies to the same partner, so there are few pairs.
    by_replicas: BTreeMap<[Replica; 2], ReplicaPair>,
    /// The values that are being moved into the log, each with the replica that was asked to send
    /// it, and its size.
    moving_to_log: SortedMap<TaskId, (Replica, u32)>,
    /// The replicas that have responded that they do not have a value.
    reported_missing: HashSet<(TaskId, Replica)>,
    /// The readers that wait for each value to be stored in the log.
    waiting_readers: BTreeMap<ValueId, SortedSet<Requester>>,
    /// The values that the log must store although both replicas are well.
    to_store: SortedSet<TaskId>,
    /// The workers that have fetched a large value for their tasks.
    fetched_by: HashMap<TaskId, SortedSet<WorkerId>>,
    /// Whether [`Self::finish_step`] may find something to do.
    needs_check: bool,
    has_timer: bool,
}

#[derive(Debug, Default)]
struct ReplicaPair {
    tasks: SortedSet<TaskId>,
    /// When both replicas were first seen to be disconnected. `None` while either is connected.
    disconnected_since: Option<Instant>,
}

impl LargeValues {
    pub(super) fn resume(state: &State) -> Self {
        let mut values = Self::default();
        for place in state.value_locations() {
            if let ValueLocation::Resident(resident) = place {
                values.add(resident);
            }
        }
        values
    }

    pub(super) fn add(&mut self, resident: &ResidentRef) {
        self.by_replicas.entry(resident.replicas).or_default().tasks.insert(resident.id.task);
    }

    /// Tells workers to drop a value that is no longer needed at `place`.
    pub(super) fn on_value_removed(
        &mut self,
        workers: &mut Workers,
        state: &State,
        task: TaskId,
        place: ValueLocation,
    ) {
        if let ValueLocation::Resident(ResidentRef { replicas, .. }) = place {
            if let Some(pair) = self.by_replicas.get_mut(&replicas)
                && pair.tasks.remove(&task)
                && pair.tasks.is_empty()
            {
                self.by_replicas.remove(&replicas);
            }
            for replica in replicas {
                self.reported_missing.remove(&(task, replica));
            }
            self.to_store.remove(&task);
            self.needs_check |=
                self.moving_to_log.remove(&task).is_some() || !self.waiting_readers.is_empty();
        }
        let others = self.fetched_by.remove(&task).unwrap_or_default();
        // If the batch was forgotten, a single order has already dropped all its values.
        if state.batches.contains_key(&task.batch) {
            for worker in place.workers().chain(others) {
                let tasks = alloc::vec![TaskRange::new(task.index, task.index + 1)];
                workers.queue_order(worker, Order::Fetched { batch: task.batch, tasks });
            }
        }
    }

    /// The worker that has made the blobs of a value, if no task elsewhere has got them.
    pub(super) fn sole_holder(&self, task: TaskId, place: ValueLocation) -> Option<WorkerId> {
        let ValueLocation::Blobs(worker) = place else { return None };
        (!self.fetched_by.contains_key(&task)).then_some(worker)
    }

    /// The workers that have the large value of `task`, or soon will.
    pub(super) fn holders(
        &self,
        task: TaskId,
        value: &LargeValue,
    ) -> impl Iterator<Item = WorkerId> {
        value.location.workers().chain(self.fetched_by.get(&task).into_iter().flatten().copied())
    }

    pub(super) fn is_on_worker(&self, worker: WorkerId, task: TaskId, value: &LargeValue) -> bool {
        value.location.workers().any(|it| it == worker)
            || self.fetched_by.get(&task).is_some_and(|all| all.contains(&worker))
    }

    /// Notes that a worker is given a task that needs this value.
    pub(super) fn note_use(&mut self, worker: WorkerId, task: TaskId, value: &LargeValue) {
        if !self.is_on_worker(worker, task, value) {
            self.fetched_by.entry(task).or_default().insert(worker);
        }
    }

    /// Whether a value has one replica left, so that it will soon be either stored or lost.
    pub(super) fn is_on_last_replica(
        &self,
        state: &State,
        ResidentRef { id, replicas, .. }: ResidentRef,
    ) -> bool {
        let may_have = |it: &Replica| {
            !state.is_replica_gone(*it) && !self.reported_missing.contains(&(id.task, *it))
        };
        replicas.iter().any(|it| state.is_replica_gone(*it)) && replicas.iter().any(may_have)
    }

    /// Whether the log or a connected replica has a value.
    pub(super) fn is_available(
        &self,
        workers: &Workers,
        state: &State,
        value: ResidentRef,
    ) -> bool {
        let has_it = |it: Replica| {
            workers.is_replica_present(it) && !self.reported_missing.contains(&(value.id.task, it))
        };
        match state.large_value(value.id.task).map(|large| large.location) {
            Some(ValueLocation::Resident(_)) => value.replicas.into_iter().any(has_it),
            Some(ValueLocation::Stored(..)) => true,
            Some(ValueLocation::Blobs(_)) | None => false,
        }
    }

    /// Has the log store the value of `task`, if that is resident.
    pub(super) fn store_in_log(&mut self, state: &State, task: TaskId) {
        self.needs_check |= state.resident_value(task).is_some() && self.to_store.insert(task);
    }

    /// Whether a worker holds a resident value that is not in the log yet.
    pub(super) fn holds_unstored_value(&self, workers: &Workers, worker: WorkerId) -> bool {
        self.by_replicas.iter().any(|(replicas, pair)| {
            let mut own = replicas
                .iter()
                .filter(|it| it.worker == worker && workers.is_replica_present(**it));
            own.any(|it| {
                pair.tasks.iter().any(|task| !self.reported_missing.contains(&(*task, *it)))
            })
        })
    }

    /// Handles the request of a reader that could reach neither replica. If `owner` is given, the
    /// reader gets only values that belong to that user.
    pub(super) fn on_values_requested(
        &mut self,
        state: &State,
        (to, owner): (Requester, Option<&str>),
        ids: Vec<ValueId>,
        out: &mut Vec<Action>,
    ) {
        for id in ids {
            // The batch of a rerun may be gone while the lineage of its value remains.
            let task = state.producers_of(DataId::Resident(id)).next().unwrap_or(id.task);
            let job = state.job_by_batch(&task.batch);
            match job.is_some_and(|job| owner.is_none_or(|owner| owner == job.owner)) {
                true => _ = self.waiting_readers.entry(id).or_default().insert(to),
                false => out.push(Action::SendValue { to, id, segment: None }),
            }
        }
        self.needs_check = true;
    }

    /// Handles a replica's response to a request for a value: proposes the value for the log, or
    /// notes that the replica lacks it.
    pub(super) fn on_value_received(
        &mut self,
        worker: WorkerId,
        value: Value,
        out: &mut Vec<Action>,
    ) {
        let task = value.id.task;
        let Some(&(replica, _)) =
            self.moving_to_log.get(&task).filter(|(it, _)| it.worker == worker)
        else {
            return;
        };
        if value.bytes().is_some() {
            return out.push(Action::Propose(Command::StoreValue(value)));
        }
        self.reported_missing.insert((task, replica));
        self.moving_to_log.remove(&task);
        self.needs_check = true;
    }

    /// Forgets the value requests that were sent over a worker's previous connection, so that they
    /// are sent again.
    pub(super) fn on_worker_registered(&mut self, worker: WorkerId) {
        self.moving_to_log.retain(|_, (replica, _)| replica.worker != worker);
    }

    pub(super) const fn timer_fired(&mut self) {
        self.needs_check = true;
        self.has_timer = false;
    }

    /// Ends a step: responds to readers, and asks replicas for the values that must be stored.
    /// Returns the values that readers did not get.
    pub(super) fn finish_step(
        &mut self,
        workers: &Workers,
        timers: &mut Timers,
        now: Instant,
        state: &State,
        out: &mut Vec<Action>,
    ) -> Vec<ValueId> {
        if !self.by_replicas.is_empty() && !core::mem::replace(&mut self.has_timer, true) {
            timers.set(now + Duration::from_millis(HEARTBEAT_MS), Timer::ValueReplicas);
        }
        if !core::mem::take(&mut self.needs_check) {
            return Vec::new();
        }
        for (replicas, ReplicaPair { disconnected_since, .. }) in &mut self.by_replicas {
            let is_away = !replicas.iter().any(|replica| workers.is_replica_present(*replica));
            *disconnected_since = is_away.then(|| disconnected_since.unwrap_or(now));
        }
        let undelivered = self.respond_to_readers(workers, now, state, out);
        self.request_from_replicas(workers, state, out);
        undelivered
    }

    fn respond_to_readers(
        &mut self,
        workers: &Workers,
        now: Instant,
        state: &State,
        out: &mut Vec<Action>,
    ) -> Vec<ValueId> {
        let mut undelivered = Vec::new();
        let may_come = |ResidentRef { id, replicas, .. }: ResidentRef| {
            let away_since =
                self.by_replicas.get(&replicas).and_then(|pair| pair.disconnected_since);
            let lacks = |replica: &Replica| self.reported_missing.contains(&(id.task, *replica));
            // The readers of a value with lineage ask for the outcome again, and wait for that.
            let has_lineage = state.producers_of(DataId::Resident(id)).next().is_some();
            let may_return = !has_lineage
                && !replicas.iter().any(lacks)
                && away_since.is_none_or(|since| now < since + REPLICA_RETURN_TIMEOUT);
            replicas.iter().any(|replica| match workers.is_replica_present(*replica) {
                true => !lacks(replica),
                false => may_return && !workers.has_restarted(*replica),
            })
        };
        self.waiting_readers.retain(|&id, readers| {
            let segment = match state.large_value(id.task).map(|value| value.location) {
                Some(ValueLocation::Resident(it)) if it.id == id && may_come(it) => return true,
                Some(ValueLocation::Stored(stored, segment)) if stored == id => Some(segment),
                Some(_) | None => None,
            };
            out.extend(readers.iter().map(|&to| Action::SendValue { to, id, segment }));
            undelivered.extend(segment.is_none().then_some(id));
            false
        });
        undelivered
    }

    fn request_from_replicas(&mut self, workers: &Workers, state: &State, out: &mut Vec<Action>) {
        self.moving_to_log.retain(|_, (replica, _)| workers.is_replica_present(*replica));
        let mut storing_bytes: usize =
            self.moving_to_log.values().map(|(_, bytes)| *bytes as usize).sum();
        let stays =
            |it: &Replica| workers.is_replica_present(*it) && !workers.is_draining(it.worker);
        let at_risk = self.by_replicas.iter().filter(|(replicas, pair)| {
            pair.disconnected_since.is_none()
                && !replicas.iter().all(stays)
                && !crate::planted("last_copy_not_stored")
        });
        let wanted = self.waiting_readers.keys().map(|id| &id.task);
        let mut asked = SortedMap::<WorkerId, Vec<ValueId>>::new();
        for &task in wanted.chain(at_risk.flat_map(|(_, pair)| &pair.tasks)).chain(&self.to_store) {
            if storing_bytes >= MOVING_TO_LOG_BYTES_MAX {
                break;
            }
            let has_it = |it: &Replica| {
                workers.is_replica_present(*it) && !self.reported_missing.contains(&(task, *it))
            };
            if !self.moving_to_log.contains_key(&task)
                && let Some(ResidentRef { id, value_bytes, replicas }) = state.resident_value(task)
                && let Some(replica) = replicas.into_iter().find(has_it)
            {
                storing_bytes += value_bytes as usize;
                self.moving_to_log.insert(task, (replica, value_bytes));
                asked.entry(replica.worker).or_default().push(id);
            }
        }
        out.extend(asked.into_iter().map(|(worker, ids)| Action::WantValues { worker, ids }));
    }
}
