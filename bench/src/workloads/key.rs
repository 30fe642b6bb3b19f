//! The cost of a cached call's key: calls are built and not run, with a key and without. The
//! baseline for large arguments is blake3 over the same bytes, on one thread.

use std::hint::black_box;
use std::time::{Duration, Instant};

use allhands::prelude::*;
use allhands::task;
use allhands_common::blob::Manifest;

use crate::Arguments;
use crate::cluster::Measured;
use crate::measure::Line;

const CALLS: u64 = 1_000_000;
const MIB: u64 = 64;

/// The number of calls with a `Shared` argument. One alone would be too short to time.
const SHARED_CALLS: u64 = 10_000;

mod plain {
    use super::*;

    #[task]
    pub(super) fn number(n: u64) -> u64 {
        n
    }

    #[task]
    pub(super) fn sum(numbers: &[f64]) -> f64 {
        numbers.iter().sum()
    }

    #[task]
    pub(super) fn sum_shared(numbers: Shared<[f64]>) -> f64 {
        numbers.iter().sum()
    }
}

mod cached {
    use super::*;

    #[task(cache)]
    pub(super) fn number(n: u64) -> u64 {
        n
    }

    #[task(cache)]
    pub(super) fn sum(numbers: &[f64]) -> f64 {
        numbers.iter().sum()
    }

    #[task(cache)]
    pub(super) fn sum_shared(numbers: Shared<[f64]>) -> f64 {
        numbers.iter().sum()
    }
}

/// Times building `calls` calls.
fn time<R>(calls: u64, make: impl Fn(u64) -> Delayed<R>) -> Duration {
    let begun = Instant::now();
    for n in 0..calls {
        _ = black_box(make(black_box(n)));
    }
    begun.elapsed()
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let calls = arguments.tasks.unwrap_or(CALLS);
    let bytes = arguments.mib.unwrap_or(MIB) << 20;
    let numbers: Vec<f64> = (0..bytes / 8).map(|n| n as f64).collect();
    let plain_bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
    let measured = Measured::start(arguments)?;
    let shared = measured.cluster.put(&numbers)?;
    let print = |system: &str, run: &str, calls: u64, rep: u32, took: Duration| {
        let mut line = Line::new(system, "key", calls, rep, took);
        line.run = Some(run.into());
        line.print()
    };
    for rep in 0..arguments.repeats {
        let both = [
            (
                "u64",
                calls,
                time(calls, plain::number::delayed),
                time(calls, cached::number::delayed),
            ),
            (
                "shared",
                SHARED_CALLS,
                time(SHARED_CALLS, |_| plain::sum_shared::delayed(shared.clone())),
                time(SHARED_CALLS, |_| cached::sum_shared::delayed(shared.clone())),
            ),
            (
                "vec",
                1,
                time(1, |_| plain::sum::delayed(&numbers)),
                time(1, |_| cached::sum::delayed(&numbers)),
            ),
        ];
        for (run, calls, without, with) in both {
            print("without", run, calls, rep, without)?;
            print("allhands", run, calls, rep, with)?;
        }
        let begun = Instant::now();
        _ = black_box(Manifest::from_data(black_box(&plain_bytes))?);
        print("blake3", "vec", 1, rep, begun.elapsed())?;
    }
    Ok(())
}
