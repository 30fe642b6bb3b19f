//! Refuses a call that shares a changed [static](crate::statics) with its program.

use allhands_common::function::FunctionName;
use allhands_common::options::process::surroundings;
use allhands_executor::is_executor;

use crate::function::entry::Entry;
use crate::function::registry::state_of;
pub(crate) use crate::statics::record as record_statics;
use crate::statics::{Side, Statics, Used};

/// Checks a call before the program sends it. Its tasks will have run `initializer`.
///
/// # Errors
/// The program has changed a static that the function uses.
pub(crate) fn check_before_call(
    entry: &'static Entry,
    initializer: Option<FunctionName>,
) -> Result<(), String> {
    let statics = Statics::get().filter(|_| !is_executor());
    let Some(name) = statics.and_then(|it| find_changed(it, entry, Side::Program, initializer))
    else {
        return Ok(());
    };

    Err(format!(
        "the program has changed the static `{name}`, and the task uses it, but would find its \
         initial value: pass the value as an argument, capture it, or set it in an `initializer`. \
         {}",
        exemption_advice(name)
    ))
}

#[inline]
pub(super) fn check_after_task(entry: &'static Entry) -> Option<String> {
    lost_static(Statics::get()?, entry)
}

fn lost_static(statics: &'static Statics, entry: &'static Entry) -> Option<String> {
    // Under `n_jobs(1)`, a task has the program's own statics.
    if !is_executor() {
        return None;
    }
    let initializer = surroundings().initializer.as_ref().map(|it| it.function);
    let name = find_changed(statics, entry, Side::Task, initializer)?;

    Some(format!(
        "a task has changed the static `{name}`, and the program uses it, but would never see the \
         change: return the value instead, or combine the values with `reduce`. {}",
        exemption_advice(name)
    ))
}

fn find_changed(
    statics: &'static Statics,
    entry: &'static Entry,
    side: Side,
    initializer: Option<FunctionName>,
) -> Option<&'static str> {
    let known = &state_of(entry).statics;
    if known.contested.get().is_none() && statics.are_plainly_unchanged() {
        return None;
    }

    let contested =
        known.contested.get_or_init(|| statics.contested_by(code_of(entry), code_of_record));

    // What an initializer uses, each process sets up for itself.
    let none = Used::default();
    let prepared = initializer.and_then(|name| Entry::resolve(name).ok()).map_or(&none, |entry| {
        state_of(entry).statics.used.get_or_init(|| statics.used_by(code_of(entry), code_of_record))
    });
    statics.find_changed(contested, side, prepared)
}

fn exemption_advice(path: &str) -> String {
    let name = path.rsplit("::").next().unwrap_or(path);
    format!("If each process may have its own, write `allhands::exempt!(static {name});`")
}

fn code_of(entry: &Entry) -> usize {
    entry.call() as usize
}

fn code_of_record(address: usize) -> Option<usize> {
    Entry::at_address(address).map(code_of)
}
