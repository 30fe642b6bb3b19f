//! What df3c05021 stores for a Rust program: cached results, named runs, files, originals, a
//! detached pipeline, and checkpoints. Each stored result and file holds the moment at which it was
//! computed, so the same output means that it was found.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::time::{Duration, UNIX_EPOCH};

use allhands::prelude::*;
use allhands::{Failure, JobId, PerProcess};

const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Counts of `u64` that take less than 8 KiB, more than that, and more than 1 MiB. Each size is
/// stored in another way.
const LENGTHS: [usize; 3] = [1, 3_000, 150_000];

fn now() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_nanos() as u64)
}

fn named(name: &str) -> Parallel {
    Parallel::new().resume(name).keep(TEN_YEARS)
}

#[allhands::task(cache)]
fn cached_row(length: usize) -> Vec<u64> {
    vec![now(); length]
}

/// The word has no effect but on the key.
#[allhands::task(cache, codec = "cbor")]
fn cached_word(word: &str) -> (String, u64) {
    (word.to_owned(), now())
}

/// With a closure in its place, the keys would change with each build.
fn sevens(length: usize) -> Vec<u64> {
    vec![7; length]
}

/// A cached function, and a named run of each kind: of calls, of borrowed items, and a reduction
/// with captured values.
fn cached() -> Result<(), Failure> {
    // The working directory is part of a named run's keys.
    std::env::set_current_dir("/")?;
    let cached = Parallel::new().run(LENGTHS.map(|length| cached_row::delayed(length)))?;
    for row in cached.into_iter().chain(named("rows").run(LENGTHS.map(delayed(row)))?) {
        println!("{} of {:?}", row.len(), row.last());
    }
    println!("{:?}", cached_word::call("hands")?);
    println!("{:?}", named("words").run(borrowed(["all", "hands"]).delayed(|word| (word.len(), now())))?);
    let (step, table) = (3_u64, PerProcess::new(2, sevens));
    let stamps = (0..20_u64).into_dist_iter().with_options(named("reduced")).map(capture!([step, table] |n| vec![(n * step + table[1], now())]));
    println!("{:?}", stamps.reduce_with(|a, b| [a, b].concat())?);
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

/// Writes a file with a time and permissions that it would not get by itself.
fn write(path: &str, at: u64, length: usize) {
    fs::write(path, at.to_le_bytes().repeat(length)).unwrap();
    let file = File::options().write(true).open(path).unwrap();
    file.set_permissions(Permissions::from_mode(0o750)).unwrap();
    file.set_modified(UNIX_EPOCH + Duration::new(1_000_000_000, 123_456_789)).unwrap();
}

fn save(length: usize) -> u64 {
    let at = now();
    write(&format!("out/detached-{length}"), at, length);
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
    write(&format!("out/shared/{number}.out"), at, length);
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
    for path in ["out/shared/0.out", "out/shared/2.out", "out/detached-1", "out/detached-150000"] {
        let stat = fs::metadata(path)?;
        println!("{path} {:o} {}.{}", stat.mode(), stat.mtime(), stat.mtime_nsec());
    }
    Ok(())
}

/// Below `folder`, turns each `*.txt` into capitals, removes each `*.tmp`, and adds `done` to each
/// directory.
fn tidy_folder(folder: String) {
    for entry in fs::read_dir(&folder).unwrap().collect::<Vec<_>>() {
        let path = entry.unwrap().path().into_os_string().into_string().unwrap();
        match path.rsplit_once('.') {
            Some((_, "txt")) => fs::write(&path, fs::read_to_string(&path).unwrap().to_uppercase()).unwrap(),
            Some((_, "tmp")) => fs::remove_file(&path).unwrap(),
            Some(_) => {}
            None => tidy_folder(path),
        }
    }
    fs::write(format!("{folder}/done"), "done").unwrap();
}

/// One job with a task for each folder. A task begins when the files of the one before it have
/// arrived.
fn tidy(folders: &[&str]) -> Result<(), Failure> {
    for folder in folders {
        let one = [folder.to_string()].into_dist_iter().with_options(Parallel::new().share(["."]));
        one.for_each(tidy_folder)?;
    }
    Ok(())
}

/// A program for `allhands run`. It does what `resumed.sh` does, but its tasks make the result.
fn resumed() -> Result<(), Failure> {
    let Ok(at) = fs::read_to_string("checkpoints/at") else {
        fs::write("scratch", "dropped")?;
        fs::create_dir_all("checkpoints")?;
        fs::write("checkpoints/at", now().to_string())?;
        loop {
            std::thread::park();
        }
    };
    let finish = |at: String| {
        let (input, word) = (fs::read_to_string("input").unwrap(), std::env::var("WORD").unwrap());
        fs::write("result", format!("{at} {input} {word}")).unwrap();
    };
    println!("resumed from {at}");
    Parallel::new().run([delayed(finish)(at)])?;
    std::process::exit(7)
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
        ["tidy", ref folders @ ..] => tidy(folders),
        ["resumed"] => resumed(),
        _ => panic!("usage: stored_0_1_5 cached | steps COUNT | leave | take JOB | leave-outputs | outputs JOB | tidy FOLDER… | resumed"),
    }
}
