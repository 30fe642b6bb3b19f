//! Gives tasks the calling program's working directory, locale, time zone and log level.
//!
//! These travel as environment variables. Executors of an embedded cluster inherit the program's whole environment anyway.

use std::io::{self, Write};

use allhands_common::wire::note::{ECHO, Level, Line};
use log::{LevelFilter, Log, Metadata, Record};

use crate::tasks;

/// The most verbose log level that tasks forward to the program.
const LOG: &str = "ALLHANDS_LOG";

/// The program's working directory at the time of the call.
const DIRECTORY: &str = "ALLHANDS_DIRECTORY";

/// Forwarded variables: locale, time zone, stack size, and where prints appear. Others may be secrets, so users must name them.
const FOLLOWING: [&str; 12] = [
    ECHO,
    "LANG",
    "LANGUAGE",
    "LC_ALL",
    "LC_COLLATE",
    "LC_CTYPE",
    "LC_MESSAGES",
    "LC_MONETARY",
    "LC_NUMERIC",
    "LC_TIME",
    "RUST_MIN_STACK",
    "TZ",
];

/// The extra environment of executors. `elsewhere` means that they are not children of this process.
pub fn environment(elsewhere: bool) -> Vec<(String, String)> {
    // A task's calls inherit the task's environment.
    if crate::is_executor() {
        return Vec::new();
    }
    let level = level();
    let log = (level != LevelFilter::Off).then(|| (LOG, level.as_str().to_lowercase()));
    let mut all: Vec<(&str, String)> = log.into_iter().collect();
    if elsewhere {
        let directory =
            std::env::current_dir().ok().and_then(|path| path.into_os_string().into_string().ok());
        all.extend(directory.map(|directory| (DIRECTORY, directory)));
        all.extend(FOLLOWING.iter().filter_map(|name| Some((*name, std::env::var(name).ok()?))));
    }
    all.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The most verbose level that the program logs, with `log` or `tracing`.
fn level() -> LevelFilter {
    let of_tracing = match tracing::level_filters::LevelFilter::current().into_level() {
        Some(level) if tracing::dispatcher::has_been_set() => match level {
            tracing::Level::ERROR => LevelFilter::Error,
            tracing::Level::WARN => LevelFilter::Warn,
            tracing::Level::INFO => LevelFilter::Info,
            tracing::Level::DEBUG => LevelFilter::Debug,
            tracing::Level::TRACE => LevelFilter::Trace,
        },
        Some(_) | None => LevelFilter::Off,
    };
    of_tracing.max(log::max_level())
}

/// Applies the program's working directory and log level to this executor, where possible.
pub fn install() {
    if let Some(directory) = std::env::var_os(DIRECTORY) {
        // Another machine may not have it.
        _ = std::env::set_current_dir(directory);
    }
    let level = std::env::var(LOG).ok().and_then(|level| level.parse().ok());
    if let Some(level) = level
        && log::set_logger(&ToProgram).is_ok()
    {
        log::set_max_level(level);
    }
}

/// Sends what tasks log to the program, as `Context::log` does.
struct ToProgram;

impl Log for ToProgram {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.level() <= log::max_level()
    }

    fn log(&self, record: &Record<'_>) {
        let (target, text) = (record.target(), record.args());
        let Some(task) = tasks::this() else {
            // A thread that a task has started cannot be attributed to that task.
            _ = writeln!(io::stderr(), "{} {target}: {text}", record.level());
            return;
        };
        let level = match record.level() {
            log::Level::Error => Level::Error,
            log::Level::Warn => Level::Warn,
            log::Level::Info => Level::Info,
            log::Level::Debug => Level::Debug,
            log::Level::Trace => Level::Trace,
        };
        task.log(Line::new(level, &text.to_string(), &[("target", &target)]));
    }

    fn flush(&self) {}
}
