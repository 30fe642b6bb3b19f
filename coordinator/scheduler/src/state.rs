//! The replicated state: a pure function of the log.
//!
//! `apply` never fails and never reads a clock. An entry that makes no sense (a long-forgotten
//! batch, a task's second outcome) changes nothing, on every replica alike.

mod apply;
mod arrays;
mod batch;
mod batches;
mod cancel;
mod child_calls;
mod collection;
mod detached;
mod drivers;
mod ended_calls;
mod equal_calls;
mod features;
mod invariants;
mod job_blobs;
mod large_values;
mod lazy_box;
mod lineage;
mod links;
mod locate;
mod lost_workers;
mod outcome;
mod parking;
mod result_cache;
mod retire;
mod shared_segments;
mod snapshot;
mod summaries;
mod supervision;
mod teams;
mod trust;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::failure::Failed;
use allhands_common::id::{
    BatchId, BootId, JobId, LogIndex, RequestId, SegmentId, SessionId, TaskId, WorkerId,
};
use allhands_common::policy::BatchSpec;
use allhands_common::program::Program;
use allhands_common::range::RangeSet;
use allhands_common::resources::Resources;
use allhands_common::teams::{Members, Teams};
use allhands_common::time::ClusterTime;
use serde::{Deserialize, Serialize};

pub use batch::{
    ArgumentSegment, Batch, OutcomeSegment, Progress, StartedRange, StopReason, TryCounts,
};
pub use batches::Batches;
pub use collection::Uncollected;
pub use detached::Detached;
pub use drivers::Driver;
pub use equal_calls::CallKey;
pub use features::Features;
pub use job_blobs::{JobBlob, JobBlobs};
pub(crate) use large_values::large_values;
pub use large_values::{LargeValue, ValueLocation};
pub use lazy_box::{Collection, LazyBox};
pub use lineage::{CallArray, TrackedValue, ValueData};
pub use links::{Fault, FaultKind, Links, Parent, TaskStatus};
pub use locate::OutcomeLocation;
pub(crate) use locate::unknown_execution_message;
pub(crate) use lost_workers::LOST_WORKERS_MAX;
pub use snapshot::SnapshotError;
pub(crate) use summaries::{describe_error, describe_failure};
pub use supervision::Supervision;
pub use trust::Trust;

use self::collection::Arrivals;
use self::drivers::Drivers;
use self::large_values::ValueTable;
use self::lineage::Lineage;
use self::lost_workers::Loss;
use self::parking::ParkedSession;
use self::shared_segments::SharedSegments;
use crate::{Command, Effect, Entry};
use apply::{InitialTasks, NewBatch, NewJob};
use ended_calls::EndedCalls;
use links::SurvivingChildren;
use result_cache::{FinishedAttempt, Reduction};
use summaries::Summaries;

/// The result of applying the log.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct State {
    /// The index of the last applied log entry.
    pub last_applied: LogIndex,
    /// The cluster time of the last applied log entry.
    pub applied_at: ClusterTime,
    pub sessions: BTreeMap<SessionId, Session>,
    /// The running jobs, and the detached jobs that have not expired.
    pub jobs: BTreeMap<JobId, Job>,
    /// The batches that are running, or whose outcomes are still needed.
    pub batches: Batches,
    /// The workers that belong to the cluster, also called the roster.
    pub workers: BTreeMap<WorkerId, WorkerRecord>,
    /// Finished calls that tasks made.
    ended_calls: EndedCalls,
    /// The id of the next job.
    next_job: JobId,
    /// The id of the next segment.
    next_segment: SegmentId,
    /// Reference counts of batches that are not in the state, because they are not yet opened or
    /// already removed.
    absent_batch_pins: BTreeMap<BatchId, u32>,
    /// The lease durations, in milliseconds, of the sessions that do not use the default.
    pub leases: BTreeMap<SessionId, u32>,
    /// Who may join the cluster.
    pub trust: Trust,
    /// The protocol version that all coordinators speak. Newer commands stay out of the log.
    pub protocol: u16,
    /// Task counts per job, for the history.
    summaries: Summaries,
    /// The large results that are stored outside their segments. `None` without
    /// [`Features::resident_values`]. A snapshot stores the fields from here to `teams` after the
    /// others.
    #[serde(skip)]
    value_table: Option<ValueTable>,
    #[serde(skip)]
    lineage: Lineage,
    #[serde(skip)]
    shared_segments: SharedSegments,
    /// Oldest first.
    #[serde(skip)]
    parked: Vec<ParkedSession>,
    /// The blobs that the coordinators store because all their workers have drained.
    #[serde(skip)]
    pub rescued_blobs: BTreeSet<BlobRef>,
    #[serde(skip)]
    drivers: Drivers,
    #[serde(skip)]
    supervisions: BTreeMap<JobId, Supervision>,
    #[serde(skip)]
    collections: BTreeMap<JobId, Arrivals>,
    /// The first job that was opened with [`Features::collections`].
    #[serde(skip)]
    first_job_apart: JobId,
    #[serde(skip)]
    lost_workers: BTreeMap<WorkerId, Loss>,
    #[serde(skip)]
    teams: Teams,
    /// In a replicated state, they follow from `protocol`.
    #[serde(skip)]
    features: Features,
    /// Batches that may have become removable. Checked at the end of each command.
    #[serde(skip)]
    removal_candidates: Vec<BatchId>,
    /// Batches whose calling task has ended. Cancelled at the end of each command.
    #[serde(skip)]
    orphaned_batches: Vec<BatchId>,
}

/// A client's session.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Session {
    /// The name in the client's certificate.
    pub owner: String,
    /// The job that each request has opened or attached to. An entry stays until the client is
    /// known to have received the response.
    pub replies: BTreeMap<RequestId, JobId>,
    /// The sequence numbers of all batches that the session has ever opened. They are mostly
    /// consecutive, so the set stays small.
    pub opened_sequences: RangeSet,
}

/// All batches of one program run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Job {
    /// The session that owns the job. For a detached job, the session that attached last.
    pub session: SessionId,
    /// The request that opened the job, or last attached to it.
    pub request: RequestId,
    /// The name in the client's certificate.
    pub owner: String,
    /// Shown to users.
    pub name: String,
    pub program: Program,
    /// The job's most recent batch specifications, so that batches with equal specifications share
    /// one copy.
    pub interned_specs: Vec<Arc<BatchSpec>>,
    /// For each set of equal calls, the task that runs on behalf of all: the first call if they are
    /// memoised, and the newest if they are deferred.
    pub equal_calls: BTreeMap<CallKey, TaskId>,
    /// Set if the job outlives its client.
    pub detached: Option<Detached>,
    /// Set if the job was cancelled: the failure of its unfinished tasks, and of all later ones.
    pub cancelled: Option<Failed>,
}

/// The replicated record of a worker that belongs to the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkerRecord {
    /// Distinguishes this run of the worker's daemon from earlier runs.
    pub boot: BootId,
    /// The host name.
    pub name: String,
    pub resources: Resources,
}

/// Longest displayed worker name, in bytes. No host name is longer.
const NAME_BYTES_MAX: usize = 64;

impl WorkerRecord {
    /// The name, cut for display.
    pub fn short_name(&self) -> String {
        self.name[..self.name.floor_char_boundary(NAME_BYTES_MAX)].into()
    }
}

impl State {
    /// Applies the entry at `index`, and appends its effects to `out`.
    pub fn apply(&mut self, index: LogIndex, entry: Entry, out: &mut Vec<Effect>) {
        debug_assert!(index > self.last_applied, "log entries must be applied in order, each once");
        self.last_applied = index;
        self.applied_at = self.applied_at.max(entry.at);
        for command in entry.commands {
            let first_effect = out.len();
            self.apply_command(command, out);
            self.sweep_batches(out);
            self.shrink_ended_calls(out);
            self.shared_segments.withhold_deletions(out, first_effect);
        }
    }

    /// The job of a batch.
    pub fn job_of(&self, batch: &Batch) -> Option<&Job> {
        self.jobs.get(&batch.job)
    }

    /// The job of the batch with this id, even if only a compact record of the finished batch
    /// remains.
    pub fn job_by_batch(&self, batch: &BatchId) -> Option<&Job> {
        self.jobs.get(&self.job_id_by_batch(batch)?)
    }

    /// The id of the job that [`Self::job_by_batch`] returns.
    pub fn job_id_by_batch(&self, batch: &BatchId) -> Option<JobId> {
        let job = self.batches.get(batch).map(|batch_state| batch_state.job);
        job.or_else(|| self.ended_calls.job_of(batch)).or_else(|| self.lineage.job_of(batch))
    }

    /// The batches of a job, in the same order on all replicas. This scans all batches, because it
    /// is rarely needed and an index would add memory to every batch.
    pub fn batches_of(&self, job: JobId) -> impl Iterator<Item = (&BatchId, &Batch)> {
        self.batches.iter().filter(move |(_, batch)| batch.job == job)
    }

    /// Every segment that the state refers to, in no particular order, and perhaps repeatedly.
    pub fn segments(&self) -> impl Iterator<Item = SegmentId> + '_ {
        let of_batches = self.batches.values().flat_map(Batch::segments);
        let values = self.value_table.iter().flat_map(ValueTable::stored_segments);
        of_batches
            .chain(self.ended_calls.segments())
            .chain(values.map(|(segment, _)| segment))
            .chain(self.lineage.segments())
            .chain(self.drivers.segments())
            .chain(self.parked.iter().flat_map(ParkedSession::segments))
    }

    /// A worker's display name: its name, plus its id if the name is ambiguous. Only the id if the
    /// worker has left.
    pub fn worker_name(&self, worker: WorkerId) -> String {
        let Some(record) = self.workers.get(&worker) else { return worker.to_string() };
        let name = record.short_name();
        match self.workers.values().filter(|other| other.name == record.name).nth(1) {
            Some(_) => alloc::format!("{name} ({worker})"),
            None => name,
        }
    }

    /// Whether a job of this id was ever opened.
    pub fn job_was_opened(&self, job: JobId) -> bool {
        job < self.next_job
    }

    fn new_segment_id(&mut self) -> SegmentId {
        let name = self.next_segment;
        self.next_segment.0 += 1;
        name
    }

    fn apply_command(&mut self, command: Command, out: &mut Vec<Effect>) {
        match command {
            // Sessions.
            Command::OpenSession { session, owner } => self.open_session(session, owner, out),
            Command::CloseSession { session } => {
                self.discard_parked(session, out);
                self.close_session(session, out);
            }
            Command::ParkSession { session } => self.park_session(session, out),
            Command::ResumeSession { session } => self.resume_session(session, out),
            Command::Lease { session, ms } => self.set_lease(session, ms),

            // Jobs.
            Command::OpenJob {
                session,
                request,
                low_water_mark,
                program,
                name,
                detached_retention_ms,
            } => {
                let job = NewJob { program, name, detached_retention_ms };
                self.open_job(session, request, low_water_mark, job, out);
            }
            Command::AttachJob { session, request, job } => {
                self.attach_job(session, request, job, out);
            }
            Command::ExpireJob { job } => self.expire_job(job, out),
            Command::CollectJob { job, arrived } => self.collect_job(job, arrived, out),
            Command::Reject { job, error } => self.count_as_failed(job, *error),
            Command::DiscardJob { job } => self.discard_job(job, out),
            Command::Persist { session, job, blobs } => {
                self.persist_inputs(session, job, blobs, out)
            }
            Command::Driver { scope, change } => self.change_driver(scope, change, out),

            // Calls arrive.
            Command::OpenBatch {
                session,
                batch,
                sequence,
                call_number,
                job,
                spec,
                context,
                tasks,
                segment,
                sealed,
                keeps_outcomes,
                dependencies,
            } => {
                let new = NewBatch {
                    sequence,
                    call_number,
                    job,
                    spec,
                    keeps_outcomes,
                    context: context.bytes,
                };
                let first = InitialTasks {
                    tasks,
                    argument_segment: segment.bytes,
                    sealed,
                    dependencies: &dependencies,
                };

                // A client sends its open batches again to each new leader.
                if self.open_batch(session, batch, new, out) {
                    self.add_driver(batch);
                    self.add_initial_tasks(batch, first, out);
                } else {
                    self.handle_repeated_open(session, batch, first, out);
                }
            }
            Command::Append { batch, first, tasks, segment, dependencies } => {
                self.append_to_batch(batch, first, tasks, segment.bytes, &dependencies, out);
            }
            Command::Seal { batch, tasks } => self.seal(batch, tasks, out),
            Command::Call { worker, child } => self.open_child_batch(worker, child, out),
            Command::Forward { task } => self.merge_deferred_call(task, out),

            // Tasks start and end.
            Command::Start { batch, attempt, worker, range } => {
                self.record_start(batch, StartedRange { attempt, worker, range }, out);
            }
            Command::Finish {
                batch,
                attempt,
                worker,
                range,
                segment,
                dependencies,
                task_us,
                at_ms: finished_at_ms,
                is_known_attempt,
            } => {
                if !self.refuse_stale_reader(batch, range, attempt, out) {
                    let outcomes = segment.bytes;
                    if is_known_attempt {
                        let run = FinishedAttempt { attempt, task_us, finished_at_ms };
                        self.publish_to_cache(batch, range, &outcomes, &dependencies, run, out);
                    }

                    let children = SurvivingChildren::FromAttempt(attempt);
                    self.accept_outcomes(batch, range, outcomes, &dependencies, children, out);
                    self.note_run_time(batch, range, task_us, out);
                }

                // The worker keeps even refused outcomes until it is told this.
                self.confirm_report(batch, attempt, worker, range, out);
            }
            Command::Fail { batch, range, failed } => self.fail_tasks(batch, range, &failed, out),
            Command::CountTry { batch, index, attempt, reason, not_before } => {
                self.count_try(batch, index, attempt, reason, not_before, out);
                self.end_driver_attempt(batch, Some(attempt), out);
            }
            Command::Acknowledge(batches) => {
                for (batch, segments) in batches {
                    self.acknowledge_outcomes(batch, segments, out);
                }
            }

            // Cancellations.
            Command::Stop { batch, remaining_failure } => {
                self.stop_with_forwards(batch, remaining_failure, out);
            }
            Command::StopJob { job, remaining_failure } => {
                self.stop_job(job, &remaining_failure, out);
            }
            Command::StopProgram { job, remaining_failure, grace_ms } => {
                self.stop_program(job, remaining_failure, grace_ms, out);
            }
            Command::CancelTasks { batch, range, failed } => {
                self.cancel_tasks(batch, range, &failed, out);
            }
            Command::CancelGroup { job, group, failed } => {
                self.cancel_group(job, &group, &failed, out);
            }

            // Large values, and what is needed to make them again.
            Command::StoreValue(value) => self.store_value(&value, out),
            Command::DropValues { batch, tasks } => self.drop_values(batch, &tasks, out),
            Command::Lineage(change) => self.change_lineage(change, out),
            Command::Rescue { blob, is_kept } => self.set_rescued(blob, is_kept, out),

            // The cache.
            Command::CacheHit { batch, range, segment } => {
                self.record_as_cache_hits(batch, |state| {
                    let children = SurvivingChildren::All;
                    state.accept_outcomes(batch, range, segment.bytes, &[], children, out);
                });
            }
            Command::ReduceCache { owner, selection, limits, request_id } => {
                let reduction = Reduction { selection, limits, request_id };
                self.reduce_cache(owner, Members::new(), reduction, out);
            }
            Command::ReduceTeamCache { member, selection, limits, request_id } => {
                self.reduce_team_cache(member, Reduction { selection, limits, request_id }, out);
            }
            Command::ChangeTeam(change) => self.change_team(&change, out),
            Command::ImportResults { page, request_id } => {
                out.push(Effect::ImportResults { page, request_id });
            }

            // The cluster itself.
            Command::JoinWorker { worker, boot, name, resources } => {
                self.add_worker(worker, WorkerRecord { boot, name, resources }, out);
            }
            Command::LeaveWorker { worker } => self.remove_worker(worker, out),
            Command::LoseWorker { worker, was_connected } => {
                self.lose_worker(worker, was_connected, out);
            }
            Command::Trust(change) => self.change_trust(change, out),
            Command::RaiseProtocol { protocol } => self.raise_protocol(protocol),
            Command::Clock { clock_ms } => self.set_clock(clock_ms),
        }
    }

    fn set_lease(&mut self, session: SessionId, ms: u32) {
        // Nothing would remove the lease of a session that has ended.
        if self.sessions.contains_key(&session) {
            self.leases.insert(session, ms);
        }
    }

    fn set_rescued(&mut self, blob: BlobRef, is_kept: bool, out: &mut Vec<Effect>) {
        if is_kept {
            self.rescued_blobs.insert(blob);
        } else {
            self.rescued_blobs.remove(&blob);
        }
        out.push(Effect::RescueChanged { blob, is_kept });
    }

    fn add_worker(&mut self, worker: WorkerId, record: WorkerRecord, out: &mut Vec<Effect>) {
        self.forget_loss(worker, &record.name);
        self.workers.insert(worker, record);
        out.push(Effect::RosterChanged { worker, present: true });
    }

    fn remove_worker(&mut self, worker: WorkerId, out: &mut Vec<Effect>) {
        if self.workers.remove(&worker).is_some() {
            out.push(Effect::RosterChanged { worker, present: false });
        }
    }
}
