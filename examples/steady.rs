//! A self-checking job, to run while machines come and go. While a given file exists, it makes
//! calls, and sums arrays with calls that depend on each other. Each call must return its own value
//! exactly once, and all readers of a random value must agree.
//!
//! ```text
//! touch runs && ALLHANDS_CLUSTER=… cargo run --release --example steady -- runs & … rm runs
//! ```
//!
//! With `--light` after the file, the job leaves most of the processor to others.

use std::fmt::Display;
use std::hash::BuildHasher;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use allhands::prelude::*;
use anyhow::{Context as _, ensure};

/// How long a call takes.
const NAP: Duration = Duration::from_millis(20);
/// What `--light` adds to each call and each sum.
const REST: Duration = Duration::from_millis(500);
/// Between two lines that say how far it is.
const LINE: Duration = Duration::from_secs(1);
/// Of an array, which is longer than what travels at once.
const NUMBERS: u64 = 200_000;
const PARTS: usize = 4;

/// A text of so many kilobytes that differs for each number.
fn text(n: u64, kilobytes: usize) -> String {
    format!("{n:020}").repeat(50 * kilobytes)
}

/// This task's argument and result are large enough to travel directly between the program and the
/// worker.
fn next(number: String, nap: Duration) -> String {
    std::thread::sleep(nap);
    text(number[..20].parse::<u64>().map_or(0, |n| n + 1), 100)
}

#[allhands::task]
fn sum_of(part: Shared<[u64]>) -> u64 {
    part.iter().sum()
}

#[allhands::task]
fn add(sums: &[u64]) -> u64 {
    sums.iter().sum()
}

/// Returns a value that differs each time it is computed, and is large enough to stay on workers.
#[allhands::task]
#[expect(clippy::disallowed_types, reason = "it is meant to differ")]
fn random() -> String {
    text(std::hash::RandomState::new().hash_one(0), 100)
}

#[allhands::task]
fn echo(text: String) -> String {
    text
}

/// Whether tasks and the program read the same random values, before and after `meanwhile`.
fn readers_agree(meanwhile: impl FnOnce() -> allhands::Result<bool>) -> allhands::Result<bool> {
    let values = (0..PARTS).map(|_| random::submit()).collect::<allhands::Result<Vec<_>>>()?;
    let read = || values.iter().map(echo::submit).collect::<allhands::Result<Vec<_>>>();
    let early = read()?;
    let mut is_right = meanwhile()?;
    let late = read()?;
    for (value, seen) in values.iter().cycle().zip(early.iter().chain(&late)) {
        is_right &= seen.result()? == value.result()?;
    }
    Ok(is_right)
}

/// The sum of an array that is there for this alone.
fn sum(n: u64) -> allhands::Result<u64> {
    let array = allhands::put(&(n..n + NUMBERS).collect::<Vec<_>>())?;
    let length = array.len() / PARTS;
    let parts = (0..PARTS).map(|part| array.slice(part * length..(part + 1) * length));
    let sums = parts.map(sum_of::submit).collect::<allhands::Result<Vec<_>>>()?;
    Ok(add::submit(&sums)?.result()?)
}

/// What becomes of a call, or a sum: it is begun, or it ends with its value or another one.
enum Event {
    Begun,
    Ended { is_right: bool },
}

fn ended<T: PartialEq, E: Display>(result: Result<T, E>, expected: T) -> Event {
    let is_right = result.map(|value| value == expected).unwrap_or_else(|error| {
        eprintln!("{error}");
        false
    });
    Event::Ended { is_right }
}

/// Counts calls, or sums.
#[derive(Default)]
struct Tally {
    /// Whether each of them has ended.
    seen: Vec<bool>,
    open: usize,
    twice: usize,
    wrong: usize,
}

impl Tally {
    fn add(&mut self, index: usize, event: Event) {
        match event {
            Event::Begun => {
                self.seen.push(false);
                self.open += 1;
            }
            Event::Ended { is_right } => {
                self.wrong += usize::from(!is_right);
                if std::mem::replace(&mut self.seen[index], true) {
                    self.twice += 1;
                } else {
                    self.open -= 1;
                }
            }
        }
    }
}

#[allhands::main]
fn main() -> anyhow::Result<()> {
    let runs: PathBuf = std::env::args_os().nth(1).context("say which file must be there")?.into();
    let rest = if std::env::args_os().any(|it| it == "--light") { REST } else { Duration::ZERO };
    let is_on = move |_: &u64| runs.exists();
    let (tell, told) = mpsc::channel();

    let begin = tell.clone();
    let end = tell.clone();
    let goes_on = is_on.clone();
    std::thread::spawn(move || {
        let begin = move |n: &u64| _ = begin.send((0, *n as usize, Event::Begun));
        let calls = (0..)
            .take_while(goes_on)
            .inspect(begin)
            .map(move |n| delayed(next)(text(n, 10), NAP + rest));
        let parallel = Parallel::new().on_error(Collect);
        for (index, result) in parallel.run_unordered(calls) {
            _ = end.send((0, index, ended(result, text(index as u64 + 1, 100))));
        }
    });
    std::thread::spawn(move || {
        for n in (0..).take_while(is_on) {
            let expected = NUMBERS * n + NUMBERS * (NUMBERS - 1) / 2;
            _ = tell.send((1, n as usize, Event::Begun));
            let is_right = readers_agree(|| Ok(sum(n)? == expected));
            _ = tell.send((1, n as usize, ended(is_right, true)));
            std::thread::sleep(rest);
        }
    });

    let mut all = [Tally::default(), Tally::default()];
    let mut pause = Duration::ZERO;
    let mut last = Instant::now();
    let mut line = Instant::now();
    for (kind, index, event) in told {
        if matches!(event, Event::Ended { .. }) {
            pause = pause.max(last.elapsed());
            last = Instant::now();
        }
        all[kind].add(index, event);
        if line.elapsed() > LINE {
            println!("{}", report(&all, pause));
            pause = Duration::ZERO;
            line = Instant::now();
        }
    }
    println!("{}", report(&all, pause));
    let is_right = all.iter().all(|tally| tally.open + tally.twice + tally.wrong == 0);
    ensure!(is_right, "not each of them has its value once");
    Ok(())
}

/// How far it is. `pause` is the longest one between two results since the last line.
fn report(all: &[Tally; 2], pause: Duration) -> String {
    let sum = |of: fn(&Tally) -> usize| all.iter().map(of).sum::<usize>();
    let ended = all.each_ref().map(|tally| tally.seen.len() - tally.open);
    let twice = sum(|tally| tally.twice);
    let wrong = sum(|tally| tally.wrong);
    format!(
        "calls {}, sums {}, open {}, twice {twice}, wrong {wrong}, pause_ms {}",
        ended[0],
        ended[1],
        sum(|tally| tally.open),
        pause.as_millis()
    )
}
