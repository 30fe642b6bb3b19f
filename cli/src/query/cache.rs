//! The output of `allhands cache`.

use std::fmt::{self, Display};
use std::time::Duration;

use allhands_common::caching::{CachedFunction, CachedNamespace};
use bytesize::ByteSize;
use serde::Serialize;

use crate::output::Table;

/// Statistics of cached functions, one row per version.
#[derive(Debug, Serialize)]
pub(crate) struct FunctionsView {
    functions: Vec<FunctionView>,
    /// The number of functions that are not listed.
    more: u64,
}

#[derive(Debug, Serialize)]
struct FunctionView {
    function: String,
    version: String,
    namespace: String,
    owner: String,
    results: u64,
    bytes: u64,
    hits: u64,
    misses: u64,
    /// The compute time that cache hits have saved, in seconds on one core.
    saved_seconds: f64,
    /// How long ago a result was last used or computed.
    used_seconds_ago: f64,
}

impl FunctionsView {
    pub(crate) fn new(functions: Vec<CachedFunction>, more: u64, now_ms: u64) -> Self {
        let view = |function: CachedFunction| FunctionView {
            saved_seconds: Duration::from_micros(function.saved_us).as_secs_f64(),
            used_seconds_ago: seconds_ago(now_ms, function.used_ms),
            function: function.function,
            version: function.version,
            namespace: function.namespace,
            owner: function.owner,
            results: function.results,
            bytes: function.bytes,
            hits: function.hits,
            misses: function.misses,
        };
        Self { functions: functions.into_iter().map(view).collect(), more }
    }
}

fn seconds_ago(now_ms: u64, then_ms: u64) -> f64 {
    Duration::from_millis(now_ms.saturating_sub(then_ms)).as_secs_f64()
}

impl Display for FunctionsView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.functions.is_empty() {
            return writeln!(f, "nothing is cached: put #[allhands::task(cache)] on a function");
        }
        let mut table = Table::new([
            "function",
            "version",
            "namespace",
            "owner",
            "results",
            "size",
            "hits",
            "misses",
            "time saved (s)",
            "last used (s ago)",
        ]);
        for function in &self.functions {
            table.add_row([
                function.function.clone(),
                function.version.clone(),
                function.namespace.clone(),
                function.owner.clone(),
                function.results.to_string(),
                ByteSize(function.bytes).to_string(),
                function.hits.to_string(),
                function.misses.to_string(),
                format!("{:.1}", function.saved_seconds),
                format!("{:.0}", function.used_seconds_ago),
            ]);
        }
        write!(f, "{table}")?;
        if self.more > 0 { writeln!(f, "and {} more", self.more) } else { Ok(()) }
    }
}

/// The cache's totals over all functions, by owner and namespace.
#[derive(Debug, Serialize)]
pub(crate) struct TotalsView {
    namespaces: Vec<NamespaceTotals>,
    /// The number of namespaces that are not listed.
    more: u64,
}

#[derive(Debug, Serialize)]
struct NamespaceTotals {
    owner: String,
    namespace: String,
    functions: u64,
    results: u64,
    bytes: u64,
    hits: u64,
    misses: u64,
    saved_seconds: f64,
}

impl TotalsView {
    pub(crate) fn new(namespaces: Vec<CachedNamespace>, more: u64) -> Self {
        let view = |space: CachedNamespace| NamespaceTotals {
            saved_seconds: Duration::from_micros(space.saved_us).as_secs_f64(),
            owner: space.owner,
            namespace: space.namespace,
            functions: space.functions,
            results: space.results,
            bytes: space.bytes,
            hits: space.hits,
            misses: space.misses,
        };
        Self { namespaces: namespaces.into_iter().map(view).collect(), more }
    }
}

impl Display for TotalsView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new([
            "owner",
            "namespace",
            "functions",
            "results",
            "size",
            "hits",
            "misses",
            "time saved (s)",
        ]);
        for total in &self.namespaces {
            table.add_row([
                total.owner.clone(),
                total.namespace.clone(),
                total.functions.to_string(),
                total.results.to_string(),
                ByteSize(total.bytes).to_string(),
                total.hits.to_string(),
                total.misses.to_string(),
                format!("{:.1}", total.saved_seconds),
            ]);
        }
        write!(f, "{table}")?;
        if self.more > 0 { writeln!(f, "and {} more", self.more) } else { Ok(()) }
    }
}

/// The number of results that were removed.
#[derive(Debug, Serialize)]
pub(crate) struct RemovedView {
    pub(crate) gone: u64,
}

impl Display for RemovedView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let results = if self.gone == 1 { "result" } else { "results" };
        writeln!(f, "removed {} {results} from the cache", self.gone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_listings_show_statistics_per_function_and_per_namespace() {
        let function = CachedFunction {
            owner: "ann".into(),
            namespace: "fx".into(),
            function: "app::rate".into(),
            version: "2".into(),
            results: 3,
            bytes: 300,
            hits: 5,
            misses: 3,
            saved_us: 1_500_000,
            used_ms: 4_000,
        };
        let list = FunctionsView::new(vec![function], 2, 10_000).to_string();
        for word in ["app::rate", "fx", "ann", "300", "1.5", " 6", "and 2 more"] {
            assert!(list.contains(word), "{word}: {list}");
        }
        let owner = "ann".into();
        let namespace = "fx".into();
        let hits = 1234;
        let space = CachedNamespace { owner, namespace, hits, ..CachedNamespace::default() };
        let totals = TotalsView::new(vec![space], 7).to_string();
        assert!(["ann", "fx", "1234", "and 7 more"].iter().all(|word| totals.contains(word)));
    }
}
