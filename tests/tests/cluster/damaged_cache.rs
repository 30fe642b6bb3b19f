//! Large cached results whose only copies are damaged while their worker is down.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use allhands::Failure;
use allhands::prelude::*;

use crate::batch::connect;
use crate::support::{Dev, eventually, kill_9};

/// Three chunks, so that a damaged one leaves the worker with a part of the blob.
const BYTES: usize = 3 << 20;

/// How many values [`ask_for_all`] reads.
const VALUES: u64 = 5;

fn filled(byte: u8, tally: PathBuf) -> Vec<u8> {
    assert!(byte != 0, "0 fails on purpose");
    File::options().create(true).append(true).open(tally).unwrap().write_all(b".").unwrap();
    vec![byte; BYTES]
}

#[allhands::task(cache)]
fn cached(byte: u8, tally: PathBuf) -> Vec<u8> {
    filled(byte, tally)
}

#[allhands::task(cache)]
fn cached_array(byte: u8, tally: PathBuf) -> Result<Shared<[u8]>, Failure> {
    Ok(allhands::put(&filled(byte, tally))?)
}

fn is_filled(bytes: Vec<u8>, byte: u8) -> bool {
    bytes == vec![byte; BYTES]
}

/// In a new session, reads one stored value in each way.
fn ask_for_all(dev: &Dev, tally: &Path) {
    let cluster = connect(dev);
    let parallel = Parallel::new().on(&cluster);
    let call = |byte: u8| cached::delayed(byte, tally.to_owned());

    assert!(is_filled(cluster.submit(call(1)).unwrap().result().unwrap(), 1));
    assert!(is_filled(parallel.run([call(2)]).unwrap().remove(0), 2));

    let passed = cluster.submit(call(3)).unwrap();
    assert!(cluster.submit(allhands::call(is_filled, (&passed, 3_u8))).unwrap().result().unwrap());

    let array = cluster.submit(cached_array::delayed(4_u8, tally.to_owned())).unwrap();
    assert!(is_filled(array.ok().unwrap().load().unwrap().to_vec(), 4));

    // A process resumes only a run that has failed.
    let calls = [5_u8, 0].map(|byte| delayed(filled)(byte, tally.to_owned()));
    let failed = parallel.n_jobs(1).resume("damaged").run(calls).unwrap_err();
    assert!(is_filled(failed.partial::<Vec<u8>>().remove(0).unwrap(), 5));
}

pub(crate) fn results_that_a_restarted_worker_finds_damaged_are_computed_again() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"]);
    let tally = dev.dir().join("tally");
    let counted = || fs::metadata(&tally).unwrap().len();
    ask_for_all(&dev, &tally);
    assert_eq!(counted(), VALUES);

    kill_9(dev.pid("worker-1"));
    eventually("the worker is gone", || dev.workers_ready() == 0);
    for entry in fs::read_dir(dev.dir().join("data/worker-1/blobs/blobs")).unwrap() {
        let path = entry.unwrap().path();
        if fs::metadata(&path).unwrap().len() >= BYTES as u64 {
            fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
            File::options().write(true).open(path).unwrap().write_all_at(&[0], 1 << 20).unwrap();
        }
    }
    let _worker = dev.start_again("worker-1");
    eventually("the worker is back", || dev.workers_ready() == 1);

    for _ in 0..2 {
        ask_for_all(&dev, &tally);
        assert_eq!(counted(), 2 * VALUES, "each value should be computed exactly once more");
    }
}
