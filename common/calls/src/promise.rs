//! [`Promise`]: the cell in which one task's outcome arrives, however many handles wait for it.
//!
//! Its [`Home`] settles a promise once. Waiting registers a [`Waiter`]; nothing polls. The handles of this process on one
//! task share a promise, or have promises that share one request. Dropping the last handle drops the promise and notifies its
//! home.

pub mod referenced;
pub mod wait_cell;
pub mod signal;

use std::any::Any;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use allhands_common::blob::BlobRef;
use allhands_common::batch_end::BatchEnd;
use allhands_common::execution::Awaited;
use allhands_common::id::{ClusterId, TaskId};
use allhands_common::resident::Resident;
use allhands_common::segment::{ERROR, FAILED, Segment};
use allhands_store::blobs::Blob;
use bytes::Bytes;

use self::wait_cell::{Once, Waiter};
use crate::arrays::mapping::Mapping;
use crate::keep_alive::KeepAlive;

/// The source of outcomes: a session, or the worker of an executor.
pub trait Home: fmt::Debug + Send + Sync {
    /// Requests the outcome of `promise`, and settles it on arrival. Called at most once per promise.
    fn ask(&self, promise: &Arc<Promise>);

    /// Returns the existing promise for `of`. Otherwise the error says whether a new one is `counted`.
    fn find(&self, of: Awaited) -> Result<Arc<Promise>, bool>;

    /// Called when a requested promise is dropped without its outcome.
    fn forget(&self, promise: &Promise);

    /// Called when a counted promise of `task` is dropped.
    fn release(&self, task: TaskId);

    /// Cancels the task of `promise`, unless it has ended. Returns whether the request could be sent.
    fn cancel(&self, promise: &Promise) -> bool;

    /// Fetches the large result `reference` into `promise`.
    fn fetch(&self, promise: &Arc<Promise>, reference: Reference);
}

/// A function of the user's program.
pub trait Function: Any + fmt::Debug + Send + Sync {
    /// The name of its return type, for messages.
    fn result_type_name(&self) -> &'static str;
}

/// A call that was not sent, because this process found its result in the cache.
pub trait Unsent: Any + fmt::Debug + Send + Sync {
    /// The call's task. Submits the call first if necessary.
    fn task(&self) -> Awaited;
}

/// The outcome of one task, as far as this process knows it.
pub struct Promise {
    of: Of,
    /// Zero if unknown.
    cluster: ClusterId,
    home: Arc<dyn Home>,
    /// Whether the home counts this promise, which belongs to one of the home's own batches.
    counted: bool,
    /// The function, if this process made the call.
    function: Option<&'static dyn Function>,
    /// The function's return type, if the cluster reported it.
    returns: Option<Returned>,
    /// The execution whose result contained this one. The cluster keeps this one no longer than its origin.
    origin: Option<Arc<Self>>,
    /// Whether the origin returns this execution in an `Ok`. Its `Err` has another type than this execution's results.
    flattens: bool,
    /// Whether the outcome arrives unasked, or was already requested.
    comes: AtomicBool,
    /// Whether it was passed to a call. Its value is then not fetched before it is read.
    is_passed: AtomicBool,
    settled: Once<Settled>,
    /// The large result that the outcome refers to. Set when its value is first requested.
    fetched: OnceLock<Box<Once<Fetched>>>,
}

/// The subject of a promise.
enum Of {
    Task(Awaited),
    /// A call that was not sent, because its result was cached here.
    Unsent(Box<dyn Unsent>),
}

/// What an outcome has in place of a large result.
#[derive(Debug, Clone, Copy)]
pub enum Reference {
    Blob(BlobRef),
    Resident(Resident),
}

/// A large result, or why it is unavailable.
pub type Fetched = Result<FetchedValue, String>;

/// A large result on this machine.
#[derive(Debug, Clone)]
pub enum FetchedValue {
    /// In a store of this process, with the guard that keeps it there.
    Here(Blob, Option<KeepAlive>),
    /// Lent to this executor by its worker.
    Lent(Arc<Mapping>),
    /// A resident value.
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
    Homeless,
}

/// An outcome: one row of an outcome segment.
#[derive(Debug, Clone)]
pub struct Outcome {
    pub tag: u16,
    pub codec: u8,
    pub bytes: Bytes,
    /// For an outcome without a value: the task's argument segment, and its row there.
    pub arguments: Option<(Bytes, u32)>,
    /// Arrays that its value refers to, kept alive until it is decoded.
    pub arrays: Arc<[Arc<Mapping>]>,
    /// The error that its function returned, as text, or its stack if it has timed out.
    pub error: Option<Box<str>>,
}

/// The text of the error that the function of the task in `row` returned, or its stack if it has timed out.
pub fn error_text_of(segment: &Segment, row: u32) -> Option<Box<str>> {
    let (_, error) = segment.description(row)?.split_once('\n')?;
    Some(error.into())
}

impl Settled {
    pub fn resident(&self) -> Option<Resident> {
        match self {
            Self::Outcome(outcome) => Resident::from_outcome(outcome.tag, &outcome.bytes),
            Self::Ended(_) | Self::Homeless => None,
        }
    }

    /// Whether the task failed, or its function returned an error.
    pub const fn is_error(&self) -> bool {
        match self {
            Self::Outcome(outcome) => outcome.tag == ERROR || outcome.tag == FAILED,
            Self::Ended(_) | Self::Homeless => true,
        }
    }
}

/// The return type of a function that another program called.
#[derive(Debug, Clone)]
pub struct Returned {
    /// The type's name in that program.
    pub name: Arc<str>,
    /// A hash of the type's structure; 0 if unknown.
    pub shape: u64,
}

/// The parameters of [`Promise::new`].
#[derive(Debug)]
pub struct Beginning {
    pub of: Awaited,
    pub cluster: ClusterId,
    pub home: Arc<dyn Home>,
    pub function: Option<&'static dyn Function>,
    /// The return type, if the function is not known here.
    pub returns: Option<Returned>,
    pub origin: Option<Arc<Promise>>,
    /// The promise follows the execution that its origin returns in an `Ok`.
    pub flattens: bool,
    /// The home counts the promise.
    pub counted: bool,
    /// The home delivers the outcome without being asked.
    pub comes: bool,
}

impl Promise {
    pub fn new(beginning: Beginning) -> Arc<Self> {
        let Beginning { of, cluster, home, function, returns, origin, flattens, counted, comes } =
            beginning;
        Arc::new(Self {
            of: Of::Task(of),
            cluster,
            home,
            counted,
            function,
            returns,
            origin,
            flattens,
            comes: AtomicBool::new(comes),
            is_passed: AtomicBool::new(false),
            settled: Once::default(),
            fetched: OnceLock::new(),
        })
    }

    /// A promise for a call that has no task yet.
    pub fn unsent(
        call: Box<dyn Unsent>,
        (cluster, home, function): (ClusterId, Arc<dyn Home>, &'static dyn Function),
    ) -> Arc<Self> {
        Arc::new(Self {
            of: Of::Unsent(call),
            cluster,
            home,
            counted: false,
            function: Some(function),
            returns: None,
            origin: None,
            flattens: false,
            comes: AtomicBool::new(true),
            is_passed: AtomicBool::new(false),
            settled: Once::default(),
            fetched: OnceLock::new(),
        })
    }

    pub fn of(&self) -> Awaited {
        match &self.of {
            Of::Task(of) => *of,
            Of::Unsent(call) => call.task(),
        }
    }

    /// The call, if it was not sent.
    pub fn unsent_call(&self) -> Option<&dyn Unsent> {
        match &self.of {
            Of::Task(_) => None,
            Of::Unsent(call) => Some(&**call),
        }
    }

    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The origin, if it returns this execution in an `Ok`. It may return an `Err` of its own instead.
    pub fn outer(&self) -> Option<&Arc<Self>> {
        self.origin.as_ref().filter(|_| self.flattens)
    }

    pub const fn home(&self) -> &Arc<dyn Home> {
        &self.home
    }

    pub const fn function(&self) -> Option<&'static dyn Function> {
        self.function
    }

    /// The name of the function's return type, if known.
    pub fn returns(&self) -> Option<&str> {
        let elsewhere = || self.returned_elsewhere().map(|returned| &*returned.name);
        self.function.map(|function| function.result_type_name()).or_else(elsewhere)
    }

    /// The function's return type, if another program made the call.
    pub fn returned_elsewhere(&self) -> Option<&Returned> {
        self.returns.as_ref().filter(|returned| !returned.name.is_empty())
    }

    /// The final state, or `None` while the promise is pending.
    #[inline]
    pub fn settled(&self) -> Option<&Settled> {
        self.settled.get()
    }

    /// Settles the promise and notifies its waiters. Later calls are ignored.
    pub fn settle(&self, settled: Settled) {
        self.settled.put(settled);
    }

    /// Arrays that its value may hold handles on.
    pub fn arrays(&self) -> &[Arc<Mapping>] {
        match self.settled() {
            Some(Settled::Outcome(outcome)) => &outcome.arrays,
            Some(Settled::Ended(_) | Settled::Homeless) | None => &[],
        }
    }

    /// Requests the outcome from the home, unless it is here or on its way.
    pub fn ask(self: &Arc<Self>) {
        if self.settled().is_none() && !self.comes.swap(true, Ordering::Relaxed) {
            self.home.ask(self);
        }
    }

    pub fn is_passed(&self) -> bool {
        self.is_passed.load(Ordering::Relaxed)
    }

    /// Where its value is, if it has ended with a resident one.
    pub fn resident(&self) -> Option<Resident> {
        self.settled()?.resident()
    }

    /// Whether the outcome arrives without a further request.
    pub fn comes(&self) -> bool {
        self.comes.load(Ordering::Relaxed)
    }

    /// Registers `waiter` and requests the outcome. If the promise is settled, the waiter is notified at once.
    pub fn tell(self: &Arc<Self>, waiter: Waiter) {
        self.settled.tell(waiter);
        self.ask();
    }

    /// Returns the final state, or registers `waker` and returns `None`.
    pub fn poll(self: &Arc<Self>, waker: &Waker) -> Option<&Settled> {
        if self.settled().is_none() {
            // Wakes at once if the outcome arrived meanwhile.
            self.tell(Waiter::Wake(waker.clone()));
        }
        self.settled()
    }
}

impl Promise {
    /// Returns the outcome's large result `reference`, or registers `waker` and returns `None`. The first call starts the fetch.
    pub fn poll_large(self: &Arc<Self>, reference: Reference, waker: &Waker) -> Option<&Fetched> {
        let mut first = false;
        let fetched = self.fetched.get_or_init(|| {
            first = true;
            Box::default()
        });
        if first {
            self.home.fetch(self, reference);
        }
        if fetched.get().is_none() {
            fetched.tell(Waiter::Wake(waker.clone()));
        }
        fetched.get()
    }

    /// Completes the fetch of the large result.
    pub fn put_large(&self, result: Fetched) {
        self.fetched.get_or_init(Box::default).put(result);
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        let asked =
            !self.counted && self.comes.load(Ordering::Relaxed) && self.settled.get().is_none();
        if let Of::Task(of) = self.of {
            if self.counted {
                self.home.release(of.task);
            }
            if asked {
                self.home.forget(self);
            }
        }
        // Drops a long chain of origins in a loop, not recursively.
        let mut origin = self.origin.take();
        while let Some(mut last) = origin.and_then(Arc::into_inner) {
            origin = last.origin.take();
        }
    }
}

impl fmt::Debug for Promise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.of {
            Of::Task(of) => write!(f, "Promise({}, {:?})", of.task, self.settled()),
            // Asking for its task would submit it.
            Of::Unsent(_) => write!(f, "Promise(unsent, {:?})", self.settled()),
        }
    }
}

/// Parses an outcome segment of exactly one task.
pub fn outcome_of(segment: &Bytes) -> Option<Outcome> {
    let segment = Segment::parse(segment.clone()).ok().filter(|segment| segment.tasks() == 1)?;
    let (tag, string) = segment.value(0)?;
    let bytes = segment.bytes().slice_ref(string);
    let (codec, error) = (segment.codec(), error_text_of(&segment, 0));
    Some(Outcome { tag, codec, bytes, arguments: None, arrays: Arc::default(), error })
}
