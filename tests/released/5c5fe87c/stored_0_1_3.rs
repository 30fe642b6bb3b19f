//! What 5c5fe87c stores for a Rust program: named loops, changes to a shared folder, and a detached pipeline.
//! Each stored result and file holds the moment at which it was computed, so the same output means that it was found.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use allhands::prelude::*;
use allhands::{Failure, JobId, PerProcess};

const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Counts of `u64` that take less than 8 KiB, more than that, and more than 1 MiB. Each size is stored in another way.
const LENGTHS: [usize; 3] = [1, 3_000, 150_000];

const TEXT: &str = "all hands\non deck";

fn now() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_nanos() as u64)
}

fn named(name: &str) -> Parallel {
    Parallel::new().resume(name).keep(TEN_YEARS)
}

fn multiples_of(factor: u64) -> Box<dyn Fn(u64) -> bool + Send + Sync> {
    Box::new(move |n| n % factor == 0)
}

/// Each kind of source, of captured value and of last method has its own keys or results.
fn cached() -> Result<(), Failure> {
    // The working directory is part of a named run's keys.
    std::env::set_current_dir("/")?;
    let numbers = vec![3_u64, 1, 1];
    let table = BTreeMap::from([("all".to_owned(), 1_u64), ("deck".to_owned(), 10)]);
    let (factor, shared, test) = (3_u64, allhands::put(&numbers)?, PerProcess::new(3, multiples_of));

    let range = (0..3_u64).into_dist_iter().with_options(named("range"));
    println!("{:?}", range.map(capture!([factor, test] |n| (n * factor, (**test)(n), now()))).collect::<Vec<_>>()?);
    let rows = LENGTHS.into_dist_iter().with_options(named("rows")).map(|length| vec![now(); length]).collect::<Vec<_>>()?;
    println!("{:?}", rows.iter().map(|row| (row.len(), row.last())).collect::<Vec<_>>());
    let words = TEXT.dist_split_whitespace().with_options(named("words"));
    println!("{:?}", words.filter_map(capture!([table] |word| Some((*table.get(word)?, now())))).collect::<Vec<_>>()?);
    let pairs = numbers.dist_chunks(2).zip(numbers.dist_iter()).with_options(named("pairs"));
    println!("{:?}", pairs.map(|(chunk, n)| (chunk.len(), *n, now())).collect::<Vec<_>>()?);
    let array = shared.dist_iter().with_options(named("array"));
    println!("{:?}", array.map(capture!([shared] |n| (n + shared[0], now()))).collect::<Vec<_>>()?);
    let mut changed = numbers.clone();
    changed.dist_iter_mut().with_options(named("changed")).for_each(|n| *n += now())?;
    println!("{changed:?}");
    println!("{:?}", numbers.dist_iter().with_options(named("max")).map(|_| now()).max()?);
    // This has pieces of several items, whose bounds are part of the keys.
    let long = (0..1_100_u32).into_dist_iter().with_options(named("long"));
    println!("{}", long.fold(|| now() / 1_000_000_000, |at, _| at).sum::<u64>()?);
    Ok(())
}

/// A loop that gets through `count` items. With a higher count, it resumes.
fn steps(count: u32) -> Result<(), Failure> {
    std::env::set_current_dir("/")?;
    for (n, at) in (0..count).into_dist_iter().with_options(named("steps")).map(|n| (n, now())).collect::<Vec<_>>()? {
        println!("{n} {at}");
    }
    Ok(())
}

fn row(length: usize) -> Vec<u64> {
    vec![now(); length]
}

#[allhands::task]
fn extend(row: &[u64]) -> Vec<u64> {
    [row, &[now()]].concat()
}

fn leave() -> Result<(), Failure> {
    let job = Cluster::from_env()?.detached("released", TEN_YEARS)?;
    for length in LENGTHS {
        let first = job.submit(delayed(row)(length).replicas(1))?;
        job.submit(extend::delayed(&first))?;
    }
    println!("{}", job.leave()?.0);
    Ok(())
}

fn take(id: u64) -> Result<(), Failure> {
    let mut job = Cluster::from_env()?.job(JobId(id))?;
    let mut lines = Vec::new();
    for ended in job.results::<Vec<u64>>() {
        let row = ended.result()?;
        lines.push(format!("{} from {:?} to {:?}", row.len(), row.first(), row.last()));
    }
    lines.sort();
    println!("{}", lines.join("\n"));
    Ok(())
}

fn save(length: usize) -> u64 {
    let at = now();
    fs::write(format!("out/detached-{length}"), at.to_le_bytes().repeat(length)).unwrap();
    at
}

fn leave_outputs() -> Result<(), Failure> {
    let job = Cluster::from_env()?.detached("outputs", TEN_YEARS)?;
    for length in LENGTHS {
        job.submit(delayed(save)(length))?;
    }
    println!("{}", job.leave()?.0);
    Ok(())
}

/// Reads a file, makes or replaces another, and removes the first.
fn convert(number: usize) -> u64 {
    let (at, source) = (now(), format!("out/shared/{number}.in"));
    let length = fs::read_to_string(&source).unwrap().parse().unwrap();
    fs::write(format!("out/shared/{number}.out"), at.to_le_bytes().repeat(length)).unwrap();
    fs::remove_file(source).unwrap();
    at
}

fn outputs(id: u64) -> Result<(), Failure> {
    if fs::create_dir("out/shared").is_ok() {
        for (number, length) in LENGTHS.iter().enumerate() {
            fs::write(format!("out/shared/{number}.in"), length.to_string())?;
        }
        fs::write("out/shared/0.out", "old")?;
        fs::write("out/shared/untouched", "mine")?;
    }
    let numbers = (0..LENGTHS.len()).into_dist_iter().with_options(named("outputs").share(["out/shared"]));
    println!("{:?}", numbers.map(convert).collect::<Vec<_>>()?);
    let mut job = Cluster::from_env()?.job(JobId(id))?;
    for ended in job.results::<u64>() {
        ended.result()?;
    }
    Ok(())
}

#[allhands::main]
fn main() -> Result<(), Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["cached"] => cached(),
        ["steps", count] => steps(count.parse()?),
        ["leave"] => leave(),
        ["take", id] => take(id.parse()?),
        ["leave-outputs"] => leave_outputs(),
        ["outputs", id] => outputs(id.parse()?),
        _ => panic!("usage: stored_0_1_3 cached | steps COUNT | leave | take JOB | leave-outputs | outputs JOB"),
    }
}
