//! The log: to standard error, in colour where that is a terminal.

use std::io::{IsTerminal, Write, stderr};

use tracing_subscriber::EnvFilter;

/// The default filter of daemons. It hides the openraft warnings that a healthy cluster causes too:
///
/// * `core::heartbeat`, `replication` and its handler warn of each unanswered message, ten times a second while a coordinator
///   is away. Our own log reports that occasionally. Errors in reading a snapshot stay visible.
/// * `core::raft_core` warns of unanswered votes and of messages for a past term, at every change of leader.
const DAEMON: &str = "info,raft_log=warn,chunked_wal=warn,openraft=warn,openraft::core::heartbeat=error,\
                      openraft::core::raft_core=error,openraft::replication=error,\
                      openraft::engine::handler::replication_handler=error,\
                      openraft::replication::snapshot_transmitter=warn";
const COMMAND: &str = "warn";

/// Starts logging with `filter`. An invalid filter causes a warning, and the default is used.
pub(crate) fn start(filter: Option<&str>, daemon: bool) {
    let usual = || EnvFilter::new(if daemon { DAEMON } else { COMMAND });
    let asked = filter.filter(|text| !text.is_empty()).map(EnvFilter::try_new);
    let filter = match asked {
        Some(Ok(filter)) => filter,
        Some(Err(error)) => {
            // A failure to print cannot be reported.
            let _ = writeln!(stderr(), "warning: --log or RUST_LOG is no filter: {error}");
            usual()
        }
        None => usual(),
    };
    // https://no-color.org: any non-empty value counts.
    let is_plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(stderr)
        .with_ansi(stderr().is_terminal() && !is_plain)
        .init();
}
