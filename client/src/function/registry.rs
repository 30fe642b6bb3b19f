//! The program's `#[task]` functions, and this process's state for each function that it calls.
//!
//! `#[task]` puts a [`Task`] into a [list](crate::collected). `delayed(f)` searches that
//! list by the type of `f` for the attribute's name and policy. What it finds is cached in a
//! `FunctionState`, so consecutive calls of one function cost one pointer comparison each.

mod cached;
pub(crate) mod code;
mod state;

pub(crate) use cached::CacheSettings;
pub(crate) use state::{function_spec, state_of};

use std::any::TypeId;
use std::collections::HashMap;
use std::sync::LazyLock;

use crate::collected;
use crate::function::call::CallOptions;
use crate::function::entry::BeginFn;
use crate::source::Digest;

collected::list! {
    /// All `#[task]` functions of the program.
    pub static TASKS: [Task];
}

/// The data that `#[task(...)]` generates for a function.
#[derive(Debug)]
pub struct Task {
    /// The task's stable name: the path of the function, or `name = "..."`.
    pub name: &'static str,
    /// The digest of the function's source code.
    pub digest: Digest,
    /// Identifies the compilation of the library that has the function, if its results depend on
    /// that alone.
    pub library: Option<Digest>,
    /// The options in the attribute.
    pub options: CallOptions,
    /// The settings from `cache` or `cache(...)` in the attribute. `None` if results are not
    /// cached.
    pub caching: Option<TaskCaching>,
    /// A bit for each argument whose executions must end before the task starts.
    pub wait: u8,
    /// The function's full path, including any enclosing functions.
    pub path: fn() -> &'static str,
    /// Types of the functions that this task applies to. Empty for a generic function.
    pub functions: &'static [TypeId],
    /// For an `async fn`: returns the function that starts a call, if the future is `Send`.
    pub begin: Option<fn() -> Option<BeginFn>>,
}

/// The settings in `#[task(cache(...))]`.
#[derive(Debug, PartialEq, Eq)]
pub struct TaskCaching {
    /// How the function is versioned, as set by `version = 2` or `key = "program"`.
    pub version: Version,
    /// The cache namespace, as set by `namespace = "fx"`.
    pub namespace: &'static str,
    /// The maximum age of a usable result, as set by `max_age = "1h"`.
    pub max_age_ms: Option<u64>,
    /// `ignore(...)`: a bit for each argument that is left out of the key.
    pub ignored: u8,
}

/// How the cache tells versions of a function apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// The version is all the code that the function can run: its library, or else the build.
    Code,
    /// The version is the task's digest, which an interpreter has computed.
    Digest,
    /// An explicit version.
    Number {
        /// The number in the attribute, as in `version = 2`.
        number: u32,
        /// The digest of the sources in `depends_on`.
        depends_on: Option<Digest>,
    },
    /// The hash of the executable: each build is a new version.
    Program,
}

/// The `TypeId` of a function item.
pub const fn type_id_of<F: 'static>(_: &F) -> TypeId {
    TypeId::of::<F>()
}

/// Whether this names a `#[task]` function, generic or not, whose attribute has a cache or a
/// policy.
pub(crate) fn has_options(type_name: &str) -> bool {
    let is_named = |task: &Task| {
        let rest = type_name.trim_start_matches('&').strip_prefix((task.path)());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('<') && rest.ends_with('>'))
    };
    let has_any = |task: &Task| task.caching.is_some() || task.options != CallOptions::UNSET;
    TASKS.iter().any(|task| is_named(task) && has_any(task))
}

/// Finds the `#[task]` of the function with this type.
pub(crate) fn find_task(function: TypeId) -> Option<&'static Task> {
    static BY_TYPE: LazyLock<HashMap<TypeId, &'static Task>> = LazyLock::new(|| {
        let pairs = |task: &'static Task| task.functions.iter().map(move |id| (*id, task));
        TASKS.iter().flat_map(pairs).collect()
    });
    BY_TYPE.get(&function).copied()
}
