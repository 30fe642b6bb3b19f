//! One of two workers is bad: its calls fail, crash or hang.

use std::time::Duration;

use allhands::prelude::*;
use serde::{Deserialize, Serialize};

use crate::batch::{connect, warm_up};
use crate::support::{Dev, eventually};

const CALLS: u64 = 60;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Bad {
    Fails,
    Crashes,
    Hangs,
}

#[expect(clippy::disallowed_methods, reason = "the task is to take its time")]
fn work(bad: Bad, bad_worker: u32, n: u64) -> u64 {
    let is_bad = std::os::unix::process::parent_id() == bad_worker;
    match is_bad.then_some(bad) {
        None => std::thread::sleep(Duration::from_millis(20)),
        Some(Bad::Fails) => panic!("a stale file handle"),
        Some(Bad::Crashes) => std::process::abort(),
        Some(Bad::Hangs) => std::thread::sleep(Duration::from_secs(3600)),
    }
    n
}

pub(crate) fn no_call_is_lost_to_a_worker_that_fails_crashes_or_hangs() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "2", "--slots", "1"]);
    let pid = dev.pid("worker-1").as_raw_nonzero().get().unsigned_abs();
    for bad in [Bad::Fails, Bad::Crashes, Bad::Hangs] {
        let cluster = connect(&dev);
        warm_up(&dev, &cluster);
        let parallel = Parallel::new().on(&cluster);
        let parallel = match bad {
            Bad::Fails => parallel.retries(1),
            Bad::Crashes => parallel,
            Bad::Hangs => parallel.speculate(true),
        };
        let run = || {
            let results = parallel.run((0..CALLS).map(|n| delayed(work)(bad, pid, n))).unwrap();
            assert_eq!(results, Vec::from_iter(0..CALLS), "{bad:?}");
        };
        run();
        if let Bad::Fails = bad {
            // The evidence comes by range, and so short a run may have too few.
            let why = eventually("the job has excluded it", || {
                run();
                let status = dev.status()?;
                let mut workers = status["workers"].as_array()?.iter();
                let bad = workers.find(|worker| worker["name"] == "worker-1")?;
                Some(bad["refuses"].as_str()?.to_owned())
            });
            assert!(why.contains("a stale file handle"), "{why}");
        }
    }
}
