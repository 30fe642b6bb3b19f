//! A minimal fake cluster on the session's thread. It speaks the protocol, and runs every task
//! immediately, in chunks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allhands_calls::context;
use allhands_calls::promise::referenced;
use allhands_calls::running::panics;
use allhands_common::codec;
use allhands_common::execution::{Awaited, Dependency, DependencyKind, OutcomeReply, StandIn};
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{BatchId, JobId, TaskId, Term};
use allhands_common::net::channel::Channel;
use allhands_common::policy::BatchSpec;
use allhands_common::range::TaskRange;
use allhands_common::segment::{
    ARITY_MAX, DONE, ERROR, FAILED, FORWARDED, Segment, SegmentBuilder, split_argument_tag,
};
use allhands_common::wire::client::{CommittedTasks, DONE_WITH_BATCH, FromClient, ToClient};
use allhands_os::sync::Mutex;
use allhands_session::thread::start_with_fake;
use bytes::Bytes;

use crate::cluster::Cluster;
use crate::function::entry::{CallStatus, Entry};
use crate::payload::Codec;

/// How the fake cluster behaves.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Manner {
    /// The number of tasks in an outcome segment.
    pub(crate) chunk: u32,
    /// Whether outcome segments are sent in the reverse order of their tasks.
    pub(crate) backwards: bool,
    /// The delay before each batch's outcomes.
    pub(crate) delay: Duration,
    /// Whether tasks wait until `batch_size` of them have arrived, or the batch is sealed.
    pub(crate) whole: bool,
    /// Whether tasks never end.
    pub(crate) stuck: bool,
    /// Whether the cluster refuses every batch.
    pub(crate) refuses: bool,
    /// Whether the cluster shuts down when the first batch is opened.
    pub(crate) ends: bool,
}

impl Default for Manner {
    fn default() -> Self {
        let delay = Duration::ZERO;
        let backwards = false;
        let whole = false;
        let stuck = false;
        let refuses = false;
        let ends = false;
        Self { chunk: 7, backwards, delay, whole, stuck, refuses, ends }
    }
}

/// A record of what the client has sent.
#[derive(Debug, Default)]
pub(crate) struct Told {
    /// The specification of each batch that was opened, with its number of tasks.
    pub(crate) opened: Vec<(BatchSpec, u32)>,
    /// The length of the longest segment of arguments, in bytes.
    pub(crate) longest: usize,
    /// The tasks that were cancelled individually, without their batch.
    pub(crate) cancelled: Vec<TaskRange>,
    /// The batches whose outcomes the client no longer needs the cluster to keep.
    pub(crate) released: Vec<BatchId>,
    /// The outcomes that the client has asked for.
    pub(crate) awaited: Vec<Awaited>,
    /// The dependencies of all tasks.
    pub(crate) dependencies: Vec<Dependency>,
}

/// Starts a fake cluster.
pub(crate) fn cluster(manner: Manner) -> Cluster {
    watched(manner).0
}

/// Starts a fake cluster, and also returns the record of what it receives.
pub(crate) fn watched(manner: Manner) -> (Cluster, Arc<Mutex<Told>>) {
    panics::install();
    let told = Arc::default();
    let hears = Arc::clone(&told);
    let running = start_with_fake(move |link| async move {
        let batches = BTreeMap::new();
        let outcomes = BTreeMap::new();
        let mut fake = Fake { manner, link, batches, outcomes, told: hears };
        // The link closes when the test ends.
        while let Some(message) = fake.link.incoming.recv().await {
            if manner.ends && matches!(message, FromClient::OpenBatch { .. }) {
                break;
            }
            fake.respond(message).await;
        }
    });
    let cluster = Cluster::from_link(crate::backend::Link::register(running));
    // Wait with a long timeout, because the session first reads and hashes this whole executable.
    cluster.link().session().wait_attached(Duration::from_secs(60)).unwrap();
    (cluster, told)
}

struct Fake {
    manner: Manner,
    link: Channel<ToClient, FromClient>,
    batches: BTreeMap<BatchId, Batch>,
    /// The tag, codec and bytes of each task's outcome.
    outcomes: Outcomes,
    told: Arc<Mutex<Told>>,
}

type Outcomes = BTreeMap<TaskId, (u16, u8, Vec<u8>)>;

struct Batch {
    spec: BatchSpec,
    /// The batch's index in `Told::opened`.
    place: usize,
    context: Bytes,
    tasks: u32,
    /// The segments that have not run, each with the index of its first task.
    waiting: Vec<(u32, Bytes)>,
    dependencies: Vec<Dependency>,
    kept: bool,
    segments: u32,
    failures: u32,
    sealed: bool,
    ended: bool,
}

impl Fake {
    fn say(&self, message: ToClient) {
        _ = self.link.outgoing.send(message);
    }

    async fn respond(&mut self, message: FromClient) {
        match message {
            FromClient::Reader(_) | FromClient::Dropped { .. } | FromClient::Recovery(_) => {
                panic!("unexpected message: the fake cluster keeps no results in workers' memory")
            }
            FromClient::Attach { .. } => {
                self.say(ToClient::Attached { term: Term(1), batches: Vec::new(), slots: 2 });
            }
            FromClient::OpenJob { request, .. } => {
                self.say(ToClient::JobOpened { request, job: JobId(1) });
            }
            FromClient::OpenBatch { batch, .. } if self.manner.refuses => {
                let reason = "no such thing".to_owned();
                self.say(ToClient::Refused { batch: Some(batch), request: None, reason });
            }
            FromClient::OpenBatch {
                batch,
                spec,
                context,
                tasks,
                segment,
                sealed,
                keeps_outcomes,
                dependencies,
                ..
            } => {
                let context = context.bytes;
                let place = {
                    let opened = &mut self.told.lock().opened;
                    opened.push(((*spec).clone(), 0));
                    opened.len() - 1
                };
                let opened = Batch {
                    spec: (*spec).clone(),
                    place,
                    context,
                    tasks: 0,
                    waiting: Vec::new(),
                    dependencies: Vec::new(),
                    kept: keeps_outcomes,
                    segments: 0,
                    failures: 0,
                    sealed: false,
                    ended: false,
                };
                self.batches.insert(batch, opened);
                if tasks > 0 {
                    self.append(batch, (0, tasks), segment.bytes, dependencies).await;
                }
                if sealed {
                    self.seal(batch, tasks).await;
                }
            }
            FromClient::Append { batch, first_task, tasks, segment, dependencies } => {
                self.append(batch, (first_task, tasks), segment.bytes, dependencies).await;
            }
            FromClient::Seal { batch, tasks } => self.seal(batch, tasks).await,
            FromClient::Cancel { batch, reason } => {
                let rest = Some(failed(Cause::Cancelled { reason }));
                self.end(batch, rest);
            }
            FromClient::CancelTasks { batch, range } => {
                self.told.lock().cancelled.push(range);
                if self.batches.get(&batch).is_some_and(|batch_state| batch_state.kept) {
                    self.cancel(batch, range);
                }
            }
            FromClient::Acknowledge(batches) => {
                let done = batches.into_iter().filter(|(_, segments)| *segments == DONE_WITH_BATCH);
                let kept = |batch: &BatchId| {
                    self.batches.get(batch).is_some_and(|batch_state| batch_state.kept)
                };
                let released = done.map(|(batch, _)| batch).filter(kept);
                self.told.lock().released.extend(released);
            }
            FromClient::Await(awaited) => {
                self.told.lock().awaited.extend(&awaited);
                let given = awaited.into_iter().map(|awaited| OutcomeReply {
                    awaited,
                    first_task_index: awaited.task.index,
                    outcome: self.given(awaited).into(),
                });
                self.say(ToClient::AwaitedOutcomes(given.collect()));
            }
            FromClient::Heartbeat
            | FromClient::Unawait(_)
            | FromClient::Offer { .. }
            | FromClient::Withdraw { .. }
            | FromClient::Lease(_)
            | FromClient::WantWorker
            | FromClient::Tree(..)
            | FromClient::FilterAnswer(..)
            | FromClient::Arguments(..)
            | FromClient::WantRelay { .. }
            | FromClient::ExpectedTasks(_)
            | FromClient::Rejected { .. }
            | FromClient::Exit(_)
            | FromClient::OfferCompression { .. }
            | FromClient::WantBlob { .. }
            | FromClient::QueryCache { .. }
            | FromClient::UnwantBlob { .. }
            | FromClient::Keep { .. }
            | FromClient::Persist { .. }
            | FromClient::Release { .. }
            | FromClient::Fetched { .. }
            | FromClient::Needs { .. }
            | FromClient::Program(_)
            | FromClient::Detach => {}
            FromClient::AttachJob { .. }
            | FromClient::Read(_)
            | FromClient::PollJob(_)
            | FromClient::Collected { .. }
            | FromClient::CancelJob { .. }
            | FromClient::CancelGroup { .. } => {
                unreachable!("the fake cluster has no detached jobs, and cancels no groups")
            }
            FromClient::ProgramPiece { .. } => {
                unreachable!("the fake cluster never asks for the program")
            }
        }
    }

    /// Returns a segment that holds only the outcome of the awaited task.
    fn given(&self, of: Awaited) -> Bytes {
        let found = match of.follow {
            true => lead(&self.outcomes, of.task),
            false => self.outcomes.get(&of.task),
        };
        let (tag, codec, string) = found.cloned().unwrap_or_else(|| {
            let mut string = Vec::new();
            let message = format!("nobody knows {}", of.task);
            codec::encode(&failed(Cause::Expired { message }), &mut string).unwrap();
            (ERROR, 0, string)
        });
        let mut builder = SegmentBuilder::new(codec);
        builder.push(tag, std::iter::once(&string[..]));
        builder.finish()
    }

    /// Ends the tasks of `range` as cancelled.
    fn cancel(&mut self, batch: BatchId, range: TaskRange) {
        let mut string = Vec::new();
        let reason = "the caller no longer needs the result".to_owned();
        codec::encode(&failed(Cause::Cancelled { reason }), &mut string).unwrap();
        let segment = SegmentBuilder::repeated(0, ERROR, &[&string], range.len()).into();
        let batch_state = self.batches.get_mut(&batch).unwrap();
        let sequence = batch_state.segments;
        batch_state.segments += 1;
        self.say(ToClient::Outcomes { batch, sequence, range, segment, is_last: false });
    }

    async fn append(
        &mut self,
        batch: BatchId,
        (first, tasks): (u32, u32),
        segment: Bytes,
        dependencies: Vec<Dependency>,
    ) {
        let Some(batch_state) =
            self.batches.get_mut(&batch).filter(|batch_state| !batch_state.ended)
        else {
            return;
        };
        assert_eq!(batch_state.tasks, first);
        batch_state.tasks += tasks;
        batch_state.dependencies.extend(&dependencies);
        let size = batch_state.spec.policy.batch_size.filter(|_| self.manner.whole).unwrap_or(1);
        batch_state.waiting.push((first, segment.clone()));
        // Tasks run in groups of `size`. The first waiting task is ready once its whole group has
        // arrived.
        let ready = batch_state.tasks / size > batch_state.waiting[0].0 / size;
        {
            let mut told = self.told.lock();
            told.opened[batch_state.place].1 = batch_state.tasks;
            told.longest = told.longest.max(segment.len());
            told.dependencies.extend(dependencies);
        }
        let appended = CommittedTasks { batch, tasks: first + tasks, sealed: false };
        self.say(ToClient::Appended(vec![appended]));
        if !self.manner.stuck && ready {
            self.run_waiting(batch).await;
        }
    }

    async fn run_waiting(&mut self, batch: BatchId) {
        let Some(batch_state) = self.batches.get_mut(&batch) else {
            return;
        };
        for (first, segment) in std::mem::take(&mut batch_state.waiting) {
            self.run(batch, first, Segment::parse(segment).unwrap()).await;
        }
    }

    async fn seal(&mut self, batch: BatchId, tasks: u32) {
        let Some(batch_state) = self.batches.get_mut(&batch) else {
            return;
        };
        batch_state.sealed = true;
        let appended = CommittedTasks { batch, tasks, sealed: true };
        self.say(ToClient::Appended(vec![appended]));
        if !self.manner.stuck {
            self.run_waiting(batch).await;
        }
        self.end(batch, None);
    }

    fn end(&mut self, batch: BatchId, remaining_failure: Option<Failed>) {
        let Some(batch_state) =
            self.batches.get_mut(&batch).filter(|batch_state| !batch_state.ended)
        else {
            return;
        };
        batch_state.ended = true;
        let segments = batch_state.segments;
        self.say(ToClient::Ended { batch, segments, remaining_failure });
    }

    async fn run(&mut self, batch: BatchId, first: u32, arguments: Segment) {
        if !self.manner.delay.is_zero() {
            tokio::time::sleep(self.manner.delay).await;
        }
        let Some(batch_state) = self.batches.get_mut(&batch) else {
            return;
        };
        let mut chunks = Vec::new();
        let mut start = 0;
        while start < arguments.task_count() {
            let end = (start + self.manner.chunk).min(arguments.task_count());
            let (segment, failures) =
                batch_state.outcomes(batch, first, &arguments, start..end, &mut self.outcomes);
            chunks.push((TaskRange::new(first + start, first + end), segment, failures));
            start = end;
        }
        if self.manner.backwards {
            chunks.reverse();
        }
        for (range, segment, failures) in chunks {
            let Some(batch_state) =
                self.batches.get_mut(&batch).filter(|batch_state| !batch_state.ended)
            else {
                return;
            };
            let sequence = batch_state.segments;
            batch_state.segments += 1;
            batch_state.failures += failures;
            let stopped =
                batch_state.spec.policy.fail_after.is_some_and(|most| batch_state.failures >= most);
            let segment = segment.into();
            let is_last = false;
            self.say(ToClient::Outcomes { batch, sequence, range, segment, is_last });
            if stopped {
                let cause = Cause::Cancelled { reason: "too many failures".into() };
                self.end(batch, Some(failed(cause)));
            }
        }
    }
}

impl Batch {
    /// Runs the tasks in `rows`. Returns their outcomes, and how many of them failed.
    fn outcomes(
        &self,
        batch: BatchId,
        first: u32,
        arguments: &Segment,
        rows: std::ops::Range<u32>,
        outcomes: &mut Outcomes,
    ) -> (Bytes, u32) {
        let mut failures = 0;
        let codec = Codec::from_byte(arguments.codec()).unwrap();
        let mut builder = SegmentBuilder::new(arguments.codec());
        let before = context::swap(Some((self.context.clone(), batch)));
        for row in rows {
            let mut strings = [&[][..]; ARITY_MAX];
            let (tag, arity) = arguments.row(row, &mut strings).unwrap();
            let (function, stand_ins) = split_argument_tag(tag);
            let function = &self.spec.functions[usize::from(function)];
            let task = TaskId { batch, index: first + row };
            let call = Entry::resolve(function.name).unwrap().call();
            let mut out = Vec::new();
            let dependencies: Vec<&Dependency> = self
                .dependencies
                .iter()
                .filter(|dependency| dependency.dependent_index == task.index)
                .collect();
            let ran = filled(&strings[..arity], stand_ins, codec, &dependencies, outcomes);
            let ran = ran.and_then(|strings| {
                let strings: Vec<&[u8]> = strings.iter().map(Vec::as_slice).collect();
                let (ran, _) = referenced::collect_executions(|| {
                    panics::catch(|| call(codec, &strings, &mut out))
                });
                ran
            });
            let tag = match ran {
                Ok(CallStatus::Done) => DONE,
                Ok(CallStatus::Failed) => {
                    failures += u32::from(self.spec.policy.err_is_failure);
                    FAILED
                }
                Ok(CallStatus::Forwarded(to)) => {
                    out.splice(..0, to.to_bytes());
                    FORWARDED
                }
                Ok(other) => panic!("{other:?}"),
                Err(cause) => {
                    failures += 1;
                    out.clear();
                    codec::encode(&failed(cause), &mut out).unwrap();
                    ERROR
                }
            };
            builder.push(tag, std::iter::once(&out[..]));
            outcomes.insert(task, (tag, codec.byte(), out));
        }
        context::swap(before);
        (builder.finish(), failures)
    }
}

/// Follows forwarded outcomes, and returns the final one.
fn lead(outcomes: &Outcomes, task: TaskId) -> Option<&(u16, u8, Vec<u8>)> {
    match outcomes.get(&task)? {
        (FORWARDED, _, string) => {
            lead(outcomes, TaskId::from_bytes(*string.first_chunk().unwrap()))
        }
        other => Some(other),
    }
}

/// Returns the arguments of a task, with each placeholder replaced by a value built from the
/// outcomes of its dependencies. All of those have already run.
fn filled(
    strings: &[&[u8]],
    stand_ins: u8,
    codec: Codec,
    dependencies: &[&Dependency],
    outcomes: &Outcomes,
) -> Result<Vec<Vec<u8>>, Cause> {
    let mut all = Vec::new();
    for (place, string) in strings.iter().enumerate() {
        if stand_ins & 1 << place == 0 {
            all.push(string.to_vec());
            continue;
        }
        let Some(StandIn::Outcomes(filling)) = StandIn::from_bytes(string) else {
            panic!("the argument should be a placeholder for outcomes")
        };
        let mut given = Vec::new();
        for task in filling.tasks {
            let is_it = |dependency: &&&Dependency| {
                dependency.target == task && dependency.kind.takes_value()
            };
            let takes_errors =
                dependencies.iter().rfind(is_it).unwrap().kind == DependencyKind::ValueOrErr;
            match lead(outcomes, task).unwrap() {
                (ERROR, ..) => {
                    let message = "has no value".into();
                    return Err(Cause::DependencyFailed { root: task, message });
                }
                (FAILED, ..) if !takes_errors => {
                    let message = "returned an error".into();
                    return Err(Cause::DependencyFailed { root: task, message });
                }
                (_, codec, string) => given.push([&[*codec], &string[..]].concat()),
            }
        }
        let given: Vec<&[u8]> = given.iter().map(Vec::as_slice).collect();
        let mut out = Vec::new();
        let status = Entry::resolve(filling.builder).unwrap().call()(codec, &given, &mut out);
        assert_eq!(status, CallStatus::Done);
        all.push(out);
    }
    Ok(all)
}

fn failed(cause: Cause) -> Failed {
    Failed { cause, worker: None, attempt: None, tries: 1 }
}
