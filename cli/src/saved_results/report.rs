//! What an export or an import has moved, and what it has left out.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};

use allhands_common::wire::cache_transfer::{PageFunction, PageResult};
use bytesize::ByteSize;
use serde::{Serialize, Serializer};

use crate::output::printable;

#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    #[serde(skip)]
    verb: &'static str,
    /// The number of results that were moved.
    pub(crate) results: u64,
    /// Their size. An array counts once for each result that refers to it.
    pub(crate) bytes: u64,
    owners: BTreeSet<String>,
    #[serde(serialize_with = "serialize_left_out")]
    left_out: LeftOut,
}

/// Numbers of results, by namespace, function and reason.
type LeftOut = BTreeMap<(String, String, Reason), u64>;

/// Why a result was left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reason {
    Damaged,
    DataLost,
    CacheFull,
    NoWorker,
    Superseded,
}

impl Reason {
    const fn explanation(self) -> &'static str {
        match self {
            Self::Damaged => "the cache's copy is damaged",
            Self::DataLost => "the data was evicted or damaged, or its workers are not connected",
            Self::CacheFull => {
                "the cache has no room; check its disk and the coordinators' --cache-bytes"
            }
            Self::NoWorker => {
                "no worker keeps the data; import again when workers are ready and have room"
            }
            Self::Superseded => {
                "the cache has a newer result whose data is lost; clear it, and import again"
            }
        }
    }
}

impl Report {
    pub(super) fn new(verb: &'static str) -> Self {
        Self { verb, ..Self::default() }
    }

    /// Whether no result was left out.
    pub(crate) fn is_complete(&self) -> bool {
        self.left_out.is_empty()
    }

    pub(super) fn add_moved(&mut self, owner: &str, result: &PageResult) {
        self.results += 1;
        self.bytes += result.bytes();
        if !self.owners.contains(owner) {
            self.owners.insert(owner.into());
        }
    }

    pub(super) fn add_left_out(&mut self, of: &PageFunction, reason: Reason) {
        *self.left_out.entry((of.namespace.clone(), of.function.clone(), reason)).or_default() += 1;
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let results = |count: u64| format!("{count} result{}", if count == 1 { "" } else { "s" });
        write!(f, "{} {} ({})", self.verb, results(self.results), ByteSize(self.bytes))?;
        for (index, owner) in self.owners.iter().enumerate() {
            write!(f, "{} {}", if index == 0 { " of" } else { "," }, printable(owner))?;
        }
        writeln!(f)?;
        for ((namespace, function, reason), count) in &self.left_out {
            write!(f, "left out {}", results(*count))?;
            for (preposition, name) in [("of", function), ("in", namespace)] {
                if !name.is_empty() {
                    write!(f, " {preposition} {}", printable(name))?;
                }
            }
            writeln!(f, ": {}", reason.explanation())?;
        }
        Ok(())
    }
}

fn serialize_left_out<S: Serializer>(left_out: &LeftOut, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(left_out.iter().map(|((namespace, function, reason), results)| {
        serde_json::json!({
            "namespace": namespace, "function": function, "reason": reason, "results": results,
        })
    }))
}
