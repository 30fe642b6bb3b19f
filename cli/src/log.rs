//! Sets up logging to standard error, in colour if standard error is a terminal.

use std::io::{IsTerminal, Write, stderr};

use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;

/// The default filter of daemons. It hides the openraft warnings that a healthy cluster causes too:
///
/// * `core::heartbeat`, `replication` and its handler warn of each unanswered message, ten times a
///   second while a coordinator is away. Our own log reports that occasionally. Errors in reading a
///   snapshot stay visible.
/// * `core::raft_core` warns of unanswered votes and of messages for a past term, at every change
///   of leader.
const DAEMON_FILTER: &str = "info,raft_log=warn,chunked_wal=warn,openraft=warn,openraft::core::heartbeat=error,\
                      openraft::core::raft_core=error,openraft::replication=error,\
                      openraft::engine::handler::replication_handler=error,\
                      openraft::replication::snapshot_transmitter=warn,fuser=error";

/// quinn warns of each address that has no route, even if another address of the same host works.
const COMMAND_FILTER: &str = "warn,quinn_udp=error";

/// Applies to the modules that the user's filter does not name, unless that filter sets a general
/// level.
const FALLBACK_FILTER: &str = "warn,openraft=error,fuser=error";

/// Starts logging with `filter`. An invalid filter only causes a warning, because `RUST_LOG` may be
/// meant for another program.
pub(crate) fn start(filter: Option<&str>, daemon: bool) {
    let default_filter = if daemon { DAEMON_FILTER } else { COMMAND_FILTER };
    let filter = parse_filter(filter.unwrap_or_default(), default_filter, |mistake| {
        // A failure to print cannot be reported.
        let _ = writeln!(stderr(), "warning: --log or RUST_LOG: {mistake}");
    });
    // https://no-color.org: any non-empty value counts.
    let is_plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(stderr)
        .with_ansi(stderr().is_terminal() && !is_plain)
        .init();
}

/// Parses a log filter so that a typo cannot silence the log. `EnvFilter` alone treats any unknown
/// word as a module name, and then drops the messages of all other modules.
fn parse_filter(text: &str, default_filter: &str, mut warn: impl FnMut(String)) -> EnvFilter {
    let is_level = |word: &str| word.parse::<LevelFilter>().is_ok();
    let mut directives = Vec::new();
    for directive in text.split(',').map(str::trim).filter(|one| !one.is_empty()) {
        let (module, level) = directive.split_at(directive.rfind('=').map_or(0, |at| at + 1));
        let level = if level.eq_ignore_ascii_case("warning") { "warn" } else { level };
        if module.is_empty() && !is_level(level) && level.chars().all(char::is_alphabetic) {
            warn(format!(
                "`{level}` is not a log level, so it is read as a module name: the levels are \
                 off, error, warn, info, debug and trace"
            ));
        }
        directives.push(format!("{module}{level}"));
    }
    if directives.is_empty() {
        return EnvFilter::new(default_filter);
    }
    if !directives.iter().any(|one| is_level(one)) {
        directives.insert(0, FALLBACK_FILTER.into());
    }
    EnvFilter::try_new(directives.join(",")).unwrap_or_else(|error| {
        warn(format!("ignoring the invalid filter `{text}`: {error}"));
        EnvFilter::new(default_filter)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_level_off_disables_logging() {
        for (text, means, mistake) in [
            ("off", "off", ""),
            (" ", "info", ""),
            ("warning", "warn", ""),
            ("quinn=WARNING, debug", "quinn=warn,debug", ""),
            ("allhands_wroker=debug", "allhands_wroker=debug,openraft=error,fuser=error,warn", ""),
            ("openraft=debug", "openraft=debug,fuser=error,warn", ""),
            ("allhands_worker", "allhands_worker=trace,openraft=error,fuser=error,warn", ""),
            ("inof", "inof=trace,openraft=error,fuser=error,warn", "`inof` is not a log level"),
            ("quinn=inof", "info", "ignoring the invalid filter `quinn=inof`"),
        ] {
            let mut line = String::new();
            let filter = parse_filter(text, "info", |warning| line += &warning);
            assert_eq!(filter.to_string(), EnvFilter::new(means).to_string(), "{text}");
            assert!(line.starts_with(mistake) && line.is_empty() == mistake.is_empty(), "{line}");
        }
    }
}
