//! Hooks for an interpreter's extension module. Not part of the public API.
//!
//! An extension has one Rust function that runs all functions of its language. Each of these is an [`alias`] of it.

use std::sync::Arc;

use allhands_common::codec;
use allhands_common::settings::CACHE_STEP;
use allhands_session::arrays::mapping;
use allhands_session::session::program::SCRIPT;
use allhands_session::session::thread;
use serde::de::DeserializeOwned;

pub use crate::execution::watch::Watch;
pub use crate::function::entry::listed::stand_in;
pub use allhands_common::settings::CacheStep;
pub use allhands_executor::is_executor;
pub use allhands_executor::tasks::retire;
pub use allhands_session::session::program::Script;
pub use allhands_store::in_place::Copies;

use crate::cluster::{self, Cluster};
use crate::enter::ThisProgram;
use crate::entered;
use crate::error::{Error, Result};
use crate::function::Args;
use crate::function::delayed::Delayed;
use crate::function::entry::{self, Entry, listed};
use crate::function::registry::Task;
use crate::shared::Shared;

/// The function that `sample` calls, under the name and with the policy of `task`. It is never freed.
pub fn alias<R>(sample: &Delayed<R>, task: Task) -> &'static Entry {
    listed::alias(sample.entry(), task)
}

/// The function that `sample` calls.
pub fn entry_of<R>(sample: &Delayed<R>) -> &'static Entry {
    sample.entry()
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
pub fn list(function: &'static Entry, other: &'static Entry) {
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

/// A call of `function`, whose executor has the variables `env`.
pub fn call<R: DeserializeOwned>(
    function: &'static Entry,
    arguments: &impl Args,
    env: Arc<[(String, String)]>,
) -> Delayed<R> {
    Delayed::new(function, |writer| arguments.put(writer)).patched(|patch| patch.env = Some(env))
}

/// A copy of `bytes` among `copies`, as a file in place.
///
/// # Errors
/// As [`Copies::put`].
pub fn copy(copies: &Copies, bytes: &[u8]) -> Result<Shared<[u8]>> {
    let file = Arc::new(copies.put(bytes).map_err(Error::data)?);
    Shared::new(mapping::Mapping::in_place(file)?, 0, &[bytes.len() as u64])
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
