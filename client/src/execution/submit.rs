//! Submitting a single call: choosing its batch, and storing its long arguments.

use std::any::Any;
use std::ptr;
use std::sync::{Arc, OnceLock};

use allhands_common::blob::BlobRef;
use allhands_common::execution::Awaited;
use allhands_common::segment::argument_tag;
use allhands_executor as executor;
use allhands_executor::surroundings;
use allhands_scheduler::client::Purpose;
use allhands_session::keep_alive::KeepAlive;
use allhands_session::promise::{Beginning, Promise};
use allhands_session::session::needs::ChunkNeeds;
use allhands_session::session::submits::{Key, Submission, SubmitRefusal};
use allhands_session::session::writer::STORED_SHARE;
use serde::de::DeserializeOwned;

use super::Execution;
use super::cache_hit;
use super::home;
use crate::cluster::Cluster;
use crate::error::unknown;
use crate::error::{Error, ErrorKind, Finished, Reason, Result, RunError, error_of_end};
use crate::function::delayed::{Delayed, Encoded, Patch};
use crate::function::entry::Entry;
use crate::lift::{Lifted, Lifting};

/// A longer argument is stored once, as for a `Parallel`.
const LIFTED_BYTES_MIN: usize = 1 << 20;

/// Submitted calls share a batch if they have the same function and options.
#[derive(Debug, Clone)]
struct BatchKey {
    entry: &'static Entry,
    patch: Option<Patch>,
}

impl Key for BatchKey {
    fn is_same(&self, other: &dyn Key) -> bool {
        let other: &dyn Any = other;
        other
            .downcast_ref::<Self>()
            .is_some_and(|other| ptr::eq(self.entry, other.entry) && self.patch == other.patch)
    }

    fn group(&self) -> Option<&str> {
        let said = self.patch.as_ref().and_then(|patch| patch.group.as_deref());
        let of_parallel = || self.patch.as_ref()?.base.as_ref()?.policy.group.as_deref();
        said.or_else(|| self.entry.task()?.policy.group).or_else(of_parallel)
    }

    fn call(&self) -> Option<&OnceLock<u32>> {
        self.patch.as_ref()?.call()
    }

    fn to_box(&self) -> Box<dyn Key> {
        Box::new(self.clone())
    }
}

fn fail(reason: Reason) -> Error {
    RunError::new(reason, Finished::default()).into()
}

impl<R: DeserializeOwned> Delayed<R> {
    /// Submits the call, and returns its [`Execution`] without waiting for the result.
    ///
    /// The call goes to [`Cluster::from_env`](crate::Cluster::from_env), or to the cluster of the
    /// [`Memory`](crate::Memory) that made it.
    ///
    /// The call runs even if nothing waits for it, but only while the program runs. End the program
    /// with [`Cluster::wait_all`], or submit to a [`Cluster::detached`] job.
    ///
    /// ```no_run
    /// # use allhands::delayed;
    /// # fn heavy(n: u64) -> u64 { n }
    /// let one = delayed(heavy)(1).submit()?;
    /// let other = delayed(heavy)(2).retries(3).submit()?;
    /// println!("{}", one.result()? + other.result()?);
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// # Blocking
    ///
    /// Once the program has joined its cluster, `submit` blocks only under back pressure:
    ///
    /// * while many or large calls are waiting for the cluster to accept them;
    /// * while 65,536 calls that cannot share a batch are unfinished. Each key of `defer` and each
    ///   time of `start_at` needs its own batch;
    /// * in a task, while 65,536 of its calls are unfinished. The task frees its slot meanwhile.
    ///
    /// # Errors
    /// The cluster is unavailable, or the call cannot be sent.
    pub fn submit(mut self) -> Result<Execution<R>> {
        let cluster = self.take_cluster();
        submit(self, cluster.as_ref())
    }
}

impl Cluster {
    /// Submits a call to this cluster. See [`Delayed::submit`].
    ///
    /// # Errors
    /// The session has ended, or the call cannot be sent.
    pub fn submit<R: DeserializeOwned>(&self, call: Delayed<R>) -> Result<Execution<R>> {
        submit(call, Some(self))
    }

    /// Waits for all calls that this session has submitted singly, and for all calls that tasks
    /// have made.
    ///
    /// Call this at the end of a program. Otherwise unfinished calls are cancelled when the program
    /// ends.
    ///
    /// ```no_run
    /// use allhands::{Cluster, delayed};
    ///
    /// # fn notify(whom: String) {}
    /// let cluster = Cluster::from_env()?;
    /// cluster.submit(delayed(notify)("Ann".into()))?;
    /// cluster.wait_all()?; // last in the program
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// # Errors
    /// The session has ended, or no leader has reported on its tasks for 30 s. Failed tasks are not
    /// an error here.
    pub fn wait_all(&self) -> Result<()> {
        self.session().wait_all().map_err(unknown)
    }

    /// Cancels this session's job, without waiting.
    ///
    /// All its calls, and the calls that their tasks have made, end as
    /// [`Cancelled`](crate::Cause::Cancelled). So do calls that are submitted later. Other sessions
    /// have their own jobs, and are not affected.
    pub fn cancel(&self, reason: impl Into<String>) {
        self.session().cancel_job(reason.into());
    }

    /// Cancels the unfinished calls in the [`group`](Delayed::group) `name`, from this session and
    /// from its tasks.
    ///
    /// Calls that are submitted to the group later run normally. A call that is shared through
    /// [`memo`](Delayed::memo) or [`defer`](Delayed::defer) keeps running for its other callers.
    pub fn cancel_group(&self, name: &str) {
        self.session().cancel_group(name);
    }
}

pub(super) fn submit<R>(mut call: Delayed<R>, on: Option<&Cluster>) -> Result<Execution<R>> {
    if let Some(source) = call.take_error() {
        return Err(fail(Reason::Argument { index: 0, source }));
    }
    call.validate(on);
    if call.encoded().key().is_some() && !executor::is_executor() {
        let cluster = home::cluster(on)?;
        call = match cache_hit::recall(call, &cluster) {
            Ok(execution) => return Ok(execution),
            Err(call) => call,
        };
    }
    let call = call.into_untyped();
    let (promise, keep_alive) = home::submit(&call.encoded(), on)?;
    Ok(Execution::new(promise, keep_alive))
}

impl Cluster {
    /// Sends a call.
    pub(super) fn send(&self, call: &Encoded<'_>) -> Result<Arc<Promise>> {
        let (session, data) = (self.session(), self.data());
        for named in call.needs {
            let theirs = named.promise.cluster();
            if theirs != data.cluster() && theirs != Default::default() {
                let (execution, cluster) = (named.promise.of().task, theirs);
                return Err(Error::new(ErrorKind::OtherExecution { execution, cluster }));
            }
        }
        if let Purpose::Attach(job) = session.purpose() {
            return Err(Error::new(ErrorKind::OthersJob { job }));
        }
        call.named.iter().try_for_each(|named| data.provide(&named.mapping))?;
        let lifted = match call.arguments.bytes() > LIFTED_BYTES_MIN {
            true => {
                Some(Lifting::new(Some(LIFTED_BYTES_MIN)).lift(data, call.arguments, call.entry)?)
            }
            false => None,
        };
        let long: Vec<BlobRef> = lifted.iter().flat_map(Lifted::references).collect();
        let held = lifted.as_ref().map_or(&[][..], |lifted| &lifted.keep_alives);
        session.entrust(call.named, (&long, held))?;
        let is_told = data.data_plane().is_some() && (!call.named.is_empty() || lifted.is_some());
        let maps = is_told.then(|| ChunkNeeds::of(call.named, long));
        let mut keep_alives: Vec<KeepAlive> =
            call.named.iter().map(|named| Arc::clone(&named.mapping) as _).collect();
        let (mut stand_ins, mut stored_bytes) = (call.arguments.stand_ins(), 0);
        let strings: Vec<&[u8]> = match &lifted {
            Some(lifted) => {
                keep_alives.extend(lifted.keep_alives.iter().cloned());
                (stand_ins, stored_bytes) = (lifted.which, lifted.stored_bytes / STORED_SHARE);
                lifted.strings.iter().map(|string| &**string).collect()
            }
            None => call.arguments.iter().collect(),
        };
        let entry = call.entry;
        let name = call.function()?;
        let key = BatchKey { entry, patch: call.patch.cloned() };
        let submission = Submission {
            key: &key,
            codec: call.arguments.codec().byte(),
            tag: argument_tag(0, stand_ins),
            strings: &strings,
            needs: call.needs,
            maps,
            stored_bytes,
        };
        let (home, of_cluster) = (Arc::clone(session), data.cluster());
        let make = |task| {
            Promise::new(Beginning {
                of: Awaited { task, follow: false },
                cluster: of_cluster,
                home,
                returns: None,
                function: Some(entry),
                origin: None,
                flattens: false,
                counted: true,
                comes: true,
            })
        };
        let spec = || call.spec(name, surroundings::environment(data.data_plane().is_some()));
        session.take_call(submission, keep_alives, spec, make).map_err(|untaken| match untaken {
            SubmitRefusal::Ended(end) => {
                error_of_end(&end).unwrap_or_else(|| Error::new(ErrorKind::Closed))
            }
            SubmitRefusal::TooManyNamed { named, limit } => {
                Error::new(ErrorKind::TooManyNamed { function: entry.label(), named, limit })
            }
            SubmitRefusal::TooLong { bytes, limit } => {
                let what = format!("the call of {}: its arguments", entry.label());
                fail(Reason::TooLarge { what, bytes, limit })
            }
        })
    }
}
