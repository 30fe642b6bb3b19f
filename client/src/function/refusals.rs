//! Refuses a call whose result would differ from that of a thread, because of state that does not
//! travel: statics and [locks](crate::payload::locks).

#[cfg(not(allhands_threads))]
mod of_statics;

/// Threads share their statics, so no change is lost.
#[cfg(allhands_threads)]
mod of_statics {
    use allhands_common::function::FunctionName;

    use crate::function::entry::Entry;

    pub(crate) const fn record_statics(_: &[&str], _: usize) {}

    pub(crate) const fn check_before_call(
        _: &Entry,
        _: Option<FunctionName>,
    ) -> Result<(), String> {
        Ok(())
    }

    pub(super) const fn check_after_task(_: &Entry) -> Option<String> {
        None
    }
}

pub(crate) use of_statics::{check_before_call, record_statics};

use super::entry::Entry;
use crate::payload::locks;

/// Why the result of the function that has just run on this thread must not count.
#[inline]
pub(crate) fn after_task(entry: &'static Entry) -> Option<String> {
    locks::take_lost_change().or_else(|| of_statics::check_after_task(entry))
}
