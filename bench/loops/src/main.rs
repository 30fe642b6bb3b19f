//! Times the loops on this program's default cluster, in pairs with rayon.
#![expect(clippy::print_stdout, reason = "the figures are its output")]

use std::time::Instant;

use allhands::Parallel;
use allhands_bench_loops::{Judge, mandelbrot, trials, uneven};

const PAIRS: usize = 5;

struct Medians;

impl Judge for Medians {
    fn compare<T: PartialEq + Send>(
        &self,
        name: &str,
        _: u64,
        with_rayon: impl Fn() -> T + Sync,
        with_allhands: impl Fn(Parallel) -> allhands::Result<T>,
    ) -> anyhow::Result<()> {
        let mut pairs = Vec::new();
        for _ in 0..PAIRS {
            let (expected, theirs) = timed(&with_rayon);
            let (result, ours) = timed(|| with_allhands(Parallel::new()));
            anyhow::ensure!(result? == expected, "the result of {name} is wrong");
            pairs.push((ours / theirs, ours, theirs));
        }

        pairs.sort_by(|one, other| one.0.total_cmp(&other.0));
        let (ratio, ours, theirs) = pairs[PAIRS / 2];
        println!("{name}: {ours:.3} s, and {theirs:.3} s with rayon: {ratio:.2}");
        Ok(())
    }
}

fn timed<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let begun = Instant::now();
    (work(), begun.elapsed().as_secs_f64())
}

#[allhands::main]
fn main() -> anyhow::Result<()> {
    trials(None, &Medians)?;
    uneven(None, &Medians)?;
    mandelbrot(None, &Medians)
}
