//! Tests overload: more results than fit in memory, and more programs than a coordinator accepts.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;

use allhands::prelude::*;
use rustix::process::{Resource, Rlimit, prlimit};

use crate::batch::connect;
use crate::support::{Dev, eventually, kill_9};

/// The memory of each process, in MiB. A coordinator caches 256 MiB of segments, and a worker holds
/// about 64 MiB of outcomes, in buffers of up to twice their length.
const MEMORY: [(&str, u64); 2] = [("coordinator-1", 448), ("worker-1", 256)];

/// The number of results in a batch. Each has 60 kB.
const RESULTS: u64 = 2_500;

/// The number of batches. Together their results exceed the memory of any process.
const BATCHES: u64 = 4;

fn long(n: u64) -> String {
    format!("{n:>10}").repeat(6_000)
}

/// Also appends a byte to the file `tally`, to count the results.
fn counted_long(n: u64, tally: PathBuf) -> String {
    File::options().append(true).open(tally).unwrap().write_all(b".").unwrap();
    long(n)
}

/// The results wait for a late reader, who gets them all. Other programs are served meanwhile.
pub(crate) fn results_larger_than_memory_wait_for_a_slow_reader() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"]);
    for (name, mebibytes) in MEMORY {
        let limit = Rlimit { current: Some(mebibytes << 20), maximum: Some(mebibytes << 20) };
        prlimit(Some(dev.pid(name)), Resource::Data, limit).unwrap();
    }
    let late = connect(&dev);
    let tally = tempfile::NamedTempFile::new().unwrap();
    let numbers = |batch: u64| batch..batch + RESULTS;
    let start = |batch| {
        let calls = numbers(batch).map(|n| delayed(counted_long)(n, tally.path().to_owned()));
        Parallel::new().on(&late).start(calls).unwrap()
    };
    let unread: Vec<_> = (0..BATCHES).map(start).collect();
    let made = || tally.as_file().metadata().unwrap().len();
    let mut checked = 0;
    while checked < BATCHES * RESULTS {
        checked =
            eventually("more results are made", || Some(made()).filter(|made| *made > checked));
    }
    let short = Parallel::new().on(&connect(&dev)).run((0..1_000).map(delayed(i64::abs))).unwrap();
    assert_eq!(short.len(), 1_000);
    for (batch, results) in (0..).zip(unread) {
        assert!(
            results.wait().unwrap().into_iter().eq(numbers(batch).map(long)),
            "batch {batch} should deliver all its results"
        );
    }
}

pub(crate) fn program_over_the_limit_is_notified_and_admitted_later() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"]);
    kill_9(dev.pid("coordinator-1"));
    let _coordinator = dev.start_again_as("coordinator-1", |mut command| {
        command.args(["--programs-max", "1"]);
        command
    });
    let first = connect(&dev);
    let address = std::fs::read_to_string(dev.dir().join("cluster")).unwrap();
    let refused = Cluster::connect(address.trim(), dev.dir().join("client")).unwrap_err();
    assert!(
        refused.retry_can_help() && format!("{refused:?}").contains("--programs-max"),
        "the refusal should be retryable and name the limit: {refused:?}"
    );
    drop(first);
    assert_eq!(Parallel::new().on(&connect(&dev)).run([delayed(i64::abs)(-1)]).unwrap(), [1]);
}
