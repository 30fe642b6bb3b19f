//! Loops with the iterator, each beside the same loop with rayon. They need nothing but the API, so
//! they also run on threads.

use std::hint::black_box;
use std::time::Duration;

use allhands::prelude::*;
use rayon::prelude::*;
use rustix::time::{ClockId, clock_gettime};

/// Times the two versions of a loop, and checks that they agree.
pub trait Judge {
    fn compare<T: PartialEq + Send>(
        &self,
        name: &str,
        items: u64,
        with_rayon: impl Fn() -> T + Sync,
        with_allhands: impl Fn(Parallel) -> allhands::Result<T>,
    ) -> anyhow::Result<()>;
}

const SLOW_ITEMS: u64 = 40;
const SLOW_ITEM_TIME: Duration = Duration::from_millis(50);

/// The payoff of an option in one random market, in cents. Whole numbers have one right sum.
fn payoff(strike: f64, trial: u64) -> u64 {
    let mix = |bits: u64| (bits ^ bits >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let uniform = (mix(mix(trial)) >> 11) as f64 / (1u64 << 53) as f64;
    ((uniform.exp() - strike).max(0.0) * 100.0) as u64
}

pub fn trials(size: Option<u64>, judge: &impl Judge) -> anyhow::Result<()> {
    let items = size.unwrap_or(1_000_000_000);
    let strike = black_box(1.5);
    let with_rayon = || (0..items).into_par_iter().map(|n| payoff(strike, n)).sum::<u64>();
    judge.compare("trials", items, with_rayon, |options| {
        let trials = (0..items).into_dist_iter().with_options(options);
        trials.map(capture!([strike] | n | payoff(strike, n))).sum()
    })
}

fn work(quick_items: u64, item: u64) -> u64 {
    if item >= quick_items {
        let end = cpu_time(ClockId::ThreadCPUTime) + SLOW_ITEM_TIME;
        while cpu_time(ClockId::ThreadCPUTime) < end {}
    }
    item
}

pub fn uneven(size: Option<u64>, judge: &impl Judge) -> anyhow::Result<()> {
    let quick = size.unwrap_or(20_000);
    let items = quick + SLOW_ITEMS;
    // Without the limit, rayon gives all slow items to one thread.
    let with_rayon = || {
        (0..items as usize)
            .into_par_iter()
            .with_max_len(1)
            .map(|n| work(quick, n as u64))
            .sum::<u64>()
    };
    judge.compare("uneven", items, with_rayon, |options| {
        (0..items)
            .into_dist_iter()
            .with_options(options)
            .map(capture!([quick] | n | work(quick, n)))
            .sum()
    })
}

fn render_row((y, row): (usize, &mut [u8])) {
    let step = 3.0 / row.len() as f64;
    for (x, pixel) in row.iter_mut().enumerate() {
        let c = (x as f64 * step - 2.0, y as f64 * step - 1.5);
        let orbit =
            std::iter::successors(Some(c), |(a, b)| Some((a * a - b * b + c.0, 2.0 * a * b + c.1)));
        *pixel = orbit.take(255).take_while(|(a, b)| a * a + b * b <= 4.0).count() as u8;
    }
}

pub fn mandelbrot(size: Option<u64>, judge: &impl Judge) -> anyhow::Result<()> {
    let side = usize::try_from(size.unwrap_or(4000))?;
    let with_rayon = || {
        let mut pixels = vec![0; side * side];
        pixels.par_chunks_mut(side).enumerate().for_each(render_row);
        pixels
    };
    judge.compare("mandelbrot", side as u64, with_rayon, |options| {
        let mut pixels = vec![0; side * side];
        pixels.dist_chunks_mut(side).with_options(options).enumerate().for_each(render_row)?;
        Ok(pixels)
    })
}

pub fn cpu_time(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().unwrap_or_default()
}
