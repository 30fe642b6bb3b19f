//! Calls whose results this process finds in the cache itself: nothing is sent. An execution of such a call has no task,
//! until somebody names it: then one is submitted that returns what was found, whatever the cache has by then. Where what
//! was found is long, or holds arrays, the call itself is submitted, and the cluster finds the same result.

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::thread;

use allhands_common::execution::Awaited;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::segment::DONE;
use allhands_session::arrays::whole;
use allhands_session::promise::{Outcome, Promise, Settled, Unsent};
use serde::de::DeserializeOwned;

use super::Execution;
use super::home::Ties;
use crate::cluster::Cluster;
use crate::function::delayed::Encoded;
use crate::function::delayed::{Delayed, Made};
use crate::function::entry;
use crate::payload::{Arguments, Codec, decode_received};

/// Arguments of a call that was not sent are freed by another thread from this length on.
const LONG_BYTES: usize = 16 << 20;

/// A call that was not sent.
#[derive(Debug)]
pub(crate) struct Remembered {
    cluster: Cluster,
    /// Only where what was found is not all of its result.
    call: Option<Made>,
    found: Outcome,
    /// Its execution in the cluster, once somebody has asked for its task.
    submitted: OnceLock<Option<Arc<Promise>>>,
}

impl Unsent for Remembered {
    fn task(&self) -> Awaited {
        let submit = || {
            if let Some(call) = &self.call {
                return self.cluster.send(&call.encoded()).ok();
            }
            let (entry, arguments) = (entry::of_return(), &as_argument(&self.found)?);
            let call = Encoded { entry, arguments, patch: None, named: &[], needs: &[] };
            self.cluster.send(&call).ok()
        };
        match self.submitted.get_or_init(submit) {
            Some(promise) => promise.of(),
            // The session has ended: nobody will find this one, as nobody would find any other.
            None => Awaited { task: TaskId { batch: BatchId::default(), index: 0 }, follow: false },
        }
    }
}

impl Remembered {
    /// The call whose outcome is in `promise`, if it was not sent.
    fn of(promise: &Promise) -> Option<&Self> {
        let call: &dyn Any = promise.unsent_call()?;
        call.downcast_ref()
    }

    /// What was found, unless that is long.
    fn value<T: DeserializeOwned>(&self) -> Option<T> {
        let Outcome { tag, codec, bytes, arrays, .. } = &self.found;
        let codec = Codec::from_byte(*codec).filter(|_| *tag == DONE)?;
        whole::near(arrays, || decode_received(codec, bytes)).ok()
    }
}

/// Whether what was found is all of a result, and can be passed on as it is.
fn is_all(found: &Outcome) -> bool {
    found.tag == DONE && found.arrays.is_empty() && Codec::from_byte(found.codec).is_some()
}

fn as_argument(found: &Outcome) -> Option<Arguments> {
    Arguments::written(Codec::from_byte(found.codec)?, &found.bytes).ok()
}

/// Nobody needs this call any more. To give back the pages of a long vector takes half as long as to hash it: nobody waits for
/// that.
fn let_go(call: Made) {
    if call.encoded().arguments.bytes() >= LONG_BYTES {
        // Where no thread can be made it goes here.
        _ = thread::Builder::new().name("allhands-free".into()).spawn(move || drop(call));
    }
}

/// The values of executions, if each is of a call that was not sent: they can be written as they are.
pub(super) fn values<'a, T: DeserializeOwned>(
    promises: impl Iterator<Item = &'a Arc<Promise>>,
) -> Option<Vec<T>> {
    let values: Option<Vec<T>> = promises.map(|promise| Remembered::of(promise)?.value()).collect();
    values.filter(|values| !values.is_empty())
}

/// The execution of a call whose result is in the cache of this process; or the call, if it has to be sent.
#[expect(clippy::result_large_err, reason = "it is no error, and is sent at once")]
pub(super) fn recall<R>(call: Delayed<R>, cluster: &Cluster) -> Result<Execution<R>, Delayed<R>> {
    let key = call.encoded().key();
    let session = cluster.session();
    let of_cluster = cluster.data().cluster();
    let found = key.and_then(|key| session.recall(of_cluster, call.recalled()?, &key));
    let Some(found) = found else { return Err(call) };
    let function = call.entry();
    let home = Arc::clone(cluster.session());
    let (cluster, submitted) = (cluster.clone(), OnceLock::new());
    let ties = Ties::to(cluster.clone());
    let outcome = Settled::Outcome(found.clone());
    let mut call = Some(call.into_made());
    if is_all(&found) {
        call.take().into_iter().for_each(let_go);
    }
    let remembered = Remembered { cluster, call, found, submitted };
    let promise = Promise::unsent(Box::new(remembered), (of_cluster, home, function));
    promise.settle(outcome);
    Ok(Execution::new(promise, ties))
}
