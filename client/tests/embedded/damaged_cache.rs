//! Tests that a cached result whose file is damaged is computed again, and its file replaced.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use allhands::prelude::*;
use allhands::{Failure, Memory};

use crate::tally::{counted, file, tally};

/// Twice the limit for sending a result inline.
const BYTES: usize = 2 << 20;

#[derive(Debug, Clone, Copy)]
enum Damage {
    Overwrite,
    Truncation,
    Removal,
}

impl Damage {
    fn apply(self, path: &Path) {
        fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
        let file = File::options().write(true).open(path).unwrap();
        let bytes = file.metadata().unwrap().len();

        match self {
            Self::Overwrite => file.write_all_at(&[0], bytes - 100).unwrap(),
            Self::Truncation => file.set_len(bytes / 2).unwrap(),
            Self::Removal => fs::remove_file(path).unwrap(),
        }
    }
}

fn ones(counts: PathBuf) -> Vec<u8> {
    tally(&counts);
    vec![1; BYTES]
}

fn ones_or_panic(fails: bool, counts: PathBuf) -> Vec<u8> {
    assert!(!fails, "this call fails on purpose");
    ones(counts)
}

#[allhands::task(cache)]
fn cached_ones(counts: PathBuf) -> Vec<u8> {
    ones(counts)
}

#[allhands::task(cache)]
fn cached_array(counts: PathBuf) -> Result<Shared<[u8]>, Failure> {
    Ok(allhands::put(&ones(counts))?)
}

/// Waits until the cache has written its results, and returns its only file.
fn written_file(cluster: &Cluster, cache: &Path) -> PathBuf {
    Memory::new(cluster).functions().unwrap();
    let files: Vec<_> = fs::read_dir(cache.join("blobs")).unwrap().flatten().collect();
    let [file] = &files[..] else { panic!("{files:?}") };
    file.path()
}

/// Damages the file of the result that `ask` returns in each way, between two clusters.
fn check_repair(ask: fn(&Cluster, PathBuf) -> Vec<u8>) {
    let (directory, counts) = file();
    let cache = directory.path().join("cache");
    let run = || {
        let cluster = Cluster::embedded().slots(1).cache(&cache).start().unwrap();
        assert!(ask(&cluster, counts.clone()) == vec![1; BYTES], "the result should be right");
        written_file(&cluster, &cache)
    };

    let path = run();
    let intact = fs::read(&path).unwrap();
    for (runs, damage) in (2..).zip([Damage::Overwrite, Damage::Truncation, Damage::Removal]) {
        damage.apply(&path);
        run();
        assert_eq!(counted(&counts), runs, "{damage:?} should be a miss");
        assert!(fs::read(&path).unwrap() == intact, "{damage:?} should be repaired");
    }

    run();
    assert_eq!(counted(&counts), 4, "the repaired result should be a hit");
}

#[allhands::test]
fn damaged_result_of_a_single_call_is_computed_again() {
    check_repair(|cluster, counts| {
        cluster.submit(cached_ones::delayed(counts)).unwrap().result().unwrap()
    });
}

#[allhands::test]
fn damaged_array_in_a_result_is_computed_again() {
    check_repair(|cluster, counts| {
        cluster.submit(cached_array::delayed(counts)).unwrap().ok().unwrap().to_vec()
    });
}

#[allhands::test]
fn damaged_result_of_a_named_run_is_computed_again() {
    check_repair(|cluster, counts| {
        // A process resumes only a run that has failed.
        let run = Parallel::new().on(cluster).n_jobs(1).resume("damaged");
        let calls = [false, true].map(|fails| delayed(ones_or_panic)(fails, counts.clone()));
        run.run(calls).unwrap_err().partial::<Vec<u8>>().remove(0).unwrap()
    });
}

#[allhands::test]
fn new_result_with_the_same_bytes_repairs_a_damaged_file() {
    let (directory, counts) = file();
    let cache = directory.path().join("cache");
    let compute = |counts: PathBuf| {
        let cluster = Cluster::embedded().slots(1).cache(&cache).start().unwrap();
        cluster.submit(cached_ones::delayed(counts)).unwrap().result().unwrap();
        written_file(&cluster, &cache)
    };

    let path = compute(counts.with_extension("other"));
    let intact = fs::read(&path).unwrap();
    Damage::Overwrite.apply(&path);
    assert!(fs::read(compute(counts)).unwrap() == intact);
}
