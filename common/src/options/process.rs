//! What this process was told by the one that has started it.
//!
//! Each description is read once. So a task that changes the environment does not change them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::process::Command;
use std::sync::{LazyLock, OnceLock};

use allhands_variables::PREFIX;

pub use super::encoding::Startup;
use super::released::RawVariables;
use super::{Placement, RunContext, Surroundings};

/// Environment variables by name.
pub type Environment = BTreeMap<OsString, OsString>;

static AT_START: LazyLock<Startup> = LazyLock::new(|| Startup::from_variables(own_variables()));

/// In the fork of a template, this takes the place of the template's own.
static AFTER_FORK: OnceLock<Startup> = OnceLock::new();

/// What a worker has told this executor. The subprocesses of a task see that of their executor, and
/// any other process sees an empty one.
pub fn startup() -> &'static Startup {
    AFTER_FORK.get().unwrap_or_else(|| &AT_START)
}

pub fn surroundings() -> &'static Surroundings {
    &startup().options.surroundings
}

pub fn placement() -> &'static Placement {
    &startup().placement
}

/// What `allhands run` has told this program.
pub fn run_context() -> &'static RunContext {
    static CONTEXT: LazyLock<RunContext> =
        LazyLock::new(|| RunContext::take_from(&mut own_variables()));
    &CONTEXT
}

/// Reads the [`startup`] again in the fork of a template, which has set its own variables.
pub fn reread_after_fork() {
    AFTER_FORK.get_or_init(|| Startup::from_variables(own_variables()));
}

/// Has `command` inherit this process's [`startup`], with a `change`.
pub fn pass_on_changed(command: &mut Command, change: impl FnOnce(&mut Startup)) {
    let mut changed = startup().clone();
    change(&mut changed);

    // Other variables of ours are inherited as they are, since this release may not know them.
    let before = environment(startup().clone().into_variables());
    let after = environment(changed.into_variables());
    for name in before.keys().filter(|name| !after.contains_key(*name)) {
        command.env_remove(name);
    }
    command.envs(after.iter().filter(|(name, value)| before.get(*name) != Some(value)));
}

/// Converts encoded descriptions for a [`Command`].
pub fn environment(variables: RawVariables) -> Environment {
    variables.into_iter().map(|(name, value)| (name.into(), OsString::from_vec(value))).collect()
}

/// Selects our own variables from those of a process, for decoding.
pub fn select_own(all: impl IntoIterator<Item = (OsString, OsString)>) -> RawVariables {
    let select = |(name, value): (OsString, OsString)| {
        let name = name.into_string().ok().filter(|name| name.starts_with(PREFIX))?;
        Some((name, value.into_vec()))
    };
    all.into_iter().filter_map(select).collect()
}

fn own_variables() -> RawVariables {
    select_own(std::env::vars_os())
}
