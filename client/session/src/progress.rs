//! Tells the user what holds up their calls: in a line, and for a transfer also with a bar.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use allhands_os::sync::{Mutex, MutexGuard};
use allhands_store::in_place::HASHING_WATCHER;
use indicatif::{HumanBytes, ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::notice::notice;

/// A step that takes this long is shown on a terminal. Quicker ones would only be noise.
const PATIENCE: Duration = Duration::from_secs(2);

/// A transfer of more bytes is shown at once, and also in a log.
pub(crate) const LARGE_TRANSFER_BYTES: u64 = 32 << 20;

/// How many bars are on the screen.
static SHOWN_BARS: AtomicUsize = AtomicUsize::new(0);

/// A step that is under way, until this is dropped.
#[derive(Debug)]
pub(crate) struct Progress {
    step: Arc<Step>,
    /// Dropping it ends the thread that waits to show the step.
    _timer: Sender<()>,
}

#[derive(Debug)]
struct Step {
    /// `None` once it is printed, or the step is over.
    line: Mutex<Option<String>>,
    bar: Option<ProgressBar>,
}

impl Progress {
    /// Begins a step whose length is unknown.
    pub(crate) fn begin(line: impl Into<String>) -> Self {
        Self::new(line.into(), None, patience())
    }

    /// Begins a transfer of `bytes`, with `name` beside its bar.
    pub(crate) fn begin_transfer(line: String, name: &'static str, bytes: u64) -> Self {
        let template = "allhands: sending {msg} {bar:20} {bytes}/{total_bytes}";
        let style =
            ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::hidden());
        Self::new(line, Some(bar.with_style(style).with_message(name)), patience())
    }

    fn new(line: String, bar: Option<ProgressBar>, patience: Option<Duration>) -> Self {
        let step = Arc::new(Step { line: Some(line).into(), bar });
        let (timer, ended) = channel();
        if let Some(patience) = patience {
            let step = Arc::clone(&step);
            // The step may block its own thread. If no other can be started, it stays silent.
            _ = std::thread::Builder::new().name("allhands-notice".into()).spawn(move || {
                if ended.recv_timeout(patience) == Err(RecvTimeoutError::Timeout) {
                    step.show();
                }
            });
        }
        Self { step, _timer: timer }
    }

    /// Shows the step without waiting. Its line is printed also where there is no terminal.
    pub(crate) fn show(&self) {
        self.step.show();
    }

    /// Moves the bar, but never back.
    pub(crate) fn set_missing_bytes(&self, missing: u64) {
        if let Some(bar) = &self.step.bar {
            bar.set_position(bar.length().unwrap_or(0).saturating_sub(missing).max(bar.position()));
        }
    }

    /// Removes the bar, and shows nothing from now on.
    pub(crate) fn end(&self) {
        let mut line = self.step.line();
        let was_shown = line.take().is_none();
        if let Some(bar) = self.step.bar.as_ref().filter(|bar| !bar.is_finished()) {
            bar.finish_and_clear();
            SHOWN_BARS.fetch_sub(was_shown.into(), Ordering::Relaxed);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.end();
    }
}

impl Step {
    fn line(&self) -> MutexGuard<'_, Option<String>> {
        self.line.lock()
    }

    fn show(&self) {
        // The lock is held throughout, so that nothing appears after the step has ended.
        let mut line = self.line();
        let Some(text) = line.take() else { return };
        notice(text);
        if let Some(bar) = &self.bar {
            SHOWN_BARS.fetch_add(1, Ordering::Relaxed);
            bar.set_draw_target(ProgressDrawTarget::stderr());
            bar.tick();
        }
    }
}

/// Names the large files that this process hashes, to send them as arrays or for a key.
pub(crate) fn watch_hashing() {
    _ = HASHING_WATCHER.set(|path, bytes| {
        let line = || format!("hashing {}: {}", path.display(), HumanBytes(bytes));
        Box::new((bytes > LARGE_TRANSFER_BYTES).then(|| Progress::begin(line())))
    });
}

/// Whether there is a terminal on which no bar of a transfer says what is going on already.
pub(crate) fn has_room_for_line() -> bool {
    patience().is_some() && SHOWN_BARS.load(Ordering::Relaxed) == 0
}

/// What a log contains should not depend on how busy the machine was.
fn patience() -> Option<Duration> {
    std::io::stderr().is_terminal().then_some(PATIENCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait_for_timer(step: &Arc<Step>) {
        let started_at = std::time::Instant::now();
        while Arc::strong_count(step) > 1 {
            assert!(started_at.elapsed().as_secs() < 60, "the timer's thread should end");
            std::thread::yield_now();
        }
    }

    #[test]
    fn step_that_lasts_is_shown_without_help_from_its_own_thread() {
        let progress = Progress::new("testing".into(), None, Some(Duration::ZERO));
        wait_for_timer(&progress.step);
        assert_eq!(*progress.step.line(), None);
    }

    #[test]
    fn step_that_ends_in_time_leaves_no_thread_and_nothing_to_show() {
        let patience = Some(Duration::from_secs(3600));
        let progress = Progress::new("testing".into(), Some(ProgressBar::hidden()), patience);
        let step = Arc::clone(&progress.step);
        assert!(step.line().is_some());
        drop(progress);
        wait_for_timer(&step);
        assert!(step.line().is_none() && step.bar.as_ref().unwrap().is_finished());
    }
}
