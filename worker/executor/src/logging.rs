//! Sends what tasks log with `log` and `tracing` to their program.
//!
//! The program describes its filter in one environment variable, with spaces between the words:
//!
//! ```text
//! level of log | level of tracing | how often the filter has changed
//! ```
//! It ends after the first word if the program has no subscriber. Executors keep what they learn of
//! the [`filter`], so the last word gives a changed filter new executors.

mod filter;
mod first_use;
mod subscriber;

use std::io::{self, Write};
use std::sync::atomic::Ordering;

use allhands_calls::event::{Callsite, Event, FILTER_CHANGES};
use allhands_common::wire::note::Level;
use allhands_variables::ALLHANDS_LOG;
use log::{Log, Metadata, Record};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, dispatcher};

pub(crate) use self::filter::receive_answer;
use self::subscriber::ForwardingSubscriber;
use crate::tasks;

/// Describes what this program logs. `None` if it logs nothing.
pub(crate) fn encode_filter() -> Option<String> {
    let of_tracing = LevelFilter::current();
    if !dispatcher::has_been_set() || of_tracing == LevelFilter::OFF {
        return log::max_level().to_level().map(|level| level.as_str().to_lowercase());
    }
    // A subscriber gets the records of `log` too, if the program has no logger.
    let of_log = of_tracing.to_string().parse().unwrap_or(log::LevelFilter::Off);
    let of_log = log::max_level().max(of_log).as_str().to_lowercase();
    Some(format!("{of_log} {of_tracing} {}", FILTER_CHANGES.load(Ordering::Relaxed)))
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
    if let Some(Ok(level)) = levels().split(' ').nth(1).map(str::parse) {
        first_use::install(Dispatch::new(ForwardingSubscriber::new(level)));
    }
}

fn send(event: Event, text: &str) {
    let line = event.into_line(text);
    match tasks::current_token() {
        Some(task) => task.log(line),
        // A thread that a task has started cannot be attributed to that task.
        None => _ = writeln!(io::stderr(), "{} {line}", line.level.name().to_uppercase()),
    }
}

struct ForwardingLogger;

impl Log for ForwardingLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.level() <= log::max_level()
    }

    fn log(&self, record: &Record<'_>) {
        let callsite = Callsite {
            name: String::new(),
            target: record.target().into(),
            level: match record.level() {
                log::Level::Error => Level::Error,
                log::Level::Warn => Level::Warn,
                log::Level::Info => Level::Info,
                log::Level::Debug => Level::Debug,
                log::Level::Trace => Level::Trace,
            },
            file: record.file().map(Into::into),
            line: record.line(),
            module_path: record.module_path().map(Into::into),
            field_names: Vec::new(),
        };
        send(Event::Log(callsite), &record.args().to_string());
    }

    fn flush(&self) {}
}
