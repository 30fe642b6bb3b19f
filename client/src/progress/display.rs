//! Shows progress: as a bar on a terminal, as lines elsewhere, or through the user's callback.

use std::fmt;
use std::io::IsTerminal;
use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_calls::notice::notice;
use indicatif::{ProgressBar, ProgressStyle};

use super::{ItemCounter, Progress};

/// The interval for redrawing a bar or calling the callback. Faster updates would not be visible.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// The interval between lines at `verbose(1)`. `verbose(n)` divides it by `n`.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// A function that the user supplies to display progress.
pub(crate) type Callback = Arc<dyn Fn(&Progress) + Send + Sync>;

/// Shows the progress of one call.
pub(crate) struct ProgressDisplay {
    started_at: Instant,
    last_shown_at: Instant,
    interval: Duration,
    /// The total number of tasks, if it is known.
    total: Option<u64>,
    /// Replaces the counts of tasks, if each task takes several items.
    items: Option<ItemCounter>,
    output: Output,
}

enum Output {
    Bar(ProgressBar),
    Lines { unit: &'static str },
    Function(Callback),
}

impl ProgressDisplay {
    /// Uses the user's `function` if there is one, or else `verbose`. Returns `None` if nothing is
    /// to be shown.
    pub(crate) fn new(
        function: Option<&Callback>,
        verbose: u32,
        name: Option<&str>,
        total: Option<u64>,
        items: Option<ItemCounter>,
    ) -> Option<Self> {
        let unit = if items.is_some() { "items" } else { "tasks" };
        let output = match function {
            Some(show) => Output::Function(Arc::clone(show)),
            None if verbose == 0 => return None,
            None if std::io::stderr().is_terminal() => Output::Bar(new_progress_bar(name, unit)),
            None => Output::Lines { unit },
        };
        let interval = match output {
            Output::Lines { .. } => (LINE_INTERVAL / verbose).max(REDRAW_INTERVAL),
            Output::Bar(_) | Output::Function(_) => REDRAW_INTERVAL,
        };
        let now = Instant::now();
        Some(Self { started_at: now, last_shown_at: now, interval, total, items, output })
    }

    /// Sets the total, unless it is known already.
    pub(crate) fn learn_total(&mut self, total: Option<u64>) {
        self.total = self.total.or(total);
    }

    /// Notes that the outcome of the task at `index` has been read.
    pub(crate) fn note_outcome(&self, index: usize) {
        if let Some(items) = &self.items {
            items.end_piece(index);
        }
    }

    /// The time until the next update is due.
    pub(crate) fn until_next_update(&self) -> Duration {
        self.interval.saturating_sub(self.last_shown_at.elapsed()).max(Duration::from_millis(1))
    }

    /// Shows the progress, if an update is due.
    pub(crate) fn show(&mut self, done: u64, failed: u64) {
        let now = Instant::now();
        if now - self.last_shown_at >= self.interval {
            self.last_shown_at = now;
            self.draw(done, failed, now - self.started_at);
        }
    }

    /// Shows the final progress.
    pub(crate) fn finish(self, done: u64, failed: u64) {
        self.draw(done, failed, self.started_at.elapsed());
        if let Output::Bar(bar) = &self.output {
            bar.abandon();
        }
    }

    fn draw(&self, done: u64, failed: u64, elapsed: Duration) {
        let (done, total) =
            self.items.as_ref().map_or((done, self.total), ItemCounter::done_and_total);
        let progress = Progress { done, failed, total, elapsed };
        match &self.output {
            Output::Bar(bar) => {
                if let Some(total) = progress.total {
                    bar.set_length(total);
                }
                if progress.failed > 0 {
                    bar.set_message(format!(", {} failed", progress.failed));
                }
                bar.set_position(progress.done);
            }
            Output::Lines { unit } => notice(ProgressLine(&progress, unit)),
            Output::Function(show) => show(&progress),
        }
    }
}

impl fmt::Debug for ProgressDisplay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Display(every {:?})", self.interval)
    }
}

fn new_progress_bar(name: Option<&str>, unit: &str) -> ProgressBar {
    let counts = "{prefix}{bar:30} {human_pos}/{human_len}";
    let times = "{msg}, {per_sec}, {elapsed} elapsed, {eta} left";
    let style = ProgressStyle::with_template(&format!("{counts} {unit}{times}"));
    let bar = ProgressBar::no_length();
    if let Ok(style) = style {
        bar.set_style(style);
    }
    if let Some(name) = name {
        bar.set_prefix(format!("{name} "));
    }
    bar
}

/// Formats progress as one line of text, for use when stderr is not a terminal.
struct ProgressLine<'a>(&'a Progress, &'a str);

impl fmt::Display for ProgressLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(progress, unit) = self;
        write!(f, "{}", progress.done)?;
        if let Some(total) = progress.total {
            write!(f, " of {total}")?;
        }
        write!(f, " {unit}")?;
        if progress.failed > 0 {
            write!(f, ", {} failed", progress.failed)?;
        }
        write!(f, ", {:.1} s, {:.0} {unit}/s", progress.elapsed.as_secs_f64(), progress.rate())?;
        match progress.remaining() {
            Some(left) if progress.total != Some(progress.done) => {
                write!(f, ", {:.0} s left", left.as_secs_f64())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_line_shows_only_the_numbers_that_are_known() {
        let mut progress =
            Progress { done: 30, failed: 0, total: Some(90), elapsed: Duration::from_secs(3) };
        assert_eq!(
            ProgressLine(&progress, "tasks").to_string(),
            "30 of 90 tasks, 3.0 s, 10 tasks/s, 6 s left"
        );
        progress = Progress { total: None, failed: 2, ..progress };
        assert_eq!(
            ProgressLine(&progress, "tasks").to_string(),
            "30 tasks, 2 failed, 3.0 s, 10 tasks/s"
        );
    }
}
