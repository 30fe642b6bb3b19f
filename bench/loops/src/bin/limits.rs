//! `limits NAME` gives allhands one input far beyond its limits, and `limits` lists the names.
//! `bench/everyday/limits.py` checks that each works or is refused.
#![expect(clippy::print_stdout, reason = "the names are its output")]

use std::mem::ManuallyDrop;
use std::time::Duration;

use allhands::Failure;
use allhands::prelude::*;
use serde::{Deserialize, Serialize};

type Trial = fn() -> anyhow::Result<()>;

const TRIALS: &[(&str, Trial)] = &[
    ("argument", || expect(length::delayed(vec![0; 1 << 30]), 1 << 30)),
    ("argument_above_4_gib", || expect(length::delayed(vec![0; 1 << 32]), 1 << 32)),
    ("argument_in_task", || expect_ok(pass_on::delayed(100_000_000), 100_000_000)),
    ("result", || expect(length::delayed(&zeros::submit(1 << 30)?), 1 << 30)),
    ("error", || expect_ok(fail::delayed(100_000_000), 0)),
    ("nested_argument", || expect(depth::delayed(Chain::new(1_000_000)), 1_000_000)),
    ("nested_result", || expect(depth::delayed(&chain::submit(1_000_000)?), 1_000_000)),
    ("executions", executions),
    ("chained_executions", chained_executions),
    ("recursion", || expect_ok(down::delayed(5_000), 5_000)),
    ("calls_of_a_task", || expect_ok(submit_singly::delayed(70_000), 70_000)),
    ("arrays", arrays),
    ("arrays_in_result", arrays_in_result),
    ("endless_calls", endless_calls),
    ("long_loop", long_loop),
    ("threads", || with(Parallel::new().prefer(Prefer::Threads).n_jobs(i32::MAX))),
    ("batch_size", || with(Parallel::new().batch_size(u32::MAX).pre_dispatch(usize::MAX))),
    ("times", times),
    ("variable", || with(Parallel::new().env("X", huge_name()))),
    ("job_name", || with(Parallel::new().name(huge_name()))),
    ("run_name", || with(Parallel::new().resume(huge_name()))),
    ("group_name", || with(Parallel::new().group(huge_name()))),
    ("shared_paths", || with(Parallel::new().share((0..100_000).map(|n| n.to_string())))),
    ("resources", resources),
];

#[allhands::main]
fn main() -> Result<(), String> {
    let Some(wanted) = std::env::args().nth(1) else {
        TRIALS.iter().for_each(|(name, _)| println!("{name}"));
        return Ok(());
    };

    let (_, trial) = TRIALS.iter().find(|(name, _)| *name == wanted).expect("a listed name");
    // The script shows the last line, which therefore has all causes.
    trial().map_err(|error| format!("{error:#}"))
}

/// A wrong result panics, since an error counts as a refusal.
fn expect(call: Delayed<usize>, expected: usize) -> anyhow::Result<()> {
    assert_eq!(Parallel::new().run([call])?, [expected]);
    Ok(())
}

fn expect_ok(call: Delayed<Result<usize, Failure>>, expected: usize) -> anyhow::Result<()> {
    assert_eq!(Parallel::new().try_run([call])?, [expected]);
    Ok(())
}

/// Makes a small call with the options of `parallel`.
fn with(parallel: Parallel) -> anyhow::Result<()> {
    assert_eq!(parallel.run([next::delayed(1)])?, [2]);
    Ok(())
}

fn huge_name() -> String {
    "x".repeat(10_000_000)
}

fn executions() -> anyhow::Result<()> {
    let all = (0..100_000).map(next::submit).collect::<Result<Vec<_>, _>>()?;
    expect(count_executions::delayed(all), 100_000)
}

fn chained_executions() -> anyhow::Result<()> {
    let last = (1..100_000).try_fold(next::submit(0)?, |last, _| next::submit(&last))?;
    assert_eq!(last.result()?, 100_000);
    Ok(())
}

fn arrays() -> anyhow::Result<()> {
    // Dropping them would delete each one's files, which takes minutes on some disks.
    let mut all = ManuallyDrop::new(Vec::new());
    for n in 0..100_000 {
        all.push(allhands::put(&[n; 9][..])?);
    }
    expect(count_arrays::delayed(all.to_vec()), 100_000)
}

fn arrays_in_result() -> anyhow::Result<()> {
    assert_eq!(make_arrays::submit(40_000)?.ok()?.len(), 40_000);
    Ok(())
}

fn endless_calls() -> anyhow::Result<()> {
    let parallel = Parallel::new();
    let results = parallel.run_iter((0..).map(next::delayed));
    for (n, result) in results.take(10_000_000).enumerate() {
        assert_eq!(result?, n + 1);
    }
    Ok(())
}

fn long_loop() -> anyhow::Result<()> {
    assert!((0..u64::MAX).into_dist_iter().any(|n| n == 1000)?);
    Ok(())
}

fn times() -> anyhow::Result<()> {
    let ever = Duration::MAX;
    let parallel = Parallel::new().timeout(ever).deadline(ever).queue_timeout(ever).keep(ever);
    with(parallel.retries(u32::MAX).backoff(ever, ever))
}

fn resources() -> anyhow::Result<()> {
    let all = (0..100_000).fold(Resources::default(), |all, n| all.with(format!("r{n}"), 1));
    with(Parallel::new().resources(all).queue_timeout(Duration::from_secs(1)))
}

/// A value with as many levels as it has links.
#[derive(Serialize, Deserialize)]
struct Chain(Option<Box<Self>>);

impl Chain {
    fn new(links: usize) -> Self {
        (0..links).fold(Self(None), |inner, _| Self(Some(Box::new(inner))))
    }
}

/// The compiler's own code for this would overflow the stack.
impl Drop for Chain {
    fn drop(&mut self) {
        while let Some(mut inner) = self.0.take() {
            self.0 = inner.0.take();
        }
    }
}

#[allhands::task]
fn chain(links: usize) -> Chain {
    Chain::new(links)
}

#[allhands::task]
fn depth(chain: &Chain) -> usize {
    std::iter::successors(chain.0.as_ref(), |it| it.0.as_ref()).count()
}

#[allhands::task]
fn next(n: usize) -> usize {
    n + 1
}

#[allhands::task]
fn zeros(bytes: usize) -> Vec<u8> {
    vec![0; bytes]
}

#[allhands::task]
fn length(bytes: Vec<u8>) -> usize {
    bytes.len()
}

#[allhands::task]
fn pass_on(bytes: usize) -> Result<usize, Failure> {
    Ok(length::call(vec![0; bytes])?)
}

#[allhands::task]
fn fail(bytes: usize) -> Result<usize, Failure> {
    Err(Failure::msg("x".repeat(bytes)))
}

#[allhands::task]
fn down(n: usize) -> Result<usize, Failure> {
    if n == 0 { Ok(0) } else { Ok(down::submit(n - 1)?.ok()? + 1) }
}

#[allhands::task]
fn submit_singly(calls: usize) -> Result<usize, Failure> {
    let all = (0..calls).map(|_| next::submit(0)).collect::<Result<Vec<_>, _>>()?;
    Ok(all.iter().map(Execution::result).sum::<Result<_, _>>()?)
}

#[allhands::task]
fn count_executions(all: Vec<Execution<usize>>) -> usize {
    all.len()
}

#[allhands::task]
fn count_arrays(all: Vec<Shared<[u64]>>) -> usize {
    all.len()
}

#[allhands::task]
fn make_arrays(count: u64) -> Result<Vec<Shared<[u64]>>, Failure> {
    Ok((0..count).map(|n| allhands::put(&[n; 9][..])).collect::<Result<_, _>>()?)
}
