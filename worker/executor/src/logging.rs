//! Sends what tasks log with `log` and `tracing` to their program.
//!
//! The program describes its filter in one environment variable, with spaces between the words:
//!
//! ```text
//! level of log | level of tracing | how often the filter has changed
//! ```
//! Executors keep what they learn of the [`filter`], so the last word gives a changed filter new
//! executors.

mod filter;
mod first_use;
mod logger;
mod subscriber;

use std::io::{self, Write};

use allhands_calls::event::{Event, filter::count_changes};
use allhands_common::wire::note::Line;
use allhands_variables::ALLHANDS_LOG;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, dispatcher};

pub(crate) use self::filter::receive_answer;
use self::logger::ForwardingLogger;
use self::subscriber::ForwardingSubscriber;
use crate::tasks;

/// Describes what this program logs. `None` if it logs nothing.
pub(crate) fn encode_filter() -> Option<String> {
    let of_tracing =
        if dispatcher::has_been_set() { LevelFilter::current() } else { LevelFilter::OFF };
    // A subscriber gets the records of `log` too, if the program has no logger.
    let of_log = of_tracing.to_string().parse().unwrap_or(log::LevelFilter::Off);
    let of_log = log::max_level().max(of_log).to_level()?.as_str().to_lowercase();
    Some(format!("{of_log} {of_tracing} {}", count_changes()))
}

fn levels() -> String {
    std::env::var(ALLHANDS_LOG).unwrap_or_default()
}

pub(crate) fn install_logger() {
    if let Some(Ok(level)) = levels().split(' ').next().map(str::parse)
        && log::set_logger(&ForwardingLogger).is_ok()
    {
        log::set_max_level(level);
    }
}

/// Call this after the initializer, so that it can install a subscriber of its own.
pub(crate) fn install_subscriber() {
    if dispatcher::get_default(|own| !own.is::<NoSubscriber>()) {
        return;
    }
    if let Some(Ok(level)) = levels().split(' ').nth(1).map(str::parse)
        && level != LevelFilter::OFF
    {
        first_use::install(Dispatch::new(ForwardingSubscriber::new(level)));
    }
}

fn send(event: Event, text: &str) {
    let line = event.into_line(text);
    if !tasks::log_for_thread(&line) {
        write_to_stderr(&line);
    }
}

/// This is for a line that belongs to no known task.
pub(crate) fn write_to_stderr(line: &Line) {
    // There is no other place to report a failure.
    _ = writeln!(io::stderr(), "{} {line}", line.level.name().to_uppercase());
}
