//! How severe a log line of a task is.

use serde::{Deserialize, Serialize};

/// The severity of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Level {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

impl Level {
    /// The limit for lines of this level, where that for `Info` is `limit`. A flood thus leaves
    /// room for lines that are more severe than its own.
    pub const fn share_of(self, limit: usize) -> usize {
        let quarters = match self {
            Self::Error => 6,
            Self::Warn => 5,
            Self::Info => 4,
            Self::Debug => 3,
            Self::Trace => 2,
        };
        limit / 4 * quarters
    }

    /// Reverses [`Self::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [Self::Error, Self::Warn, Self::Info, Self::Debug, Self::Trace];
        all.into_iter().find(|level| level.name() == name)
    }

    /// The name in lower case.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warn => "warn",
            Self::Info => "info",
            Self::Debug => "debug",
            Self::Trace => "trace",
        }
    }
}
