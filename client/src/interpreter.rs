//! Hooks for an interpreter's extension module. Not part of the public API.
//!
//! An extension has one Rust function that runs all functions of its language. Each of these is an [alias](Function::alias) of it.

use std::marker::PhantomData;
use std::sync::Arc;

use allhands_calls::arrays::mapping;
use allhands_common::codec;
use allhands_common::settings::CACHE_STEP;
use allhands_session::program::SCRIPT;
use allhands_session::thread;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use crate::execution::watch::Watch;
pub use allhands_common::settings::CacheStep;
pub use allhands_common::wire::report::Exit;
pub use allhands_executor::is_executor;
pub use allhands_executor::tasks::retire;
pub use allhands_session::plan::{Plan, exit_with};
pub use allhands_session::program::Script;
pub use allhands_store::in_place::Copies;

use crate::cluster::{self, Cluster};
use crate::enter::ThisProgram;
use crate::entered;
use crate::error::{Error, Result};
use crate::function::delayed::Delayed;
use crate::function::entry::{self, Entry, NotATask, listed};
use crate::function::judge::RetryWhen;
use crate::function::registry::{Task, TaskCaching, TaskPolicy, Version};
use crate::function::{Args, NoCapture, Value};
use crate::payload::Codec;
use crate::shared::Shared;
use crate::source::Digest;

/// A Rust function of the extension that returns `R`, possibly under another name.
#[derive(Debug)]
pub struct Function<R>(&'static Entry, PhantomData<fn() -> R>);

/// What makes a function of the extension one of the interpreter's language.
#[derive(Debug)]
pub struct Alias {
    pub name: String,
    /// A bit for each argument whose executions must end before the task starts.
    pub waits: u8,
    /// How its results are cached, if they are.
    pub cache: Option<Cache>,
}

/// How the results of an [`Alias`] are cached.
#[derive(Debug)]
pub struct Cache {
    pub namespace: String,
    /// A digest of the function's code.
    pub version: u128,
    pub max_age_ms: Option<u64>,
    /// A bit for each argument that is left out of the key.
    pub ignored: u8,
}

impl<R: DeserializeOwned> Function<R> {
    pub fn of<F: crate::Function<A, Ret = R> + NoCapture, A: Args>(function: F) -> Self
    where
        R: Serialize,
    {
        Self(entry::of::<F, A, Value, NotATask>(&function), PhantomData)
    }

    /// This function under another name, which is never freed. `retry_when` judges its errors.
    pub fn alias<K>(&self, alias: Alias, retry_when: impl RetryWhen<R, K>) -> Self {
        let Alias { name, waits: wait, cache } = alias;
        let digest = Digest(cache.as_ref().map_or(0, |cache| cache.version));
        let caching = cache.map(|Cache { namespace, max_age_ms, ignored, .. }| TaskCaching {
            version: Version::Source,
            namespace: namespace.leak(),
            max_age_ms,
            ignored,
        });
        let retry_when = Some(entry::judge_of(&retry_when));
        let policy = TaskPolicy { caching, retry_when, ..TaskPolicy::default() };
        let (name, codec) = (name.leak(), Some(Codec::Bincode));
        let task = Task { name, digest, policy, wait, codec, functions: &[], begin: None };
        Self(listed::alias(self.0, task), PhantomData)
    }

    /// This function with the name, policy and cache keys of `other`. It is never freed.
    pub fn standing_in_for(&self, other: &Self) -> Self {
        Self(listed::stand_in(self.0, other.0), PhantomData)
    }

    /// A call whose executor has the variables `env`.
    pub fn call(&self, arguments: &impl Args, env: Arc<[(String, String)]>) -> Delayed<R> {
        Delayed::new(self.0, |writer| arguments.put(writer)).patched(|patch| patch.env = Some(env))
    }
}

/// The variable that makes a call this step.
pub fn variable_of(step: CacheStep) -> (String, String) {
    (CACHE_STEP.into(), step.value())
}

/// Equal for handles on the same bytes, if these were stored or opened in the same way.
pub fn fingerprint(array: &Shared<[u8]>) -> Vec<u8> {
    let mut bytes = Vec::new();
    // Encoding plain numbers cannot fail.
    _ = codec::encode(&array.place(), &mut bytes);
    bytes
}

/// Lets other processes find `function`, its aliases, the `retry_when` of its task, and `other`. The fourth argument of
/// `function` is the call as text.
pub fn list<R>(&Function(function, _): &Function<R>, &Function(other, _): &Function<R>) {
    let judge = function.task().and_then(|task| task.policy.retry_when).map(|judge| judge.0);
    let function = listed::with_text(function);
    _ = listed::LIST
        .set([entry::of_return(), function].into_iter().chain(judge).chain([other]).collect());
}

/// Sets how executors are started. An embedded cluster passes `arguments` to the interpreter. Only the first call counts.
pub fn describe(script: Script, arguments: Vec<String>) {
    _ = SCRIPT.set(script);
    entered::note(|| arguments);
}

/// Becomes an executor that runs tasks on this thread, if a worker started this process to be one. Returns whether it was.
pub fn enter() -> bool {
    allhands_executor::enter_on_this_thread(&ThisProgram)
}

/// A copy of `bytes` among `copies`, as a file in place.
///
/// # Errors
/// As [`Copies::put`].
pub fn copy(copies: &Copies, bytes: &[u8]) -> Result<Shared<[u8]>> {
    let file = Arc::new(copies.put(bytes).map_err(Error::data)?);
    Shared::new(mapping::Mapping::in_place(file)?, 0, &[bytes.len() as u64])
}

/// A share of the total of the default cluster's job. `None` without a session.
pub fn plan() -> Option<Plan> {
    cluster::shared().as_ref().map(|cluster| cluster.session().plan())
}

/// Ends the callbacks of the default cluster, once the output that has come is printed. Its session goes on.
pub fn stop_listening() {
    let cluster = cluster::shared().clone();
    cluster.iter().for_each(|cluster| cluster.session().listeners.end());
}

/// Makes `cluster` the default cluster.
pub fn adopt(cluster: Cluster) {
    *cluster::shared() = Some(cluster);
}

/// Call this in the child of a fork. It forgets the parent's session without ending it, so the child can start its own.
pub fn forked() {
    std::mem::forget(cluster::shared().take());
    thread::forget_known();
    mapping::forget_live();
}
