//! Tests what an embedded cluster writes and keeps. The measurements cover a whole process, so each
//! test runs in its own.

use std::sync::Arc;

use allhands::{Cluster, Parallel, Shared, delayed};

use crate::ending::{again, role};

const MIB: u64 = 1 << 20;

fn alone(test: &str) {
    again(test, "works", tempfile::tempdir().unwrap().path());
}

/// The bytes that this process has written so far, to any file or socket.
fn written() -> u64 {
    let counts = std::fs::read_to_string("/proc/self/io").unwrap();
    let count = counts.lines().find_map(|line| line.strip_prefix("wchar: "));
    count.unwrap().parse().unwrap()
}

#[allhands::test]
#[ignore = "slow"]
fn mapped_file_is_never_copied_and_an_arc_argument_is_written_to_disk_once() {
    if role().is_none() {
        return alone(
            "stored::mapped_file_is_never_copied_and_an_arc_argument_is_written_to_disk_once",
        );
    }
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let parallel = Parallel::new().on(&cluster);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("array");
    std::fs::write(&path, vec![1; 32 << 20]).unwrap();

    let before = written();
    let opened = Shared::<[u8]>::open(&path).unwrap();
    let parts = (0..32).map(|part| opened.slice(part << 20..(part + 1) << 20));
    let length = |part: Shared<[u8]>| part.iter().filter(|byte| **byte == 1).count();
    assert_eq!(parallel.run(parts.map(delayed(length))).unwrap(), [1 << 20; 32]);
    let for_file = written() - before;
    assert!(
        for_file < MIB,
        "a mapped file should not be copied, but {for_file} bytes were written"
    );

    let array = Arc::new(vec![u64::MAX; 4 << 20]);
    let at = |array: Arc<Vec<u64>>, at: usize| array[at];
    let before = written();
    let calls = (0..100_000).map(|n| delayed(at)(Arc::clone(&array), n));
    assert!(parallel.run(calls).unwrap().iter().all(|word| *word == u64::MAX));
    let for_array = written() - before;
    let once = 32 * MIB..2 * 32 * MIB;
    assert!(
        once.contains(&for_array),
        "32 MiB should be written once, but {for_array} bytes were written"
    );
}

#[allhands::test]
fn unreferenced_arrays_are_removed_from_the_store() {
    if role().is_none() {
        return alone("stored::unreferenced_arrays_are_removed_from_the_store");
    }
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let parallel = Parallel::new().on(&cluster);
    // Send ten large arguments. A store that never removed them would have ten files.
    for n in 0..10u64 {
        let length = |array: Vec<u64>| array.len();
        assert_eq!(parallel.run([vec![n; 1 << 20]].map(delayed(length))).unwrap(), [1 << 20]);
    }
    let temporary = std::env::temp_dir();
    let own = format!("allhands-{}-", std::process::id());
    let directories = temporary.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let blobs = directories
        .filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with(&own))
        .map(|path| path.join("blobs/blobs"))
        .filter_map(|path| path.read_dir().ok())
        .map(Iterator::count)
        .sum::<usize>();
    assert!(blobs <= 2, "at most 2 of the 10 arguments should remain stored, not {blobs}");
}
