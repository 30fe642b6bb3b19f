//! `sim --seeds A..B | --seed N [--trace]`: runs simulated clusters, each twice. Reports the broken
//! rule, and the command that reproduces it.
#![expect(clippy::print_stdout, reason = "its report is what it is for")]

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use allhands_simulator::{Outcome, Stats};
use clap::Parser;

/// How many seeds broke a rule, the first of them, and its outcome.
type Broken = (u64, u64, Outcome);

/// Simulates clusters from seeds.
#[derive(Debug, Parser)]
struct Options {
    /// Seeds, as in 0..1000.
    #[arg(long, value_parser = parse_range, default_value = "0..1000")]
    seeds: (u64, u64),
    /// Just this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Do not stop at the first seed that fails: count which rules are broken.
    #[arg(long)]
    all: bool,
    /// Run each seed once: twice as fast, but nothing checks that a seed repeats.
    #[arg(long)]
    once: bool,
    /// Print everything that happens; with --seed.
    #[arg(long)]
    trace: bool,
}

fn parse_range(text: &str) -> Result<(u64, u64), String> {
    let (from, to) = text.split_once("..").ok_or("expected A..B")?;
    let number = |text: &str| text.parse().map_err(|_| format!("{text} is not a number"));
    Ok((number(from)?, number(to)?))
}

fn main() -> ExitCode {
    let options = Options::parse();
    match options.seed {
        Some(seed) => one(seed, options.trace),
        None => many(&options),
    }
}

fn one(seed: u64, trace: bool) -> ExitCode {
    let outcome = if trace {
        allhands_simulator::run(seed, true)
    } else {
        allhands_simulator::run_twice(seed)
    };
    for line in &outcome.lines {
        println!("{line}");
    }
    print!("{}", outcome.stats);
    println!("trace {:016x}", outcome.trace);
    if report(seed, &outcome) { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Runs the seeds on all cores. Stops at the first failure, unless `all` is set.
fn many(&Options { seeds: (from, to), all: all_of_them, once, .. }: &Options) -> ExitCode {
    let began = Instant::now();
    let next = AtomicU64::new(from);
    let all = Mutex::new((Stats::default(), BTreeMap::<&str, Broken>::new()));
    let run = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= to {
                return;
            }
            let outcome = if once {
                allhands_simulator::run(seed, false)
            } else {
                allhands_simulator::run_twice(seed)
            };
            let Ok(mut all) = all.lock() else { return };
            all.0.merge(&outcome.stats);
            if let Some(violation) = &outcome.violation {
                if !all_of_them {
                    next.store(to, Ordering::Relaxed);
                }
                let broken =
                    all.1.entry(violation.rule).or_insert_with(|| (0, seed, outcome.clone()));
                broken.0 += 1;
                if seed < broken.1 {
                    broken.1 = seed;
                    broken.2 = outcome;
                }
            }
        }
    };
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        for _ in 0..cores {
            scope.spawn(run);
        }
    });
    let Ok((stats, failed)) = all.into_inner() else { return ExitCode::FAILURE };
    print!("{stats}");
    let seconds = began.elapsed().as_secs_f64();
    let seeds = to - from;
    for (count, seed, outcome) in failed.values() {
        report(*seed, outcome);
        println!("  {count} seeds");
    }
    if !failed.is_empty() {
        return ExitCode::FAILURE;
    }
    let each = if once { "once" } else { "twice" };
    let rate = seeds as f64 / seconds;
    println!("{seeds} seeds, each {each}, in {seconds:.1} s: {rate:.0} seeds/s");
    ExitCode::SUCCESS
}

/// Prints the violation, and returns whether there was one.
fn report(seed: u64, outcome: &Outcome) -> bool {
    let Some(violation) = &outcome.violation else { return false };
    println!("seed {seed} BROKEN: {}\n  {}", violation.rule, violation.what);
    println!("  cargo run --release -p allhands-simulator -- --seed {seed} --trace");
    true
}
