//! This process's state for each function: its `#[task]` attribute, its cache settings, and where
//! it was passed to `delayed`. There is one state for each `Entry`. States are never freed, because
//! functions are few and live as long as the program.

use std::cell::Cell;
use std::collections::HashMap;
use std::panic::Location;
use std::sync::OnceLock;

use allhands_common::function::FunctionName;
use allhands_common::policy::Function;
use allhands_portable::sync::RwLock;

use crate::backend::task;
use crate::function::entry::Entry;
use crate::function::registry::{CacheSettings, Task, find_task};
use crate::payload::Codec;
use crate::payload::shape::Shape;
#[cfg(not(allhands_threads))]
use crate::statics::{Contested, Used};

/// This process's state for one function.
#[derive(Debug)]
pub(crate) struct FunctionState {
    task: Option<&'static Task>,
    /// The settings from `#[task(cache)]`.
    cache_settings: Option<CacheSettings>,
    codec: Codec,
    result_shape: OnceLock<Shape>,
    call_site: OnceLock<&'static Location<'static>>,
    #[cfg(not(allhands_threads))]
    pub(crate) statics: StaticsOfFunction,
}

/// What the function's code has to do with statics. It is read when it is first needed.
#[cfg(not(allhands_threads))]
#[derive(Debug, Default)]
pub(crate) struct StaticsOfFunction {
    pub(crate) contested: OnceLock<Contested>,
    pub(crate) used: OnceLock<Used>,
}

impl FunctionState {
    fn new(entry: &'static Entry) -> Self {
        let task = entry.generating_task().or_else(|| find_task(entry.type_id()));
        entry.result_type.register_echo();
        let codec = entry.codec();
        let result_shape = OnceLock::new();
        let call_site = OnceLock::new();
        let state = Self {
            task,
            cache_settings: None,
            codec,
            result_shape,
            call_site,
            #[cfg(not(allhands_threads))]
            statics: StaticsOfFunction::default(),
        };
        Self { cache_settings: CacheSettings::for_task(&state, entry), ..state }
    }

    /// The `#[task]` on the function.
    pub(crate) const fn task(&self) -> Option<&'static Task> {
        self.task
    }

    /// The settings from `#[task(cache)]`.
    pub(crate) const fn cache_settings(&self) -> Option<&CacheSettings> {
        self.cache_settings.as_ref()
    }

    /// The codec for the function's arguments and results.
    #[inline]
    pub(crate) const fn codec(&self) -> Codec {
        self.codec
    }

    /// The structure of the function's result type, computed on first use. `entry` must be this
    /// function's entry.
    pub(crate) fn result_shape(&self, entry: &Entry) -> Shape {
        *self.result_shape.get_or_init(entry.result_type.shape)
    }

    /// Whether another build may have cached a result of a different type under the same key. That
    /// requires `#[task]`, because the keys of other functions change with every build.
    pub(crate) fn may_have_stale_results(&self, entry: &Entry) -> bool {
        self.task.is_some()
            && self.codec == Codec::Described
            && !self.result_shape(entry).detects_all_changes
    }

    /// Records the first place where `delayed` was called with the function.
    #[inline]
    pub(crate) fn set_call_site(&self, call_site: &'static Location<'static>) {
        if self.call_site.get().is_none() {
            self.call_site.get_or_init(|| call_site);
        }
    }

    /// Where the function was first passed to `delayed`.
    pub(crate) fn call_site(&self) -> Option<&'static Location<'static>> {
        self.call_site.get().copied()
    }
}

/// Describes a function for a batch's spec.
pub(crate) fn function_spec(entry: &'static Entry, name: FunctionName, label: String) -> Function {
    // The shape lets another program check the result type before decoding. Only bincode needs that
    // check, and never for calls that a task submits, whose results no other program reads.
    let state = state_of(entry);
    let needs_shape = state.codec == Codec::Bincode && !task::is_running();
    let return_type_hash = if needs_shape { state.result_shape(entry).digest.to_u64() } else { 0 };
    Function {
        name,
        label,
        return_type_name: entry.truncated_result_type_name().to_owned(),
        return_type_hash,
    }
}

thread_local! {
    /// The function that this thread used last.
    static LAST_USED: Cell<Option<(&'static Entry, &'static FunctionState)>> = const { Cell::new(None) };
}

/// This process's state for the function of `entry`.
#[inline]
pub(crate) fn state_of(entry: &'static Entry) -> &'static FunctionState {
    match LAST_USED.get() {
        Some((last, state)) if std::ptr::eq(last, entry) => state,
        _ => get_or_create_state(entry),
    }
}

#[cold]
fn get_or_create_state(entry: &'static Entry) -> &'static FunctionState {
    /// The states by entry address. One function may have an entry in several crates, and each gets
    /// its own state.
    static STATES: RwLock<Option<HashMap<usize, &'static FunctionState>>> = RwLock::new(None);
    let address = (&raw const *entry).addr();
    let find =
        |all: &Option<HashMap<_, _>>| all.as_ref().and_then(|all| all.get(&address).copied());

    let existing = find(&STATES.read());
    let state = existing.unwrap_or_else(|| {
        let made = FunctionState::new(entry);
        let mut all = STATES.write();
        all.get_or_insert_default().entry(address).or_insert_with(|| Box::leak(Box::new(made)))
    });
    LAST_USED.set(Some((entry, state)));
    state
}
