//! What 7e56d1fc stores for a Rust program, in both of its codecs: cached results, a named run and a detached job.
//! Each result holds the moment at which it was computed, so the same output means that it was found.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use allhands::JobId;
use allhands::prelude::*;
use serde::{Deserialize, Serialize};

const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Stored with bincode.
#[derive(Debug, Serialize, Deserialize)]
struct Plain {
    name: String,
    weights: Vec<f64>,
    limit: Option<i32>,
    at: u64,
}

/// Stored with CBOR, because bincode cannot read a tagged enum.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Circle { radius: f64, at: u64 },
    Word { text: String, at: u64 },
}

/// Stored with CBOR, because its fields are not known in advance.
#[derive(Debug, Serialize, Deserialize)]
struct Flat {
    at: u64,
    #[serde(flatten)]
    counts: BTreeMap<String, u32>,
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_nanos() as u64)
}

fn plain(n: u32) -> Plain {
    Plain { name: format!("n{n}"), weights: vec![0.5; n as usize], limit: Some(-7), at: now() }
}

fn tagged(n: u32) -> Tagged {
    match n % 2 {
        0 => Tagged::Circle { radius: f64::from(n), at: now() },
        _ => Tagged::Word { text: "ahoy".repeat(n as usize), at: now() },
    }
}

#[allhands::task(cache)]
fn cached_plain(n: u32) -> Plain {
    plain(n)
}

#[allhands::task(cache)]
fn cached_tagged(n: u32) -> Tagged {
    tagged(n)
}

#[allhands::task(cache)]
fn flat(word: &str) -> Flat {
    Flat { at: now(), counts: BTreeMap::from([(word.to_owned(), 3)]) }
}

/// Only its argument needs CBOR.
#[allhands::task(cache)]
fn of_tagged(_shape: Tagged) -> u64 {
    now()
}

/// Above 1 MiB, so that a worker keeps it.
#[allhands::task(cache)]
fn long_plain() -> Vec<u64> {
    vec![now(); 300_000]
}

#[allhands::task(cache)]
fn long_tagged() -> Vec<Tagged> {
    let at = now();
    (0..50_000).map(|_| Tagged::Circle { radius: 1.0, at }).collect()
}

#[allhands::task(cache)]
fn array() -> Result<Shared<[u64]>, allhands::Failure> {
    Ok(allhands::put(&vec![now(); 300_000][..])?)
}

fn cached() -> Result<(), allhands::Failure> {
    println!("{:?}", Parallel::new().run((0..3).map(|n| cached_plain::delayed(n)))?);
    println!("{:?}", Parallel::new().run((0..3).map(|n| cached_tagged::delayed(n)))?);
    println!("{:?}", flat::submit("rope")?.result()?);
    println!("{}", of_tagged::submit(Tagged::Circle { radius: 2.0, at: 0 })?.result()?);
    println!("{:?}", long_plain::submit()?.result()?.last());
    println!("{:?}", long_tagged::submit()?.result()?.last());
    println!("{:?}", array::submit()?.ok()?.last());

    // The working directory is part of a named run's keys.
    std::env::set_current_dir("/")?;
    let named = |name: &str| Parallel::new().resume(name).keep(TEN_YEARS);
    // Equal calls of a named run have results of their own.
    println!("{:?}", named("plain").run([1, 2, 2].map(delayed(plain)))?);
    println!("{:?}", named("tagged").run([1, 2, 2].map(delayed(tagged)))?);
    Ok(())
}

fn leave() -> Result<(), allhands::Failure> {
    let job = Cluster::from_env()?.detached("released", TEN_YEARS)?;
    for n in 0..3 {
        job.submit(delayed(plain)(n))?;
        job.submit(delayed(tagged)(n))?;
    }
    println!("{}", job.leave()?.0);
    Ok(())
}

fn take(id: u64) -> Result<(), allhands::Failure> {
    let mut job = Cluster::from_env()?.job(JobId(id))?;
    let mut lines = Vec::new();
    for ended in job.results_of::<Plain>(|batch| batch.returns.ends_with("Plain")) {
        lines.push(format!("{:?}", ended.result()?));
    }
    for ended in job.results_of::<Tagged>(|batch| batch.returns.ends_with("Tagged")) {
        lines.push(format!("{:?}", ended.result()?));
    }
    lines.sort();
    println!("{}", lines.join("\n"));
    Ok(())
}

#[allhands::main]
fn main() -> Result<(), allhands::Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["cached"] => cached(),
        ["leave"] => leave(),
        ["take", id] => take(id.parse()?),
        _ => panic!("usage: stored cached | leave | take JOB"),
    }
}
