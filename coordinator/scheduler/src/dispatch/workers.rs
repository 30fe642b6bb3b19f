//! The capacity and load of workers. The module `roster` handles registration and timeouts, and
//! `losses` handles workers that are lost.

mod batches;
pub(super) mod classes;
mod cold_starts;
mod disks;
pub(super) mod identities;
mod invariants;
mod leaving;
pub(super) mod losses;
mod messages;
mod orders;
pub(super) mod pools;
mod roster;

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::execution::Awaited;
use allhands_common::failure::Cause;
use allhands_common::hash_map::HashMap;
use allhands_common::id::{AttemptId, BatchId, BootId, JobId, WorkerId};
use allhands_common::program::{Platform, ProgramId};
use allhands_common::range::RangeSet;
use allhands_common::resident::Replica;
use allhands_common::resources::Resources;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;
use allhands_common::wire::driver::SPOT_RESOURCE;
use allhands_common::wire::holdup::Preparation;
use allhands_common::wire::measurement::{FileMode, PathMode};
use allhands_common::wire::worker::{Order, Registration};
use smallvec::SmallVec;

use crate::State;
use classes::Classes;
use disks::BadDisk;
use identities::{Serves, Tenant};
use losses::LostWorker;
use pools::WorkerKind;

/// The load of a worker whose slots are all occupied.
pub(super) const FULL_LOAD: u32 = 1000;

/// Ranges per slot that a worker may hold: one running and one queued, so that executors never wait
/// for the leader.
pub(super) const RANGES_PER_SLOT: u32 = 2;

/// Like [`RANGES_PER_SLOT`], for ranges with a very short run time. Many of those finish within one
/// network round trip.
const SHORT_RANGES_PER_SLOT: u32 = 32;

/// How long a worker gets no tasks of a program that it has refused. The cause, such as a full
/// disk, may have passed by then.
const REFUSAL_PERIOD: Duration = Duration::from_secs(10);

/// Number of earlier boot ids that are remembered per worker.
const EARLIER_BOOTS_MAX: usize = 8;

/// Why, and until when, a worker is not given a program.
#[derive(Debug)]
pub(super) struct ProgramRefusal {
    pub(super) cause: Cause,
    until: Instant,
}

/// The workers that have registered. Only this module modifies a worker, which keeps the slot
/// counts and the class index up to date.
#[derive(Debug, Default)]
pub(super) struct Workers {
    /// The workers are boxed to keep the B-tree's nodes small, which makes lookups cache-friendly.
    by_id: BTreeMap<WorkerId, Box<Worker>>,
    classes: Classes,
    /// Slots of all usable workers.
    slots: u32,
    idle_slots: u32,
    /// Workers on which ranges wait for their program to start. Those ranges lend their slots to
    /// other jobs meanwhile.
    slot_lenders: SortedSet<WorkerId>,
    /// Per job, the workers that have run one of its tasks.
    warm_by_job: SortedMap<JobId, SortedSet<WorkerId>>,
    /// Whether a worker became usable or unusable in this step.
    slots_changed: bool,
    /// Workers that may have orders to be sent at the end of this step.
    to_flush: Vec<WorkerId>,
    /// For each batch, the workers that hold its description or some of its results.
    batch_holders: HashMap<BatchId, SmallVec<[WorkerId; 1]>>,
    /// Workers of the roster that a new leader still waits for. `None` once it has begun to assign
    /// work.
    awaiting_registration: Option<SortedSet<WorkerId>>,
    /// Workers that were lost and have not come back. Only for display.
    lost: SortedMap<WorkerId, LostWorker>,
    /// Idle workers that want to shut down. Their blobs are being moved to other workers.
    leaving: SortedSet<WorkerId>,
    /// While idle workers are dismissed: those that take over what the coordinators have no room
    /// for. If there are any, all others count as leaving.
    pub(super) refuges: Vec<WorkerId>,
    /// The kinds of workers that autoscaling pools can start, each with the time at which the entry
    /// expires.
    pools: SortedMap<WorkerKind, Instant>,
    /// What workers that are about to register have said of whom they serve.
    announced: SortedMap<WorkerId, Serves>,
}

/// A worker that has registered.
#[derive(Debug)]
pub(super) struct Worker {
    boot_id: BootId,
    /// The boot ids of the most recent previous runs of the worker's daemon.
    earlier_boots: Vec<BootId>,
    pub(super) name: String,
    pub(super) platform: Platform,
    /// All resources that the worker offers.
    pub(super) capacity: Resources,
    /// The resources that the worker's attempts occupy.
    pub(super) occupied: Resources,
    /// What is [saved up](super::place::saving) for earlier tasks, during a round of assignments.
    saved: Resources,
    /// For each job, how many occupied slots only wait for its program to start, as of the last
    /// heartbeat. Other jobs may use these slots meanwhile.
    lent_slots: SortedMap<JobId, u32>,
    /// The attempts that wait for their program to start.
    starting_attempts: SortedSet<AttemptId>,
    /// What it has said since its last heartbeat that it is doing for attempts that do not compute.
    preparations: SortedMap<AttemptId, Preparation>,
    /// How many slot-occupying ranges are expected to run longer than a network round trip. A range
    /// counts once for each slot that it is spread over.
    long_running_ranges: u32,
    /// Whether the worker is connected and has not been declared lost.
    pub(super) is_present: bool,
    /// Whether the worker has timed out although its connection is still open. Its attempts have
    /// been abandoned.
    is_declared_lost: bool,
    /// The tasks whose outcomes it has reported since then.
    reported_while_lost: SortedMap<AttemptId, RangeSet>,
    /// Whether the worker is shutting down and accepts no new tasks.
    pub(super) draining: bool,
    /// Whether it drains because its spot machine is about to be taken back.
    pub(super) has_notice: bool,
    pub(super) serves: Serves,
    /// The quota of its store, once it has reported that.
    store_bytes: Option<u64>,
    /// The paths under which programs' files appear on this worker, once it has reported them.
    pub(super) path_mode: Option<PathMode>,
    pub(super) file_mode: Option<FileMode>,
    bad_disk: Option<BadDisk>,
    /// Whether the worker gets no new work because of its disk.
    is_quarantined: bool,
    last_seen: Instant,
    /// Sequence number of the last message sent to the worker since it registered.
    last_sent_number: u64,
    /// Sequence number of the worker's last heartbeat.
    last_heartbeat_number: u64,
    /// The value of `last_sent_number` when the last heartbeat arrived.
    sent_number_at_heartbeat: u64,
    /// The batches for which the worker holds data, and whether it has received each batch's
    /// description (`Order::Batch`).
    held_batches: HashMap<BatchId, bool>,
    pub(super) attempts: SortedSet<AttemptId>,
    /// Programs that the worker has recently refused to run.
    pub(super) refused_programs: SortedMap<ProgramId, ProgramRefusal>,
    /// Awaited outcomes that were sent to the worker but not yet processed, each with the number of
    /// its message.
    outcomes_in_flight: SortedMap<Awaited, u64>,
    /// Orders that are not sent yet.
    unsent_orders: Vec<Order>,
    /// Indices in `unsent_orders` at which a new message begins because the previous one is full.
    message_boundaries: Vec<usize>,
    /// The estimated size of the message that is being filled. See [`Workers::queue_sized_order`].
    current_message_bytes: usize,
    /// Whether this worker is listed in `Workers::to_flush`.
    needs_flush: bool,
    /// When non-urgent orders are sent at the latest.
    orders_due_at: Option<Instant>,
}

impl Worker {
    /// Whether the worker may be assigned work.
    pub(super) const fn is_usable(&self) -> bool {
        self.is_present && !self.draining && !self.is_quarantined
    }

    /// Whether its cloud may take the machine back.
    pub(super) fn is_spot(&self) -> bool {
        self.capacity.custom.get(SPOT_RESOURCE).is_some_and(|count| *count > 0)
    }

    /// Whether the worker could run a task of `tenant` that requires `need`, ignoring its current
    /// load.
    pub(super) fn can_run(&self, need: &Resources, tenant: Tenant<'_>) -> bool {
        let Tenant { program, owner } = tenant;
        need.fits(&self.capacity)
            && self.serves.includes(owner)
            && !self.refused_programs.contains_key(&program.id)
            && program.platform.incompatibility(&self.platform).is_none()
    }

    /// The occupied slots, in thousandths of the worker's total.
    pub(super) fn load(&self) -> u32 {
        let held = u64::from(self.occupied.cpus);
        let total = u64::from(self.capacity.cpus.max(1));
        u32::try_from(held * 1000 / total).unwrap_or(u32::MAX)
    }

    /// The load at which a worker takes no more ranges. It is higher for `short` ones.
    pub(super) const fn load_limit(short: bool) -> u32 {
        FULL_LOAD * if short { SHORT_RANGES_PER_SLOT } else { RANGES_PER_SLOT }
    }

    /// The number of slots in which the worker could start a task at once.
    pub(super) const fn idle_slots(&self) -> u32 {
        if self.is_usable() { self.capacity.cpus.saturating_sub(self.occupied.cpus) } else { 0 }
    }

    /// Whether the worker can run or queue another range that requires `need`. More `short` ranges
    /// may be queued, unless every slot has a long-running range. If `job` is given, slots in which
    /// other jobs only wait for their programs to start count as free.
    pub(super) fn has_room(&self, need: &Resources, job: Option<JobId>, short: bool) -> bool {
        let queues = short && self.long_running_ranges < self.capacity.cpus;
        self.has_room_at_depth(
            need,
            job,
            if queues { SHORT_RANGES_PER_SLOT } else { RANGES_PER_SLOT },
        )
    }

    /// Whether `need` fits if each slot may be booked by `depth` ranges. Other resources are not
    /// overbooked, because a blocked task does not release them.
    pub(super) fn has_room_at_depth(
        &self,
        need: &Resources,
        job: Option<JobId>,
        depth: u32,
    ) -> bool {
        let fits = |held: u64, need: u64, total: u64| need == 0 || held + need <= total;
        let mut slots = u64::from(depth) * u64::from(self.capacity.cpus);
        if self.saved.cpus > 0 {
            let saved = self.saved.cpus.min(self.capacity.cpus);
            slots = slots
                .min(u64::from(RANGES_PER_SLOT) * u64::from(self.capacity.cpus) - u64::from(saved));
        }
        let memory_bytes = self.capacity.memory_bytes.saturating_sub(self.saved.memory_bytes);
        fits(self.slots_held(job).into(), need.cpus.into(), slots)
            && fits(self.occupied.memory_bytes, need.memory_bytes, memory_bytes)
            && self.has_custom_resources(need)
    }

    /// Whether the worker has enough of each custom resource free for `need`.
    pub(super) fn has_custom_resources(&self, need: &Resources) -> bool {
        need.custom.iter().all(|(name, need)| {
            let of = |all: &Resources| u64::from(all.custom.get(name).copied().unwrap_or(0));
            *need == 0
                || of(&self.occupied) + of(&self.saved) + u64::from(*need) <= of(&self.capacity)
        })
    }

    /// Whether a task of `need` could start here at once.
    pub(super) fn is_idle_for(&self, need: &Resources, job: Option<JobId>) -> bool {
        self.has_room_at_depth(need, job, 1)
    }
}

impl Workers {
    /// Creates the empty table of a new leader, which then waits for the workers in the replicated
    /// state to register.
    pub(super) fn awaiting_roster(state: &State) -> Self {
        Self {
            awaiting_registration: Some(state.workers.keys().copied().collect()),
            ..Self::default()
        }
    }

    pub(super) fn get(&self, id: &WorkerId) -> Option<&Worker> {
        self.by_id.get(id).map(Box::as_ref)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&WorkerId, &Worker)> {
        self.by_id.iter().map(|(id, worker)| (id, &**worker))
    }

    pub(super) fn values(&self) -> impl ExactSizeIterator<Item = &Worker> {
        self.by_id.values().map(Box::as_ref)
    }

    pub(super) fn is_present(&self, id: WorkerId) -> bool {
        self.get(&id).is_some_and(|worker| worker.is_present)
    }

    /// Whether a replica's worker is present and has not restarted.
    pub(super) fn is_replica_present(&self, replica: Replica) -> bool {
        self.get(&replica.worker).is_some_and(|it| it.is_present && it.boot_id == replica.boot)
    }

    /// Whether a replica's worker is known to have restarted.
    pub(super) fn has_restarted(&self, replica: Replica) -> bool {
        self.get(&replica.worker).is_some_and(|it| it.earlier_boots.contains(&replica.boot))
    }

    /// See [`Worker::has_room`].
    pub(super) fn has_room(&self, id: WorkerId, need: &Resources, job: JobId, short: bool) -> bool {
        self.get(&id).is_some_and(|worker| worker.has_room(need, Some(job), short))
    }

    /// Whether any usable worker could run a task of `tenant` that requires `need`.
    pub(super) fn any_can_run(&self, need: &Resources, tenant: Tenant<'_>) -> bool {
        self.values().any(|worker| worker.is_usable() && worker.can_run(need, tenant))
    }

    /// Slots of all usable workers.
    pub(super) const fn slots(&self) -> u32 {
        self.slots
    }

    pub(super) const fn idle_slots(&self) -> u32 {
        self.idle_slots
    }

    /// Whether a worker became usable or unusable since the last call.
    pub(super) fn take_slots_changed(&mut self) -> bool {
        core::mem::take(&mut self.slots_changed)
    }

    /// Whether a new leader is still waiting for the workers to register and report their tasks.
    pub(super) const fn is_resuming(&self) -> bool {
        self.awaiting_registration.is_some()
    }

    /// The number of workers that a new leader still waits for. `None` once the wait is over.
    pub(super) fn unregistered_count(&self) -> Option<usize> {
        self.awaiting_registration.as_ref().map(SortedSet::len)
    }

    pub(super) fn save(&mut self, id: WorkerId, need: &Resources) {
        self.update(id, |worker| worker.saved.add(need));
    }

    pub(super) fn end_saving(&mut self, id: WorkerId) {
        self.update(id, |worker| worker.saved = Resources::cpus(0));
    }

    pub(super) fn add_attempt(&mut self, id: WorkerId, attempt: AttemptId) {
        if let Some(worker) = self.by_id.get_mut(&id) {
            worker.attempts.insert(attempt);
        }
    }

    pub(super) fn remove_attempt(&mut self, id: WorkerId, attempt: AttemptId) {
        if let Some(worker) = self.by_id.get_mut(&id) {
            worker.attempts.remove(&attempt);
        }
    }

    /// Adds a new attempt that occupies `need`, and counts as `long_ranges` long-running ranges.
    pub(super) fn assign(
        &mut self,
        id: WorkerId,
        attempt: AttemptId,
        need: &Resources,
        long_ranges: u32,
    ) {
        self.update(id, |worker| {
            worker.occupied.add(need);
            worker.long_running_ranges += long_ranges;
            worker.attempts.insert(attempt);
        });
    }

    /// Changes what an attempt holds from `before` to `after`, and adds `long_ranges` to the
    /// worker's number of long-running ranges.
    pub(super) fn update_occupied(
        &mut self,
        id: WorkerId,
        before: &Resources,
        after: &Resources,
        long_ranges: i32,
    ) {
        self.update(id, |worker| {
            worker.occupied.subtract(before);
            worker.occupied.add(after);
            worker.long_running_ranges = worker.long_running_ranges.strict_add_signed(long_ranges);
        });
    }

    /// The earlier boot ids of a worker that registers with `boot`, and whether its daemon has
    /// restarted since its last registration.
    fn boot_history(&self, id: WorkerId, boot: BootId) -> (Vec<BootId>, bool) {
        let Some(worker) = self.get(&id) else { return (Vec::new(), false) };
        let mut earlier_boots = worker.earlier_boots.clone();
        let has_restarted = worker.boot_id != boot;
        if has_restarted {
            if earlier_boots.len() == EARLIER_BOOTS_MAX {
                earlier_boots.remove(0);
            }
            earlier_boots.push(worker.boot_id);
        }
        (earlier_boots, has_restarted)
    }

    pub(super) fn is_usable(&self, worker: WorkerId) -> bool {
        self.get(&worker).is_some_and(|worker_state| worker_state.is_usable())
    }

    pub(super) fn is_spot(&self, worker: WorkerId) -> bool {
        self.get(&worker).is_some_and(Worker::is_spot)
    }

    pub(super) fn is_draining(&self, worker: WorkerId) -> bool {
        self.get(&worker)
            .is_some_and(|worker_state| worker_state.is_present && worker_state.draining)
    }

    /// Replaces what is known of a worker, except its attempts.
    fn register(&mut self, now: Instant, new: &Registration, earlier_boots: Vec<BootId>) {
        let id = new.worker;
        // A worker that has lost its data directory comes back with a new id and the same name.
        self.lost.retain(|worker, lost| *worker != id && lost.name != new.name);
        let (occupied, long_running_ranges, attempts) = match self.get(&id) {
            Some(worker) => {
                (worker.occupied.clone(), worker.long_running_ranges, worker.attempts.clone())
            }
            None => (Resources::cpus(0), 0, SortedSet::new()),
        };
        self.update(id, |worker| worker.is_present = false);
        self.remove_holder(id);
        self.forget_starting(id);
        self.leaving.remove(&id);
        self.refuges.retain(|refuge| *refuge != id);
        self.by_id.insert(
            id,
            Box::new(Worker {
                boot_id: new.boot,
                earlier_boots,
                name: new.name.clone(),
                platform: new.platform.clone(),
                capacity: new.resources.clone(),
                occupied,
                saved: Resources::cpus(0),
                lent_slots: SortedMap::new(),
                starting_attempts: SortedSet::new(),
                preparations: SortedMap::new(),
                long_running_ranges,
                is_present: false,
                is_declared_lost: false,
                reported_while_lost: SortedMap::new(),
                draining: new.draining,
                has_notice: false,
                serves: self.announced.remove(&id).unwrap_or(Serves::Anybody),
                store_bytes: None,
                path_mode: None,
                file_mode: None,
                bad_disk: None,
                is_quarantined: false,
                last_seen: now,
                last_sent_number: 0,
                last_heartbeat_number: 0,
                sent_number_at_heartbeat: 0,
                held_batches: HashMap::default(),
                attempts,
                refused_programs: SortedMap::new(),
                outcomes_in_flight: SortedMap::new(),
                unsent_orders: Vec::new(),
                message_boundaries: Vec::new(),
                current_message_bytes: 0,
                needs_flush: self.to_flush.contains(&id),
                orders_due_at: None,
            }),
        );
        self.update(id, |worker| worker.is_present = true);
    }

    /// Changes a worker, and updates the slot counts and its entries in the classes.
    fn update(&mut self, id: WorkerId, change: impl FnOnce(&mut Worker)) {
        let Some(worker) = self.by_id.get_mut(&id) else { return };
        let was = worker.is_usable();
        let old = worker.load();
        let slots = worker.capacity.cpus;
        self.idle_slots -= worker.idle_slots();
        change(worker);
        self.idle_slots += worker.idle_slots();
        self.slots_changed |= was != worker.is_usable();
        match (was, worker.is_usable()) {
            (true, true) => self.classes.update_load(id, old, worker.load()),
            (true, false) => {
                self.slots -= slots;
                self.classes.remove_worker(id, old);
            }
            (false, true) => {
                self.slots += worker.capacity.cpus;
                self.classes.add_worker(id, worker);
            }
            (false, false) => {}
        }
    }

    /// Changes which tasks a worker can run, and recomputes its classes.
    fn update_capabilities(&mut self, id: WorkerId, change: impl FnOnce(&mut Worker)) {
        let Some(worker) = self.get(&id) else { return };
        let present = worker.is_present;
        self.update(id, |worker| worker.is_present = false);
        if let Some(worker) = self.by_id.get_mut(&id) {
            change(worker);
        }
        self.update(id, |worker| worker.is_present = present);
    }

    /// Stops giving a program to a worker for a while.
    pub(super) fn note_refusal(
        &mut self,
        now: Instant,
        id: WorkerId,
        program: ProgramId,
        cause: Cause,
    ) {
        let refusal = ProgramRefusal { cause, until: now + REFUSAL_PERIOD };
        self.update_capabilities(id, |worker| _ = worker.refused_programs.insert(program, refusal));
    }

    /// Clears all refusals of a program when a new job starts. Different Python programs share an
    /// id if they use the same interpreter, so the refusals may not apply.
    pub(super) fn forget_refusals_of(&mut self, program: ProgramId) {
        let refusing =
            self.iter().filter(|(_, worker)| worker.refused_programs.contains_key(&program));
        for id in refusing.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.update_capabilities(id, |worker| _ = worker.refused_programs.remove(&program));
        }
    }

    fn expire_refusals(&mut self, now: Instant, id: WorkerId) {
        let over = |refusal: &ProgramRefusal| refusal.until <= now;
        if self.get(&id).is_some_and(|worker| worker.refused_programs.values().any(over)) {
            self.update_capabilities(id, |worker| {
                worker.refused_programs.retain(|_, refusal| !over(refusal));
            });
        }
    }
}
