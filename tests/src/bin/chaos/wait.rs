//! Waiting for other processes.

use std::time::{Duration, Instant};

/// The timeout of every wait: far longer than anything takes on an idle machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Polls `look` until it returns a value. Fails after `PATIENCE`.
pub(crate) fn eventually<T>(
    mut look: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let began = Instant::now();
    loop {
        if let Some(found) = look()? {
            return Ok(found);
        }
        anyhow::ensure!(began.elapsed() < PATIENCE, "not within {PATIENCE:?}");
        sleep(Duration::from_millis(100));
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "faults last, and other processes cannot be waited for"
)]
pub(crate) fn sleep(time: Duration) {
    std::thread::sleep(time);
}
