//! Uses the Rust API as the manual and the rustdoc of df3c05021 show it. Prints "right" as long as
//! all of it works as it did. Loops are slow to compile, so there are few of them.

use std::fs;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use allhands::prelude::*;
use allhands::{CacheLimits, CacheSelection, Cause, Failure, Level, Memory, PerProcess, TaskErrorKind, TryError, Until, context};
use serde::{Deserialize, Serialize};

// Names that a program may import, and that nothing below needs.
#[allow(unused_imports)]
use allhands::{
    Arg, AsCompleted, AttemptId, Batch, BatchId, BlobId, Borrowed, Buffered, CachedFunction, CachedResult, CancelOnDrop, Cancelled, Capturable,
    CapturesNothing, Collected, Context, Detached, Element, EmbeddedBuilder, Error, Feed, FunctionError, IntoArg, Job, JobBatch, JobId, Line, Note,
    OnError, OpaqueError, Outcome, Placement, Progress, Recurs, RemoteBuilder, Results, Ret, RetryWhen, RunError, SerdeArguments, SerdeReference,
    SharedMut, Slice, TaskId, TaskMessage, TaskRef, Waited, WorkerId, init, select, unblock, wait_timeout,
    iter::{
        ByMutable, ByReference, ByValue, Chain, Closure, DistBridge, DistIter, DistSlice, DistString, FromDistIterator, Indexed, IntoDistIterator,
        IntoIter, IntoStream, Item, Lend, LoopOver, Owned, Returnable, SerdeItems, SerdeSource, Try,
    },
};

const MINUTE: Duration = Duration::from_secs(60);
const MOMENT: Duration = Duration::from_millis(1);

type Done = Result<(), Failure>;

fn square(n: u64) -> u64 {
    assert!(n != 13, "unlucky");
    n * n
}

fn squares(numbers: std::ops::Range<u64>) -> impl Iterator<Item = Delayed<u64>> + Send + Unpin {
    numbers.map(delayed(square))
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Odd(u64);

fn half(n: u64) -> Result<u64, Odd> {
    if n % 2 == 0 { Ok(n / 2) } else { Err(Odd(n)) }
}

static FACTOR: OnceLock<u64> = OnceLock::new();

fn calls() -> Done {
    let parallel = Parallel::new().n_jobs(2).batch_size(BatchSize::Auto).pre_dispatch(8).max_nbytes(None).prefer(Prefer::Processes).name("calls");
    let parallel = parallel.retries(1).backoff(MOMENT, MOMENT).timeout(MINUTE).deadline(5 * MINUTE).queue_timeout(MINUTE).priority(1).group("all");
    let parallel = parallel.resources(Resources::cpus(1).memory(1 << 20)).idempotent(true).speculate(false).replicas(1).record(true).verbose(0);
    assert_eq!(parallel.clone().progress(|it| assert!(it.done <= 3)).run(squares(0..3))?, [0, 1, 4]);
    assert_eq!(parallel.start(squares(0..3))?.wait()?, [0, 1, 4]);
    assert_eq!(parallel.run_iter(squares(2..u64::MAX)).next().unwrap()?, 4);
    assert_eq!(parallel.run_unordered(squares(0..3)).count(), 3);
    assert_eq!(parallel.feed(|| squares(0..3)).run_iter().count(), 3);
    assert_eq!(parallel.run(borrowed("a bc".split(' ')).delayed(str::len))?, [1, 2]);

    let prepared = Parallel::new().env("WORD", "set").initializer(|n: u64| _ = FACTOR.set(n), (3,));
    assert_eq!(prepared.run([delayed(|| format!("{} {:?}", std::env::var("WORD").unwrap(), FACTOR.get()))()])?, ["set Some(3)"]);
    Ok(())
}

fn failures() -> Done {
    let error = Parallel::new().pre_dispatch(1).run(squares(12..15)).unwrap_err();
    let task = error.task().unwrap();
    assert!(matches!(task.kind(), TaskErrorKind::Ended(Cause::Panicked { message, .. }) if message == "unlucky"));
    assert_eq!((task.index(), task.tries(), error.partial::<u64>()[0]), (1, 1, Some(144)));
    assert!(task.function().ends_with("square") && task.arguments().contains("13") && task.worker().is_some());

    assert_eq!(Parallel::new().run_collect(squares(12..15))?.into_iter().flatten().count(), 2);
    assert!(Parallel::new().on_error(Collect).run(squares(13..14))?[0].is_err());
    assert!(Parallel::new().fail_after(2).run(squares(12..15)).is_ok());
    assert!(matches!(Parallel::new().try_run([2, 3].map(delayed(half))), Err(TryError::Failed { error: Odd(3), .. })));
    Ok(())
}

fn loops() -> Done {
    let (weights, table) = (vec![1_u64, 10], PerProcess::new(3, |length: usize| vec![2_u64; length]));
    let numbers = (0..4_usize).into_dist_iter().with_options(Parallel::new().retries(1)).with_min_len(1).with_max_len(2);
    let weighed = numbers.enumerate().filter(|(_, n)| *n > 0).map(capture!([weights, table] |(at, _)| weights[at % 2] * table[0]));
    assert_eq!(weighed.fold(|| 0, |sum, n| sum + n).reduce(|| 0, |a, b| a + b)?, 42);

    assert_eq!("1\n2".dist_lines().map(|line| line.parse::<u8>()).try_collect()??, [1, 2]);
    let mut values = vec![1, 2];
    values.dist_iter_mut().for_each(|value| *value += 1)?;
    assert_eq!(values, [2, 3]);
    assert_eq!((0_u64..).dist_bridge().find_first(|n| n * n > 10)?, Some(4));
    Ok(())
}

#[allhands::task(name = "add", retries = 2, backoff = "1ms", timeout = "1m", priority = 1, resources(cpus = 1), codec = "bincode")]
fn add(a: u64, b: u64) -> u64 {
    context().log(Level::Info, "adding", &[("a", &a)]);
    context().progress(1, 1);
    assert!(context().task().is_some() && context().idempotency_key().is_some() && !context().cancelled().is_set());
    a + b
}

#[allhands::task(wait)]
fn total(parts: Vec<Execution<u64>>) -> Result<u64, Failure> {
    parts.iter().map(|part| Ok(part.result()?)).sum()
}

#[allhands::task(memo)]
async fn length(text: &str) -> Result<u64, Failure> {
    Ok(add::submit(text.len() as u64, 0)?.await?)
}

fn executions(cluster: &Cluster) -> Done {
    let first = delayed(square)(2).retries(1).timeout(MINUTE).delay(MOMENT).priority(1).group("first").submit()?;
    let second = add::submit(&first, 1)?;
    let parts = vec![first, second, cluster.submit(allhands::call(square, (3_u64,)))?];
    assert_eq!(total::call(parts.clone())?, 18);
    allhands::wait(&parts, Until::All);
    assert_eq!(allhands::as_completed(&parts).count(), 3);
    assert!(parts[0].done() && parts[0].error().is_none() && !parts[0].cancel() && parts[0].result_timeout(MINUTE)? == 4);
    assert_eq!(length::call("hands")?, 5);
    assert_eq!(cluster.map(squares(0..3), 2).count(), 3);

    let late = delayed(square)(4).start_at(SystemTime::now() + 60 * MINUTE).group("late").submit()?;
    cluster.cancel_group("late");
    assert!(late.result().is_err());
    Ok(cluster.wait_all()?)
}

fn arrays_and_files() -> Done {
    let mut writer = ArrayWriter::<u64>::new()?;
    writer.push(&[1, 2, 3, 4])?;
    let parts = [writer.finish()?.reshape(&[2, 2])?.rows(1..2), allhands::put(&[5, 6, 7])?.slice(0..2)];
    assert_eq!(Parallel::new().run(parts.map(delayed(|part: Shared<[u64]>| part.iter().sum::<u64>())))?, [7, 11]);

    for folder in ["out", "both"] {
        fs::create_dir_all(folder)?;
    }
    fs::write("in", "text")?;
    let copy = |to: String| _ = fs::copy("in", to).unwrap();
    Parallel::new().files(["in"]).outputs(["out"]).share(["both"]).run(["out/a", "both/b"].map(String::from).map(delayed(copy)))?;
    assert_eq!(Shared::<[u8]>::open("out/a")?.load()?, fs::read("both/b")?);
    Ok(())
}

#[allhands::task(cache(version = 1, ignore(_noise)))]
fn stamp(_noise: u8) -> SystemTime {
    SystemTime::now()
}

fn cache(cluster: &Cluster) -> Done {
    assert_eq!(stamp::call(1)?, stamp::call(2)?);
    let memory = Memory::new(cluster).namespace("api").max_age(60 * MINUTE);
    let cached = memory.cache(square);
    assert_eq!(cached(5).submit()?.result()?, 25);
    memory.reduce(CacheSelection::All, CacheLimits::NONE)?;
    assert!(memory.find(&cached(6))?.is_none());
    assert_eq!(Parallel::new().resume("api").keep(MINUTE).run(squares(0..2))?, [0, 1]);
    Ok(())
}

fn detached(cluster: &Cluster) -> Done {
    let job = cluster.detached("api", MINUTE)?;
    job.submit(delayed(square)(6))?;
    let mut job = cluster.job(job.leave()?)?;
    assert_eq!(job.results::<u64>().next().unwrap().result()?, 36);
    assert_eq!(job.name(), "api");
    Ok(())
}

/// The other ways to get a cluster only have to compile.
#[allow(dead_code)]
fn clusters(addresses: &str, identity: &str) -> allhands::Result<[Cluster; 4]> {
    Ok([
        Cluster::embedded().slots(2).cache("cache").cache_bytes(1 << 30).start()?,
        Cluster::connect(addresses, identity)?,
        Cluster::connect_patiently(addresses, identity, MINUTE)?,
        Cluster::remote(addresses, identity).lease(MINUTE).patience(MINUTE).connect()?,
    ])
}

#[allhands::main]
fn main() -> Done {
    let cluster = Cluster::from_env()?;
    calls()?;
    failures()?;
    loops()?;
    executions(&cluster)?;
    arrays_and_files()?;
    cache(&cluster)?;
    if std::env::var_os("ALLHANDS_CLUSTER").is_some() {
        detached(&cluster)?;
    }
    allhands::shutdown();
    println!("right");
    Ok(())
}
