//! How the results of a function are cached, and the keys of its calls.
//!
//! ```text
//! function = blake3-derive-key("allhands 2026 cached function",
//!                namespace | name | version | instance, each after its length u64 LE
//!                | shape of the result u128 LE)
//! key      = blake3-derive-key("allhands 2026 cached call",
//!                function | canonical form of each argument)
//! ```
//! `payload/canonical.rs` explains each part. Unless the attribute says otherwise, the version is
//! `SOURCE@CODE`: the digest of the function's tokens, and the id of its [`Code`]. Releases up to
//! 0.1.5 had only the first part.

use std::sync::LazyLock;

use allhands_common::caching::{CacheKey, Caching, RUN_PREFIX};
use blake3::hazmat::{ContextKey, HasherExt, hash_derive_key_context};

use crate::backend::process::this_build;
use crate::function::entry::Entry;
use crate::function::registry::code::{self, Code, PROMISED_PREFIX};
use crate::function::registry::state::{FunctionState, state_of};
use crate::function::registry::{TASKS, Task, TaskCaching, Version};
use crate::payload::Codec;

/// The cache settings of a function.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CacheSettings {
    pub(crate) caching: Caching,
    /// A bit for each argument that is left out of the key.
    pub(crate) ignored_arguments_mask: u8,
    /// Whether a cached result must be checked against its type, because the type may change
    /// without changing the key.
    pub(crate) may_be_stale: bool,
    /// What the results belong to. `None` if no other code's results can be found.
    pub(crate) code: Option<Code>,
    /// The function's hash, which is the first input of every key.
    function_hash: [u8; 32],
    signature: Signature,
}

/// What a function's hash covers besides the names in [`Caching`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Signature {
    /// Tells apart functions that have the same name.
    instance: &'static str,
    result_type: Vec<u8>,
}

impl Signature {
    fn function_hash(&self, caching: &Caching, version: &str) -> [u8; 32] {
        let texts = [&caching.namespace, &caching.function, version, self.instance];
        function_hasher(texts).update(&self.result_type).finalize().into()
    }
}

impl CacheSettings {
    /// The settings from `#[task(cache)]`, if the task has them.
    pub(super) fn for_task(state: &FunctionState, entry: &'static Entry) -> Option<Self> {
        let declared = state.task()?.caching.as_ref()?;
        Self::new(entry, state, Some(declared), declared.namespace, declared.max_age_ms)
    }

    /// Builds the cache settings for any function. A `namespace` or `max_age_ms` of `None` falls
    /// back to the function's `#[task]`.
    pub(crate) fn with_overrides(
        entry: &'static Entry,
        namespace: Option<&str>,
        max_age_ms: Option<u64>,
    ) -> Option<Self> {
        let state = state_of(entry);
        let declared = state.task().and_then(|task| task.caching.as_ref());
        let namespace =
            namespace.or_else(|| declared.map(|declared| declared.namespace)).unwrap_or_default();
        let max_age_ms = max_age_ms.or_else(|| declared.and_then(|declared| declared.max_age_ms));
        Self::new(entry, state, declared, namespace, max_age_ms)
    }

    /// The cache settings of a function in the named run named `run`. `shared` describes the inputs
    /// that all its calls have in common.
    pub(crate) fn for_named_run(
        run: &str,
        keep_ms: u64,
        function: String,
        version: String,
        shared: &str,
    ) -> Self {
        let namespace = format!("{RUN_PREFIX}{run}");
        let max_age_ms = Some(keep_ms);
        Self {
            function_hash: function_hasher([&namespace, &function, &version, shared])
                .finalize()
                .into(),
            caching: Caching { function, version, namespace, max_age_ms, refresh: false },
            ignored_arguments_mask: 0,
            may_be_stale: false,
            code: None,
            signature: Signature::default(),
        }
    }

    /// Returns `None` if the function's version cannot be determined.
    fn new(
        entry: &'static Entry,
        state: &FunctionState,
        declared: Option<&TaskCaching>,
        namespace: &str,
        max_age_ms: Option<u64>,
    ) -> Option<Self> {
        let task = state.task();
        let collision = task.map_or(KeyCollision::None, KeyCollision::detect);
        let chosen = match collision {
            KeyCollision::SamePath => Version::Program,
            KeyCollision::None | KeyCollision::SameName => {
                declared.map_or(Version::Code, |declared| declared.version)
            }
        };

        let mut code = None;
        let version = match (task, chosen) {
            (Some(task), Version::Code) => {
                let (kind, id) = code::id_of(task)?;
                code = Some(kind);
                format!("{:032x}@{id:032x}", task.digest.0)
            }
            (Some(task), Version::Digest) => format!("{:032x}", task.digest.0),
            (_, Version::Number { number, depends_on }) => {
                code = Some(Code::Promised);
                let others = depends_on.map(|others| format!("+{:032x}", others.0));
                format!("{PROMISED_PREFIX}{number}{}", others.unwrap_or_default())
            }
            (None, Version::Code | Version::Digest) | (_, Version::Program) => {
                let name = entry.name().ok()?;
                format!("{}+{:x}", this_build()?.program, name.offset)
            }
        };

        let function = match task {
            Some(task) => task.name.to_owned(),
            None => entry.label(),
        };
        // All instances of a generic function share one `#[task]`.
        let instance = match task {
            Some(task) if task.functions.is_empty() => entry.type_name(),
            Some(task) if collision == KeyCollision::SameName => (task.path)(),
            _ => "",
        };
        let shape = state.result_shape(entry);
        let mut result_type = Vec::from(shape.digest.to_bytes());
        if !shape.trusts_old_results && state.codec() == Codec::Described {
            result_type.push(1);
        }
        let signature = Signature { instance, result_type };

        let namespace = namespace.to_owned();
        let caching = Caching { function, version, namespace, max_age_ms, refresh: false };
        Some(Self {
            ignored_arguments_mask: declared.map_or(0, |declared| declared.ignored),
            may_be_stale: chosen != Version::Program && state.may_have_stale_results(entry),
            code,
            function_hash: signature.function_hash(&caching, &caching.version),
            signature,
            caching,
        })
    }

    /// The settings that the same function has in another `version`.
    pub(crate) fn in_version(&self, version: &str) -> Self {
        Self {
            function_hash: self.signature.function_hash(&self.caching, version),
            caching: Caching { version: version.to_owned(), ..self.caching.clone() },
            ..self.clone()
        }
    }

    /// Differs between any two functions, and between their versions.
    pub(crate) fn identity(&self) -> CacheKey {
        self.cache_key(self.caching.version.as_bytes())
    }

    /// The key of a call, from its `arguments` in canonical form.
    pub(crate) fn cache_key(&self, arguments: &[u8]) -> CacheKey {
        static CONTEXT: LazyLock<ContextKey> =
            LazyLock::new(|| hash_derive_key_context("allhands 2026 cached call"));
        let mut hasher = blake3::Hasher::new_from_context_key(&CONTEXT);
        hasher.update(&self.function_hash);
        hasher.update(arguments);
        CacheKey(hasher.finalize().into())
    }
}

/// Whether the program has another task that would get the same cache keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum KeyCollision {
    None,
    /// Another task has the same name, which happens with tasks that are nested in different
    /// functions. The full paths tell the tasks apart.
    SameName,
    /// Another task has the same name and path, which happens with tasks in different blocks of one
    /// function. Only their offsets in this executable tell the tasks apart.
    SamePath,
}

impl KeyCollision {
    fn detect(task: &Task) -> Self {
        let version = |task: &Task| match task.caching.as_ref().map(|it| it.version) {
            None | Some(Version::Code | Version::Digest) => Err(task.digest),
            Some(own) => Ok(own),
        };
        let is_twin = |other: &&Task| {
            !std::ptr::eq(*other, task)
                && other.name == task.name
                && version(other) == version(task)
        };
        let kind = |twin: &Task| {
            if (twin.path)() == (task.path)() { Self::SamePath } else { Self::SameName }
        };
        TASKS.iter().filter(is_twin).map(kind).max().unwrap_or(Self::None)
    }
}

fn function_hasher(texts: [&str; 4]) -> blake3::Hasher {
    let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 cached function");
    for text in texts {
        hasher.update(&(text.len() as u64).to_le_bytes());
        hasher.update(text.as_bytes());
    }
    hasher
}
