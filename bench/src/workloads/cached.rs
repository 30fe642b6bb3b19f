//! Cache hits: one after the other (`cached`), and in one batch (`cached-batch`). The cache has its
//! own directory, and is filled before the measurement.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use allhands::prelude::*;
use allhands::{Failure, Memory};
use anyhow::Context as _;

use super::warm;
use crate::Arguments;
use crate::cluster::Measured;
use crate::measure::{Line, complain};

/// First argument that makes this program a second reader of the same cache.
pub(crate) const AS_READER: &str = "as-reader";

/// How many hits on a large result are measured.
const LARGE_HITS: u64 = 200;

/// How many hits of calls with a large argument are measured.
const ARGUMENT_HITS: u64 = 20;

#[allhands::task(cache)]
fn triple(n: u64) -> u64 {
    3 * n
}

/// Returns an array of 64 MiB.
#[allhands::task(cache)]
fn numbers(of: f64) -> Result<Shared<[f64]>, Failure> {
    Ok(allhands::put(&vec![of; 8 << 20])?)
}

/// Takes an argument of 64 MiB, which is hashed for the key.
#[allhands::task(cache)]
fn length(bytes: Vec<u8>) -> u64 {
    bytes.len() as u64
}

/// Times hits of calls with a large argument. The first call is not counted.
fn give(cluster: &Cluster) -> anyhow::Result<Vec<Duration>> {
    let bytes = vec![7u8; 64 << 20];
    let hit = |_| {
        let bytes = bytes.clone();
        let begun = Instant::now();
        let result = cluster.submit(length::delayed(bytes))?.result()?;
        let took = begun.elapsed();
        anyhow::ensure!(result == 64 << 20, "a result is wrong");
        Ok(took)
    };
    hit(0)?;
    // Asking for the cache's statistics makes sure that the result is stored.
    Memory::new(cluster).functions()?;
    (0..ARGUMENT_HITS).map(hit).collect()
}

/// Times hits on the large result, each until its first number is read.
fn map(cluster: &Cluster) -> anyhow::Result<Vec<Duration>> {
    let hit = |_| {
        let begun = Instant::now();
        let array = cluster.submit(numbers::delayed(7.0))?.ok()?;
        let first = array[0];
        let took = begun.elapsed();
        anyhow::ensure!(first.to_bits() == 7.0f64.to_bits(), "a result is wrong");
        Ok(took)
    };
    (0..LARGE_HITS).map(hit).collect()
}

/// The `main` of the second reader: prints the time of each hit, in nanoseconds.
pub(crate) fn be_reader(words: &[String]) -> ExitCode {
    let read = || {
        let directory = words.first().context("no directory")?;
        let times = map(&Cluster::embedded().cache(directory).start()?)?;
        let times: Vec<u128> = times.iter().map(Duration::as_nanos).collect();
        serde_json::to_writer(std::io::stdout(), &times).context("nobody reads")
    };
    match read() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            complain(&error);
            ExitCode::FAILURE
        }
    }
}

fn map_elsewhere(directory: &Path) -> anyhow::Result<Vec<Duration>> {
    let mut other = Command::new(std::env::current_exe()?);
    let printed = other.arg(AS_READER).arg(directory).output()?.stdout;
    let times: Vec<u64> =
        serde_json::from_slice(&printed).context("the other program has failed")?;
    Ok(times.into_iter().map(Duration::from_nanos).collect())
}

/// Computes all results, and hits each once.
fn fill(measured: &Measured, tasks: u64) -> anyhow::Result<()> {
    for _ in 0..2 {
        Parallel::new().on(&measured.cluster).run((0..tasks).map(triple::delayed))?;
    }
    // An embedded cluster writes results a moment after they were computed.
    #[expect(clippy::disallowed_methods, reason = "nobody says when the table is written")]
    std::thread::sleep(Duration::from_millis(300));
    Ok(())
}

pub(super) fn one_by_one(arguments: &Arguments) -> anyhow::Result<()> {
    let tasks = arguments.tasks.unwrap_or(1_000);
    let measured = Measured::start(arguments)?;
    warm(&measured, arguments.workers)?;
    fill(&measured, tasks)?;
    for rep in 0..arguments.repeats {
        let mut times = Vec::with_capacity(usize::try_from(tasks)?);
        for n in 0..tasks {
            let begun = Instant::now();
            let result = measured.cluster.submit(triple::delayed(n))?.result()?;
            times.push(begun.elapsed());
            anyhow::ensure!(result == 3 * n, "a result is wrong");
        }
        let sum: Duration = times.iter().sum();
        Line::new("allhands", "cached", tasks, rep, sum).spread(times).print()?;
    }
    // On a real cluster, large results would measure the network. `transfer` does that.
    let Some(results) = &measured.results else { return Ok(()) };
    map(&measured.cluster)?;
    // Asking for the cache's statistics makes sure that other programs find the result.
    Memory::new(&measured.cluster).functions()?;
    for rep in 0..arguments.repeats {
        line("64 MiB", rep, map(&measured.cluster)?)?;
        let times = map_elsewhere(results.path())?;
        line("64 MiB, the first of another program", rep, times[..1].to_vec())?;
        line("64 MiB, another program", rep, times)?;
        line("vec_argument", rep, give(&measured.cluster)?)?;
    }
    Ok(())
}

fn line(run: &str, rep: u32, times: Vec<Duration>) -> anyhow::Result<()> {
    let line = Line::new("allhands", "cached", times.len() as u64, rep, times.iter().sum());
    Line { run: Some(run.into()), ..line.spread(times) }.print()
}

pub(super) fn batch(arguments: &Arguments) -> anyhow::Result<()> {
    let tasks = arguments.tasks.unwrap_or(100_000);
    let measured = Measured::start(arguments)?;
    warm(&measured, arguments.workers)?;
    fill(&measured, tasks)?;
    for rep in 0..arguments.repeats {
        let begun = Instant::now();
        let calls = (0..tasks).map(triple::delayed);
        let results = Parallel::new().on(&measured.cluster).run(calls)?;
        let took = begun.elapsed();
        anyhow::ensure!(results.iter().copied().eq((0..tasks).map(|n| 3 * n)), "a result is wrong");
        Line::new("allhands", "cached-batch", tasks, rep, took).print()?;
    }
    Ok(())
}
