//! What 4293610e stores for a Rust program: cached results, named runs and detached jobs, in its self-describing encoding and with
//! output files. Each result and file holds the moment at which it was computed, so the same output means that it was found.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::net::Ipv4Addr;
use std::time::{Duration, UNIX_EPOCH};

use allhands::prelude::*;
use allhands::{Failure, JobId};
use serde::{Deserialize, Serialize};

const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Counts of `u64` that take less than 8 KiB, more than that, and more than 1 MiB. Each size is stored in another way.
const LENGTHS: [usize; 3] = [1, 3_000, 150_000];

/// Has each kind of value that the encoding tells apart.
#[derive(Debug, Serialize, Deserialize)]
struct Sample {
    at: u64,
    unsigned: (u8, u16, u32, u128),
    signed: (i8, i16, i32, i64, i128),
    others: (f32, f64, char, bool, bool),
    options: [Option<()>; 2],
    results: [Result<u8, String>; 2],
    bytes: CString,
    row: Vec<f64>,
    tuple_row: [u16; 3],
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gap: Option<u8>,
    two_forms: Ipv4Addr,
    variants: Vec<Variant>,
    tagged: Tagged,
    flat: Flat,
}

#[derive(Debug, Serialize, Deserialize)]
enum Variant {
    Unit,
    Newtype(u8),
    Tuple(u8, bool),
    Struct { side: u8 },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Host { address: Ipv4Addr },
}

#[derive(Debug, Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    counts: BTreeMap<String, u32>,
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_nanos() as u64)
}

fn sample(n: u32) -> Sample {
    Sample {
        at: now(),
        unsigned: (1, 300, n, u128::MAX),
        signed: (-1, -300, -70_000, i64::MIN, i128::MIN),
        others: (0.5, -0.25, 'ß', true, false),
        options: [Some(()), None],
        results: [Ok(1), Err("no".into())],
        bytes: c"rope".into(),
        row: vec![0.5; 20 * n as usize],
        tuple_row: [1, 2, 3],
        gap: (n == 1).then_some(1),
        two_forms: Ipv4Addr::LOCALHOST,
        variants: vec![Variant::Unit, Variant::Newtype(1), Variant::Tuple(2, true), Variant::Struct { side: 3 }],
        tagged: Tagged::Host { address: Ipv4Addr::LOCALHOST },
        flat: Flat { counts: BTreeMap::from([("knots".into(), n), ("sails".into(), 3)]) },
    }
}

fn row(length: usize) -> Vec<u64> {
    vec![now(); length]
}

fn save(name: String, length: usize) -> u64 {
    let at = now();
    std::fs::create_dir_all(format!("out/{name}")).unwrap();
    std::fs::write(format!("out/{name}/{length}"), at.to_le_bytes().repeat(length)).unwrap();
    at
}

/// Its argument puts each kind of value into a cache key too.
#[allhands::task(cache)]
fn stamped(sample: Sample) -> Sample {
    Sample { at: now(), ..sample }
}

#[allhands::task(cache)]
fn cached_row(length: usize) -> Vec<u64> {
    row(length)
}

#[allhands::task(cache)]
fn cached_save(length: usize) -> u64 {
    save("cached".into(), length)
}

fn named(name: &str) -> Parallel {
    Parallel::new().resume(name).keep(TEN_YEARS)
}

fn cached() -> Result<(), Failure> {
    for n in 0..2 {
        println!("{:?}", stamped::submit(Sample { at: 0, ..sample(n) })?.result()?);
    }
    for length in LENGTHS {
        println!("{:?}", cached_row::submit(length)?.result()?.last());
    }
    // The working directory is part of a named run's keys.
    std::env::set_current_dir("/")?;
    println!("{:?}", named("samples").run([0, 1, 1].map(delayed(sample)))?);
    Ok(())
}

fn leave() -> Result<(), Failure> {
    let job = Cluster::from_env()?.detached("released", TEN_YEARS)?;
    for n in 0..2 {
        job.submit(delayed(sample)(n))?;
    }
    for length in LENGTHS {
        job.submit(delayed(row)(length))?;
    }
    println!("{}", job.leave()?.0);
    Ok(())
}

fn take(id: u64) -> Result<(), Failure> {
    let mut job = Cluster::from_env()?.job(JobId(id))?;
    let mut lines = Vec::new();
    for ended in job.results_of::<Sample>(|batch| batch.returns.ends_with("Sample")) {
        lines.push(format!("{:?}", ended.result()?));
    }
    for ended in job.results_of::<Vec<u64>>(|batch| batch.returns.ends_with("<u64>")) {
        let row = ended.result()?;
        lines.push(format!("{} of {:?}", row.len(), row.last()));
    }
    lines.sort();
    println!("{}", lines.join("\n"));
    Ok(())
}

fn leave_outputs() -> Result<(), Failure> {
    let job = Cluster::from_env()?.detached("outputs", TEN_YEARS)?;
    for length in LENGTHS {
        job.submit(delayed(save)("detached".to_owned(), length))?;
    }
    println!("{}", job.leave()?.0);
    Ok(())
}

fn outputs(id: u64) -> Result<(), Failure> {
    println!("{:?}", Parallel::new().run(LENGTHS.map(|length| cached_save::delayed(length)))?);
    println!("{:?}", named("outputs").run(LENGTHS.map(|length| delayed(save)("named".to_owned(), length)))?);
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
        ["leave"] => leave(),
        ["take", id] => take(id.parse()?),
        ["leave-outputs"] => leave_outputs(),
        ["outputs", id] => outputs(id.parse()?),
        _ => panic!("usage: stored_0_1_2 cached | leave | take JOB | leave-outputs | outputs JOB"),
    }
}
