//! The calls that a pool holds. `replay` spares a retried task the calls that it has made before.

mod replay;

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::caller_span::CallerSpan;
use allhands_calls::keep_alive::KeepAlive;
use allhands_calls::limits::check_spec;
use allhands_calls::outbox::Outbox;
use allhands_calls::promise::Promise;
use allhands_calls::running::attempt::Predicates;
use allhands_calls::running::program::{self, Callable};
use allhands_common::batch_end::BatchEnd;
use allhands_common::execution::DependencyKind;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::options::surroundings::Initializer;
use allhands_common::policy::{BatchSpec, EqualCalls, Policy, Prefer};
use allhands_common::range::TaskRange;
use allhands_common::segment::Segment;
use bytes::Bytes;

pub(crate) use self::replay::CallRecord;

/// A [`BatchSpec`] that threads can meet, with its functions looked up.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) policy: Policy,
    /// The functions by their number, each with its label.
    pub(crate) functions: Vec<(&'static dyn Callable, String)>,
    pub(crate) predicates: Predicates,
    pub(crate) initializer: Option<Initializer>,
}

impl Settings {
    /// # Errors
    /// The batch has an option that threads cannot meet.
    pub(crate) fn new(spec: BatchSpec) -> Result<Self, BatchEnd> {
        check_spec(&spec)?;
        if let Some(option) = unmet_option(&spec) {
            return Err(BatchEnd::BeyondThreads(option));
        }
        let BatchSpec { functions, policy, options, .. } = spec;

        let functions = functions
            .into_iter()
            .map(|function| program::find(function.name).map(|found| (found, function.label)));
        let find = |name| Some(program::find(name).ok()?.entry_point());

        Ok(Self {
            functions: functions.collect::<Result<_, _>>().map_err(BatchEnd::Refused)?,
            predicates: Predicates::of(&policy, find),
            initializer: options.surroundings.initializer,
            policy,
        })
    }
}

/// Names an option that would be wrong if it were ignored.
fn unmet_option(spec: &BatchSpec) -> Option<String> {
    match spec.policy.equal_calls {
        Some(EqualCalls::Memo) => return Some("the option `memo`".into()),
        Some(EqualCalls::Defer { .. }) => return Some("the option `defer`".into()),
        None => {}
    }

    // All threads have the same variables.
    let surroundings = &spec.options.surroundings;
    let differs = |(name, value): &&(String, String)| {
        std::env::var_os(name).is_none_or(|own| own != value.as_str())
    };
    if let Some((name, _)) = surroundings.variables.iter().find(differs) {
        return Some(format!("the option `env`, with another {name} than the program has,"));
    }

    // They have the same statics too, so a task could not tell which initializer has filled them.
    static ONLY_SCOPE: OnceLock<String> = OnceLock::new();
    let Initializer { scope, label, .. } = surroundings.initializer.as_ref()?;
    let is_second = ONLY_SCOPE.get_or_init(|| scope.clone()) != scope;
    is_second.then(|| format!("a second `initializer` ({label}), or one with other arguments,"))
}

/// Tasks that were called together.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) id: BatchId,
    pub(crate) settings: Arc<Settings>,
    pub(crate) context: Bytes,
    pub(crate) reader: Reader,
    pub(crate) origin: Origin,
    /// That of the task that has made the calls, if it may be retried.
    pub(crate) record: Weak<CallRecord>,
    /// Batches with the same number share their `n_jobs`.
    pub(crate) call_number: Option<u32>,
    pub(crate) caller_span: Option<Arc<CallerSpan>>,
    pub(crate) opened_at: Instant,
}

impl Batch {
    pub(crate) fn policy(&self) -> &Policy {
        &self.settings.policy
    }

    /// Calls are as urgent as their caller. Otherwise all callers would start, and wait, before
    /// any.
    pub(crate) fn priority(&self) -> i16 {
        self.policy().priority.max(self.origin.priority.unwrap_or(i16::MIN))
    }

    /// Tasks that prefer threads mostly wait, perhaps for each other. Only `n_jobs` limits them.
    pub(crate) fn needs_slots(&self) -> bool {
        self.policy().prefer != Prefer::Threads || self.policy().n_jobs <= 0
    }

    pub(crate) const fn task(&self, index: u32) -> TaskId {
        TaskId { batch: self.id, index }
    }

    pub(crate) const fn is_single_call(&self) -> bool {
        matches!(self.reader, Reader::Execution(_))
    }

    /// When all tasks must have ended.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        after(self.opened_at, self.policy().deadline_ms)
    }
}

/// Who gets a batch's outcomes.
#[derive(Debug)]
pub(crate) enum Reader {
    Parallel(Arc<Outbox>),
    /// The batch has one task.
    Execution(Arc<Promise>),
}

/// Who has made the calls of a batch.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Origin {
    /// `None` for the thread that runs `main` or a test.
    pub(crate) caller: Option<CallerId>,
    /// How many tasks lie between the program and these calls.
    pub(crate) depth: u32,
    /// That of the task which has made the calls.
    pub(crate) priority: Option<i16>,
}

impl Origin {
    pub(crate) const fn parent(self) -> Option<TaskId> {
        match self.caller {
            Some(CallerId::Task(task)) => Some(task),
            Some(CallerId::Thread(_)) | None => None,
        }
    }
}

/// A caller that may keep a slot from being freed while it waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CallerId {
    Task(TaskId),
    /// A thread that a task may have started.
    Thread(u64),
}

/// The arguments of neighbouring tasks.
#[derive(Debug)]
pub(crate) struct Calls {
    pub(crate) batch: Arc<Batch>,
    pub(crate) segment: Segment,
    /// The task in the segment's first row.
    pub(crate) first_task: u32,
    /// In the order of their tasks.
    pub(crate) needs: Vec<Need>,
    pub(crate) submitted_at: Instant,
    pub(crate) _keep_alives: Vec<KeepAlive>,
}

impl Calls {
    pub(crate) fn needs_of(&self, task: u32) -> &[Need] {
        let start = self.needs.partition_point(|need| need.task < task);
        let end = self.needs.partition_point(|need| need.task <= task);
        &self.needs[start..end]
    }

    /// When each of these tasks must have ended.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        after(self.submitted_at, self.batch.policy().task_deadline_ms)
    }

    /// The cause with which these tasks fail, if their deadline has passed.
    pub(crate) fn overdue(&self, now: Instant) -> Option<Cause> {
        let limit_ms = self.batch.policy().task_deadline_ms?;
        (self.deadline()? <= now).then_some(Cause::DeadlinePassed { limit_ms })
    }
}

/// An execution that a task's arguments refer to.
#[derive(Debug)]
pub(crate) struct Need {
    pub(crate) task: u32,
    pub(crate) kind: DependencyKind,
    /// Follows the executions that the target returns.
    pub(crate) promise: Arc<Promise>,
}

/// Neighbouring tasks that have had the same tries.
#[derive(Debug, Clone)]
pub(crate) struct Work {
    pub(crate) calls: Arc<Calls>,
    pub(crate) range: TaskRange,
    pub(crate) tries: u32,
    /// The failed tries in a row.
    pub(crate) failures: u32,
    /// The calls of the last try, if that has failed. The work then has one task.
    pub(crate) earlier_calls: Option<Arc<CallRecord>>,
}

impl Work {
    pub(crate) fn part(&self, start: u32, end: u32) -> Self {
        Self { range: TaskRange::new(start, end), ..self.clone() }
    }
}

/// The outcomes of neighbouring tasks.
#[derive(Debug, Clone)]
pub(crate) struct Finished {
    pub(crate) calls: Arc<Calls>,
    pub(crate) range: TaskRange,
    pub(crate) segment: Bytes,
    /// What the results have handles on.
    pub(crate) arrays: Vec<Arc<Mapping>>,
    pub(crate) executions: Vec<Arc<Promise>>,
}

/// The end of a limit. One that the clock cannot hold is as good as none.
pub(crate) fn after(start: Instant, limit_ms: Option<u64>) -> Option<Instant> {
    start.checked_add(Duration::from_millis(limit_ms?))
}
