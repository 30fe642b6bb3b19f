//! A cache of many results (`cached-many`): the memory of a process that opens it, and the time of
//! a lookup. The table is a mapped file, so its pages are resident but not anonymous: the system
//! can reclaim them.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use allhands::prelude::*;
use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use crate::Arguments;
use crate::measure::{Line, anonymous, complain, resident};

/// First argument that makes this program the one that looks up results.
pub(crate) const AS_SEEKER: &str = "as-seeker";

/// The size of the small cache, which is the baseline.
const FEW: u64 = 10_000;

/// The number of lookups, spread over the table.
const SOUGHT: u64 = 100_000;

/// Calls in one batch: the table is written while they run.
const FILLED_AT_ONCE: u64 = 100_000;

#[allhands::task(cache)]
fn triple(n: u64) -> u64 {
    3 * n
}

/// The report of the program that looks up results.
#[derive(Debug, Serialize, Deserialize)]
struct Found {
    nanoseconds: Vec<u64>,
    anonymous_bytes: u64,
    resident_bytes: u64,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let many = arguments.tasks.unwrap_or(1_000_000);
    for entries in [FEW, many] {
        let results = tempfile::tempdir()?;
        fill(results.path(), arguments.workers, entries)?;
        for rep in 0..arguments.repeats {
            let mut other = Command::new(std::env::current_exe()?);
            other.arg(AS_SEEKER).arg(results.path()).arg(entries.to_string());
            let printed = other.output()?.stdout;
            let found: Found = serde_json::from_slice(&printed).context("the seeker has failed")?;
            let times: Vec<Duration> =
                found.nanoseconds.into_iter().map(Duration::from_nanos).collect();
            let line = Line::new("allhands", "cached-many", entries, rep, times.iter().sum());
            let anonymous = found.anonymous_bytes;
            let resident = found.resident_bytes;
            let anonymous_bytes = Some(anonymous);
            let resident_bytes = Some(resident);
            Line { anonymous_bytes, resident_bytes, ..line.spread(times) }.print()?;
        }
    }
    Ok(())
}

/// Fills the cache, with a cluster that ends afterwards.
fn fill(directory: &Path, workers: u32, entries: u64) -> anyhow::Result<()> {
    let cluster = Cluster::embedded().slots(workers).cache(directory).start()?;
    for first in (0..entries).step_by(usize::try_from(FILLED_AT_ONCE)?) {
        let calls = first..entries.min(first + FILLED_AT_ONCE);
        Parallel::new().on(&cluster).run(calls.map(triple::delayed))?;
    }
    Ok(())
}

/// The `main` of the program that looks up results: prints the times and its memory.
pub(crate) fn be_seeker(words: &[String]) -> ExitCode {
    let seek = || {
        let [directory, entries] = words else { anyhow::bail!("no directory, or no number") };
        let entries: u64 = entries.parse()?;
        let cluster = Cluster::embedded().cache(directory).start()?;
        let seek = |n: u64| {
            // Far from the one before.
            let n = n.wrapping_mul(0x9e37_79b9_7f4a_7c15) % entries;
            let begun = Instant::now();
            let result = cluster.submit(triple::delayed(n))?.result()?;
            let took = begun.elapsed();
            anyhow::ensure!(result == 3 * n, "a result is wrong");
            Ok(u64::try_from(took.as_nanos())?)
        };
        let nanoseconds = (0..SOUGHT).map(seek).collect::<anyhow::Result<_>>()?;
        let own = std::process::id();
        let anonymous_bytes = anonymous(own)?;
        let resident_bytes = resident(own)?;
        let found = Found { nanoseconds, anonymous_bytes, resident_bytes };
        serde_json::to_writer(std::io::stdout(), &found).context("nobody reads")
    };
    match seek() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            complain(&error);
            ExitCode::FAILURE
        }
    }
}
