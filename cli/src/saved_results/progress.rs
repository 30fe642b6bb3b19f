//! Shows on standard error how far an export or an import is. A short one shows nothing.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use bytesize::ByteSize;

use crate::output;

/// The time between updates of a terminal's line, and between lines in a log.
const TERMINAL_INTERVAL: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(5);

const CLEAR_LINE: &str = "\r\x1b[K";

pub(super) struct Progress {
    activity: &'static str,
    done_bytes: u64,
    total_bytes: u64,
    shown_at: Instant,
    is_terminal: bool,
}

impl Progress {
    pub(super) fn new(activity: &'static str, total_bytes: u64) -> Self {
        let is_terminal = io::stderr().is_terminal();
        Self { activity, done_bytes: 0, total_bytes, shown_at: Instant::now(), is_terminal }
    }

    pub(super) fn advance(&mut self, bytes: u64) {
        self.done_bytes += bytes;
        let interval = if self.is_terminal { TERMINAL_INTERVAL } else { LOG_INTERVAL };
        if self.shown_at.elapsed() < interval {
            return;
        }
        self.shown_at = Instant::now();
        // A cache may grow while it is exported.
        let total = ByteSize(self.total_bytes.max(self.done_bytes));
        let line = format!("{}: {} of {total}", self.activity, ByteSize(self.done_bytes));
        match self.is_terminal {
            true => _ = write!(io::stderr(), "{CLEAR_LINE}{line}"),
            false => output::notice(line),
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_terminal {
            _ = write!(io::stderr(), "{CLEAR_LINE}");
        }
    }
}
