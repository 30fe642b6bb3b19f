//! [`Promise`]: the cell in which one task's outcome arrives, however many handles wait for it.
//!
//! A promise is settled once, by its [`OutcomeSource`]. Waiting registers a [`Waiter`]; nothing
//! polls. All handles of this process on one task share a promise, or at least one request for the
//! outcome. Dropping the last handle drops the promise, which notifies the source.

pub mod outer;
pub mod referenced;
pub mod renewal;
pub mod signal;
pub mod wait_cell;

use std::any::Any;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use crate::platform::Blob;
use allhands_common::batch_end::BatchEnd;
use allhands_common::blob::BlobRef;
use allhands_common::execution::Awaited;
use allhands_common::id::{ClusterId, TaskId};
use allhands_common::resident::ResidentRef;
use allhands_common::segment::{ERROR, FAILED, Segment};
use bytes::Bytes;

use self::renewal::LossClock;
use self::wait_cell::{Listener, WaitCell, Waiter};
use crate::arrays::mapping::Mapping;
use crate::keep_alive::KeepAlive;

/// Delivers outcomes to promises. In a program this is the cluster session, and in an executor it
/// is the connection to the worker.
pub trait OutcomeSource: Any + fmt::Debug + Send + Sync {
    /// Requests the outcome of `promise`, and settles it on arrival. Called at most once per
    /// promise.
    fn request_outcome(&self, promise: &Arc<Promise>);

    /// Returns the task's existing promise. If there is none, the error holds the `is_ref_counted`
    /// flag for a new promise.
    fn find_promise(&self, awaited: Awaited) -> Result<Arc<Promise>, bool>;

    /// Called when a promise is dropped while its request for the outcome is still pending.
    fn withdraw_request(&self, promise: &Promise);

    /// Called when a promise of `task` with `is_ref_counted` is dropped.
    fn release(&self, task: TaskId);

    /// Cancels the task of `promise`, unless it has ended. Returns whether the request could be
    /// sent.
    fn cancel(&self, promise: &Promise) -> bool;

    /// Notes that the failure of `task` has been read, or is of no interest.
    fn excuse_failure(&self, _task: TaskId) {}

    /// Notes that a wait for `task` has timed out, so that the program's end does not wait for it.
    fn abandon(&self, _task: TaskId) {}

    /// Fetches the large result `reference` into `promise`.
    fn fetch_large_result(&self, promise: &Arc<Promise>, reference: ResultReference);

    /// Whether the settled `promise` refers to data that is lost, and needs a [renewal].
    fn is_outdated(&self, promise: &Promise) -> bool;

    /// Records that the value of `promise` is read, unless it is outdated. Returns whether it may
    /// be.
    fn mark_read(&self, promise: &Arc<Promise>) -> bool {
        !self.is_outdated(promise)
    }

    /// Records that the user has got the outcome of `promise`: an error, or with `has_value` its
    /// decoded value.
    fn mark_taken(&self, _promise: &Promise, _has_value: bool) {}
}

/// A function of the user's program.
pub trait Function: Any + fmt::Debug + Send + Sync {
    /// The name of the function's return type, for error messages.
    fn result_type_name(&self) -> &'static str;

    /// Whether the function's result may be another task's execution.
    fn may_forward(&self) -> bool;
}

/// A call that was not sent, because this process found its result in the cache.
pub trait UnsentCall: Any + fmt::Debug + Send + Sync {
    /// The call's task. Submits the call first if necessary.
    fn task(&self) -> Awaited;
}

/// The outcome of one task, as far as this process knows it.
pub struct Promise {
    promised_call: PromisedCall,
    /// The id of the task's cluster, or zero if that is unknown.
    cluster: ClusterId,
    source: Arc<dyn OutcomeSource>,
    /// Whether `source` counts the promises of this task, and so must be told when this one is
    /// dropped. A source does that for the tasks that were submitted through it.
    is_ref_counted: bool,
    /// The function, if this process made the call.
    function: Option<&'static dyn Function>,
    /// The function's return type, if the cluster reported it.
    return_type: Option<ReturnType>,
    /// The promise whose result contained the handle on this task. It is held because the cluster
    /// drops this task's outcome along with that result.
    parent: Option<Arc<Self>>,
    /// Whether the parent task returns this task's handle inside an `Ok`. If the parent returns an
    /// `Err` instead, that error does not have this task's result type.
    flattens_parent_result: bool,
    /// Whether the outcome will arrive without a further request.
    is_outcome_expected: AtomicBool,
    /// Whether a handle on this task was passed to another call. If so, the result is fetched only
    /// when this process reads it.
    is_passed_to_call: AtomicBool,
    final_state: WaitCell<Settled>,
    /// Receives a result that is too large to be part of the outcome. Created when that result is
    /// first requested.
    large_result: OnceLock<Box<WaitCell<FetchResult>>>,
    /// The promise that replaces this one, whose value is lost.
    renewal: OnceLock<Arc<Self>>,
    /// How many promises this one has replaced.
    earlier_losses: u8,
    created_at: LossClock,
    is_read: AtomicBool,
}

/// The call whose outcome a promise holds.
enum PromisedCall {
    Task(Awaited),
    /// A call that was not sent, because this process found its result in the cache.
    Unsent(Box<dyn UnsentCall>),
}

/// Where to fetch a result that is too large for its outcome: from a blob, or from a worker's
/// memory.
#[derive(Debug, Clone, Copy)]
pub enum ResultReference {
    Blob(BlobRef),
    Resident(ResidentRef),
}

/// A large result, or why it is unavailable.
pub type FetchResult = Result<FetchedValue, String>;

/// A large result on this machine.
#[derive(Debug, Clone)]
pub enum FetchedValue {
    /// The result is in this process's blob store. The guard keeps it there.
    Stored(Blob, Option<KeepAlive>),
    /// The result is mapped from a file that the worker has passed to this executor.
    Lent(Arc<Mapping>),
    /// The result was copied from a worker's memory.
    Bytes(Bytes),
}

/// The final state of a promise.
#[derive(Debug, Clone)]
pub enum Settled {
    /// The task has an outcome.
    Outcome(Outcome),
    /// The batch or the session ended without an outcome for the task.
    Ended(BatchEnd),
    /// This process has no session through which to request the outcome.
    NoSession,
}

/// An outcome: one row of an outcome segment.
#[derive(Debug, Clone)]
pub struct Outcome {
    pub tag: u16,
    pub codec: u8,
    pub bytes: Bytes,
    /// If the task has failed: the segment with its arguments, and its row in that segment, for the
    /// error message.
    pub arguments: Option<(Bytes, u32)>,
    /// The arrays that the result refers to, kept alive until the result is decoded.
    pub arrays: Arc<[Arc<Mapping>]>,
    /// The text of the error that the task returned, or the task's stack trace after a timeout.
    pub error_text: Option<Box<str>>,
}

/// The text of the error that the task in `row` returned, or the task's stack trace after a
/// timeout.
pub fn error_text_of(segment: &Segment, row: u32) -> Option<Box<str>> {
    let (_, error) = segment.failure_description(row)?.split_once('\n')?;
    Some(error.into())
}

impl Settled {
    pub fn resident_location(&self) -> Option<ResidentRef> {
        match self {
            Self::Outcome(outcome) => ResidentRef::from_outcome(outcome.tag, &outcome.bytes),
            Self::Ended(_) | Self::NoSession => None,
        }
    }

    /// Whether the task failed, or its function returned an error.
    pub const fn is_error(&self) -> bool {
        match self {
            Self::Outcome(outcome) => outcome.tag == ERROR || outcome.tag == FAILED,
            Self::Ended(_) | Self::NoSession => true,
        }
    }
}

/// The return type of a function that another program called.
#[derive(Debug, Clone)]
pub struct ReturnType {
    /// The type's name in that program.
    pub name: Arc<str>,
    /// A hash of the type's structure; 0 if unknown.
    pub shape_hash: u64,
}

/// The parameters of [`Promise::new`].
#[derive(Debug)]
pub struct PromiseParams {
    pub awaited: Awaited,
    pub cluster: ClusterId,
    pub source: Arc<dyn OutcomeSource>,
    pub function: Option<&'static dyn Function>,
    /// The return type, if the function is not known here.
    pub return_type: Option<ReturnType>,
    pub parent: Option<Arc<Promise>>,
    /// Whether the parent task returns this task's handle inside an `Ok`.
    pub flattens_parent_result: bool,
    /// Whether `source` must be told when the promise is dropped.
    pub is_ref_counted: bool,
    /// Whether `source` delivers the outcome without a request.
    pub is_outcome_expected: bool,
}

impl Promise {
    pub fn new(params: PromiseParams) -> Arc<Self> {
        Arc::new(Self::from_params(params))
    }

    fn from_params(params: PromiseParams) -> Self {
        let PromiseParams {
            awaited,
            cluster,
            source,
            function,
            return_type,
            parent,
            flattens_parent_result,
            is_ref_counted,
            is_outcome_expected,
        } = params;
        Self {
            promised_call: PromisedCall::Task(awaited),
            cluster,
            source,
            is_ref_counted,
            function,
            return_type,
            parent,
            flattens_parent_result,
            is_outcome_expected: AtomicBool::new(is_outcome_expected),
            is_passed_to_call: AtomicBool::new(false),
            final_state: WaitCell::default(),
            large_result: OnceLock::new(),
            renewal: OnceLock::new(),
            earlier_losses: 0,
            created_at: LossClock::now(),
            is_read: AtomicBool::new(false),
        }
    }

    /// A promise for a call that has no task yet.
    pub fn for_unsent_call(
        call: Box<dyn UnsentCall>,
        (cluster, source, function): (ClusterId, Arc<dyn OutcomeSource>, &'static dyn Function),
    ) -> Arc<Self> {
        Arc::new(Self {
            promised_call: PromisedCall::Unsent(call),
            cluster,
            source,
            is_ref_counted: false,
            function: Some(function),
            return_type: None,
            parent: None,
            flattens_parent_result: false,
            is_outcome_expected: AtomicBool::new(true),
            is_passed_to_call: AtomicBool::new(false),
            final_state: WaitCell::default(),
            large_result: OnceLock::new(),
            renewal: OnceLock::new(),
            earlier_losses: 0,
            created_at: LossClock::now(),
            is_read: AtomicBool::new(false),
        })
    }

    pub fn awaited(&self) -> Awaited {
        match &self.promised_call {
            PromisedCall::Task(of) => *of,
            PromisedCall::Unsent(call) => call.task(),
        }
    }

    /// The call, if it was not sent.
    pub fn unsent_call(&self) -> Option<&dyn UnsentCall> {
        match &self.promised_call {
            PromisedCall::Task(_) => None,
            PromisedCall::Unsent(call) => Some(&**call),
        }
    }

    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The parent's promise, if the parent returns this task's handle inside an `Ok`, and so may
    /// return an `Err` instead.
    pub fn flattened_parent(&self) -> Option<&Arc<Self>> {
        self.parent.as_ref().filter(|_| self.flattens_parent_result)
    }

    pub const fn source(&self) -> &Arc<dyn OutcomeSource> {
        &self.source
    }

    pub const fn function(&self) -> Option<&'static dyn Function> {
        self.function
    }

    /// The name of the function's return type, if known.
    pub fn return_type_name(&self) -> Option<&str> {
        let elsewhere = || self.foreign_return_type().map(|returned| &*returned.name);
        self.function.map(|function| function.result_type_name()).or_else(elsewhere)
    }

    /// The function's return type, if another program made the call.
    pub fn foreign_return_type(&self) -> Option<&ReturnType> {
        self.return_type.as_ref().filter(|returned| !returned.name.is_empty())
    }

    /// The final state, or `None` while the promise is pending.
    #[inline]
    pub fn settled(&self) -> Option<&Settled> {
        self.final_state.get()
    }

    /// Settles the promise and notifies its waiters. Later calls are ignored.
    pub fn settle(&self, settled: Settled) {
        self.final_state.set(settled);
    }

    /// The shared arrays that the task's result may refer to.
    pub fn arrays(&self) -> &[Arc<Mapping>] {
        match self.settled() {
            Some(Settled::Outcome(outcome)) => &outcome.arrays,
            Some(Settled::Ended(_) | Settled::NoSession) | None => &[],
        }
    }

    /// Requests the outcome from the source, unless the outcome has arrived or is already expected.
    pub fn request(self: &Arc<Self>) {
        if self.settled().is_none() && !self.is_outcome_expected.swap(true, Ordering::Relaxed) {
            self.source.request_outcome(self);
        }
    }

    pub fn is_passed_to_call(&self) -> bool {
        self.is_passed_to_call.load(Ordering::Relaxed)
    }

    /// The location of the task's result, if workers keep the result in their memory.
    pub fn resident_location(&self) -> Option<ResidentRef> {
        self.settled()?.resident_location()
    }

    /// Whether the outcome arrives without a further request.
    pub fn is_outcome_expected(&self) -> bool {
        self.is_outcome_expected.load(Ordering::Relaxed)
    }

    /// Registers `waiter` and requests the outcome. If the promise is settled, the waiter is
    /// notified at once.
    pub fn add_waiter(self: &Arc<Self>, waiter: Waiter) {
        self.final_state.add_waiter(waiter);
        self.request();
    }

    /// Withdraws a [`Waiter::Tell`].
    pub fn remove_listener(&self, listener: &dyn Listener, number: u64) {
        self.final_state.remove_listener(listener, number);
    }

    /// Returns the final state, or registers `waker` and returns `None`.
    pub fn poll(self: &Arc<Self>, waker: &Waker) -> Option<&Settled> {
        if self.settled().is_none() {
            // Wakes at once if the outcome arrived meanwhile.
            self.add_waiter(Waiter::Wake(waker.clone()));
        }
        self.settled()
    }
}

impl Promise {
    /// Returns the large result that `reference` identifies, or registers `waker` and returns
    /// `None`. The first call starts the fetch.
    pub fn poll_large_result(
        self: &Arc<Self>,
        reference: ResultReference,
        waker: &Waker,
    ) -> Option<&FetchResult> {
        let mut first = false;
        let fetched = self.large_result.get_or_init(|| {
            first = true;
            Box::default()
        });
        if first {
            self.source.fetch_large_result(self, reference);
        }
        if fetched.get().is_none() {
            fetched.add_waiter(Waiter::Wake(waker.clone()));
        }
        fetched.get()
    }

    /// The result of fetching the large result, if that has ended.
    pub fn fetched_result(&self) -> Option<&FetchResult> {
        self.large_result.get()?.get()
    }

    /// Completes the fetch of the large result.
    pub fn set_large_result(&self, result: FetchResult) {
        self.large_result.get_or_init(Box::default).set(result);
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        let is_requested = !self.is_ref_counted
            && self.is_outcome_expected.load(Ordering::Relaxed)
            && self.final_state.get().is_none();
        if let PromisedCall::Task(of) = self.promised_call {
            if self.is_ref_counted {
                self.source.release(of.task);
            }
            if is_requested {
                self.source.withdraw_request(self);
            }
        }
        // Parents are dropped in a loop, because recursion over a long chain could overflow the
        // stack.
        let mut origin = self.parent.take();
        while let Some(mut last) = origin.and_then(Arc::into_inner) {
            origin = last.parent.take();
        }
    }
}

impl fmt::Debug for Promise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.promised_call {
            PromisedCall::Task(of) => write!(f, "Promise({}, {:?})", of.task, self.settled()),
            // No task id is shown, because `UnsentCall::task` would submit the call.
            PromisedCall::Unsent(_) => write!(f, "Promise(unsent, {:?})", self.settled()),
        }
    }
}

/// Parses an outcome segment of exactly one task.
pub fn parse_single_outcome(segment: &Bytes) -> Option<Outcome> {
    let segment =
        Segment::parse(segment.clone()).ok().filter(|segment| segment.task_count() == 1)?;
    #[cfg(not(allhands_threads))]
    crate::reads::include_outcomes(&segment);

    let (tag, string) = segment.tag_and_value(0)?;
    let bytes = segment.bytes().slice_ref(string);
    let codec = segment.codec();
    let error_text = error_text_of(&segment, 0);
    Some(Outcome { tag, codec, bytes, arguments: None, arrays: Arc::default(), error_text })
}
