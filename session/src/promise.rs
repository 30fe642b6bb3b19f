//! Where the outcome of one task comes in, however many handles wait for it.
//!
//! Whoever is the [`Home`] of it puts it in, once; whoever waits leaves a [`Waiter`], and nobody polls. All handles
//! of this process on a task share a slot, or have slots that are asked for alike. With the last handle it is gone,
//! and its home is told.

pub mod named;
pub mod once;
pub mod signal;

use std::any::Any;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use allhands_common::blob::BlobRef;
use allhands_common::execution::Awaited;
use allhands_common::id::{BatchId, ClusterId};
use allhands_common::segment::{ERROR, FAILED, Segment};
use allhands_scheduler::client::End;
use allhands_store::blobs::Blob;
use bytes::Bytes;

use self::once::{Once, Waiter};
use crate::arrays::whole::Whole;
use crate::keeping::Kept;

/// Brings outcomes: a session, or the worker of an executor.
pub trait Home: fmt::Debug + Send + Sync {
    /// Has the outcome of `promise` put into it when it is there. Said once of a slot.
    fn ask(&self, promise: &Arc<Promise>);

    /// The slot that there is for an outcome; else whether one that is made for it is counted.
    fn find(&self, of: Awaited) -> Result<Arc<Promise>, bool>;

    /// A slot that was asked for is gone without its outcome.
    fn forget(&self, promise: &Promise);

    /// A slot that was counted for a batch is gone.
    fn let_go(&self, batch: BatchId);

    /// Ends the task of `promise`, if it has not ended; whether there is anybody to tell.
    fn cancel(&self, promise: &Promise) -> bool;

    /// Has the long result that is the outcome of `promise` put into it.
    fn fetch(&self, promise: &Arc<Promise>, reference: BlobRef);
}

/// A function of the user's program.
pub trait Function: Any + fmt::Debug + Send + Sync {
    /// The type that it returns, for people.
    fn result_type_name(&self) -> &'static str;
}

/// A call that was not sent, because its result was found here.
pub trait Unsent: Any + fmt::Debug + Send + Sync {
    /// The task that has this result: submitted now, if it was not.
    fn task(&self) -> Awaited;
}

/// The outcome of one task, as far as this process knows it.
pub struct Promise {
    of: Of,
    /// Of which cluster; zero where nobody has said.
    cluster: ClusterId,
    home: Arc<dyn Home>,
    /// Whether the home counts it: it is of one of its own batches.
    counted: bool,
    /// What was called, if that was here.
    function: Option<&'static dyn Function>,
    /// The type that the function returns, if it is the cluster that says so.
    returns: Option<Returned>,
    /// The execution in whose result this one was: the cluster keeps it no longer than that.
    origin: Option<Arc<Self>>,
    /// Whether an `Err` of that is none of its own results.
    flattens: bool,
    /// Whether it comes of itself, or was asked for.
    comes: AtomicBool,
    settled: Once<Settled>,
    /// The long result that the outcome only names, once somebody has asked for its value.
    fetched: OnceLock<Box<Once<Fetched>>>,
}

/// Whose outcome it is.
enum Of {
    /// That of a task.
    Task(Awaited),
    /// That of a call that was not sent, because its result was cached here.
    Unsent(Box<dyn Unsent>),
}

/// A long result, or why it cannot be had.
pub type Fetched = Result<Long, String>;

/// A long result that is here.
#[derive(Debug, Clone)]
pub enum Long {
    /// In a store of this process, with what keeps it there.
    Here(Blob, Option<Kept>),
    /// Lent to this executor by its worker.
    Lent(Arc<Whole>),
}

/// What came of a task.
#[derive(Debug, Clone)]
pub enum Settled {
    /// It has an outcome.
    Outcome(Outcome),
    /// Nothing more will come of it.
    Ended(End),
    /// Nobody knows how to ask for it.
    Homeless,
}

/// An outcome: one row of an outcome segment.
#[derive(Debug, Clone)]
pub struct Outcome {
    pub tag: u16,
    pub codec: u8,
    pub bytes: Bytes,
    /// Where it has no value: the segment of its arguments, and its row there.
    pub arguments: Option<(Bytes, u32)>,
    /// Arrays that values of its segment hold handles on: kept until these are read.
    pub arrays: Arc<[Arc<Whole>]>,
    /// The error that its function returned, as text.
    pub error: Option<Box<str>>,
}

/// The error that the function of a task returned, as its outcome says it.
pub fn error_said(segment: &Segment, row: u32) -> Option<Box<str>> {
    let (_, error) = segment.said(row)?.split_once('\n')?;
    Some(error.into())
}

impl Settled {
    /// Whether it is an error: the task's, or the function's own.
    pub const fn is_error(&self) -> bool {
        match self {
            Self::Outcome(outcome) => outcome.tag == ERROR || outcome.tag == FAILED,
            Self::Ended(_) | Self::Homeless => true,
        }
    }
}

/// The type that a function of another program returns.
#[derive(Debug, Clone)]
pub struct Returned {
    /// Its name there.
    pub name: Arc<str>,
    /// What it is made of, as a hash; 0: not known.
    pub shape: u64,
}

/// What a slot begins with.
#[derive(Debug)]
pub struct Beginning {
    pub of: Awaited,
    pub cluster: ClusterId,
    pub home: Arc<dyn Home>,
    pub function: Option<&'static dyn Function>,
    /// The type that it returns, if the function is not known here.
    pub returns: Option<Returned>,
    pub origin: Option<Arc<Promise>>,
    /// It is what the execution leads to that its origin returns in an `Ok`.
    pub flattens: bool,
    /// Its home counts it.
    pub counted: bool,
    /// Its home puts the outcome in without being asked.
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
            settled: Once::default(),
            fetched: OnceLock::new(),
        })
    }

    /// One of a call that has no task yet.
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

    /// The call that it is of, if that was not sent.
    pub fn unsent_call(&self) -> Option<&dyn Unsent> {
        match &self.of {
            Of::Task(_) => None,
            Of::Unsent(call) => Some(&**call),
        }
    }

    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Whose own `Err` is none of its results.
    pub fn outer(&self) -> Option<&Arc<Self>> {
        self.origin.as_ref().filter(|_| self.flattens)
    }

    pub const fn home(&self) -> &Arc<dyn Home> {
        &self.home
    }

    pub const fn function(&self) -> Option<&'static dyn Function> {
        self.function
    }

    /// The name of the type that its function returns, if it is known.
    pub fn returns(&self) -> Option<&str> {
        let elsewhere = || self.returned_elsewhere().map(|returned| &*returned.name);
        self.function.map(|function| function.result_type_name()).or_else(elsewhere)
    }

    /// The same, if another program has called the function.
    pub fn returned_elsewhere(&self) -> Option<&Returned> {
        self.returns.as_ref().filter(|returned| !returned.name.is_empty())
    }

    /// What came of it, if it is here.
    #[inline]
    pub fn settled(&self) -> Option<&Settled> {
        self.settled.get()
    }

    /// It is here, and whoever waits is told. A second one is dropped.
    pub fn settle(&self, settled: Settled) {
        self.settled.put(settled);
    }

    /// Arrays that its value may hold handles on.
    pub fn arrays(&self) -> &[Arc<Whole>] {
        match self.settled() {
            Some(Settled::Outcome(outcome)) => &outcome.arrays,
            Some(Settled::Ended(_) | Settled::Homeless) | None => &[],
        }
    }

    /// Has its home bring the outcome, if it would not.
    pub fn ask(self: &Arc<Self>) {
        if self.settled().is_none() && !self.comes.swap(true, Ordering::Relaxed) {
            self.home.ask(self);
        }
    }

    /// Whether it comes without being asked (again).
    pub fn comes(&self) -> bool {
        self.comes.load(Ordering::Relaxed)
    }

    /// Leaves `waiter` until the outcome is here, and has it come. What is left when it is, goes at once.
    pub fn tell(self: &Arc<Self>, waiter: Waiter) {
        self.settled.tell(waiter);
        self.ask();
    }

    /// What came of it; `waker` is left if it is not here.
    pub fn poll(self: &Arc<Self>, waker: &Waker) -> Option<&Settled> {
        if self.settled().is_none() {
            // Goes at once if it came meanwhile.
            self.tell(Waiter::Wake(waker.clone()));
        }
        self.settled()
    }
}

impl Promise {
    /// The long result `reference`, which is its outcome's; `waker` is left if it is not here. It is fetched by
    /// the first who asks.
    pub fn poll_long(self: &Arc<Self>, reference: BlobRef, waker: &Waker) -> Option<&Fetched> {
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

    /// A long result that somebody has asked for is here, or cannot be had.
    pub fn put_long(&self, long: Fetched) {
        self.fetched.get_or_init(Box::default).put(long);
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        let asked =
            !self.counted && self.comes.load(Ordering::Relaxed) && self.settled.get().is_none();
        if let Of::Task(of) = self.of {
            if self.counted {
                self.home.let_go(of.task.batch);
            }
            if asked {
                self.home.forget(self);
            }
        }
        // A long way of results in results is let go of step by step, not one inside the other.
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
            // To name its task would submit it.
            Of::Unsent(_) => write!(f, "Promise(unsent, {:?})", self.settled()),
        }
    }
}

/// What an outcome segment of one task says.
pub fn outcome_of(segment: &Bytes) -> Option<Outcome> {
    let segment = Segment::parse(segment.clone()).ok().filter(|segment| segment.tasks() == 1)?;
    let (tag, string) = segment.value(0)?;
    let bytes = segment.bytes().slice_ref(string);
    let (codec, error) = (segment.codec(), error_said(&segment, 0));
    Some(Outcome { tag, codec, bytes, arguments: None, arrays: Arc::default(), error })
}
