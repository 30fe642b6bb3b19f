//! Waiting in tests. Nothing sleeps for a fixed time: what is awaited is looked at until it is there.
//!
//! This crate imports none of ours, so the tests of every part may use it.

use std::time::{Duration, Instant};

/// The limit of every wait: far more than anything takes on an idle machine.
pub const BOUND: Duration = Duration::from_secs(60);

/// What a look returns: whether the time has come, or what it has found.
pub trait Look<T> {
    fn found(self) -> Option<T>;
}

impl Look<()> for bool {
    fn found(self) -> Option<()> {
        self.then_some(())
    }
}

impl<T> Look<T> for Option<T> {
    fn found(self) -> Self {
        self
    }
}

/// Looks until `look` finds something.
///
/// # Panics
/// After [`BOUND`], with `what`.
#[track_caller]
pub fn eventually<T, L: Look<T>>(what: &str, look: impl FnMut() -> L) -> T {
    let Some(found) = within_bound(look) else { panic!("not within {BOUND:?}: {what}") };
    found
}

/// Like [`eventually`], while the other tasks of the runtime go on.
///
/// # Panics
/// After [`BOUND`], with `what`.
pub async fn eventually_async<T, L: Look<T>>(what: &str, mut look: impl AsyncFnMut() -> L) -> T {
    for pause in pauses() {
        match tokio::time::timeout(BOUND, look()).await.ok().and_then(L::found) {
            Some(found) => return found,
            None => tokio::time::sleep(pause).await,
        }
    }
    panic!("not within {BOUND:?}: {what}")
}

/// Like [`eventually`], for a caller that reports the failure itself.
#[expect(clippy::disallowed_methods, reason = "other processes cannot be waited for")]
pub fn within_bound<T, L: Look<T>>(mut look: impl FnMut() -> L) -> Option<T> {
    pauses().find_map(|pause| {
        look().found().or_else(|| {
            std::thread::sleep(pause);
            None
        })
    })
}

/// The pauses between looks, until the bound. They grow, since a look may start a process.
fn pauses() -> impl Iterator<Item = Duration> {
    let (start, [least, most]) = (Instant::now(), [1, 20].map(Duration::from_millis));
    let waited = std::iter::repeat_with(move || start.elapsed());
    waited.take_while(|waited| *waited < BOUND).map(move |waited| (waited / 10).clamp(least, most))
}
