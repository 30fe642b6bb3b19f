//! Tests cached values that stay in the Raft log's files instead of being copied into the cache.

use std::fs;
use std::os::unix::fs::MetadataExt;

use super::*;
use crate::extent::tests::write_log_file;

const BYTES: u64 = 100_000;
const ALL: [u32; 4] = [1, 2, 3, 4];

/// Publishes [`ALL`] from file 7 of a log in `dir`, and closes the cache.
fn publish_logged(dir: &Path) {
    let mut cache = Cache::new(config(dir, u64::MAX));
    let mut builder = SegmentBuilder::new(1);
    for number in ALL {
        builder.push(DONE, [&vec![number as u8; BYTES as usize][..]].into_iter());
    }
    let outcomes = rows(&mut builder);
    cache.send(Request::Publish {
        teammates: Teammates::default(),
        arguments: arguments(&ALL),
        extent: Some(write_log_file(dir, 7, outcomes.segment.bytes())),
        outcomes,
        held_blobs: Vec::new(),
        pending_refresh: None,
        owner: "ann".into(),
        caching: caching("f"),
        argument_segment: SegmentId(0),
        at_ms: 100,
        task_us: 0,
    });
    assert_eq!(look_up(&mut cache, "ann", &ALL, caching("f"), 100).len(), ALL.len());
    assert_eq!(functions(&mut cache)[0].bytes / BYTES, 4);
}

fn found(dir: &Path) -> Vec<u8> {
    let hits = look_up(&mut Cache::new(config(dir, u64::MAX)), "ann", &ALL, caching("f"), 100);
    hits.into_iter().map(|(_, value)| value).collect()
}

/// The disk space that a file takes, as a number of values.
fn taken(path: &Path) -> u64 {
    fs::metadata(path).unwrap().blocks() * 512 / BYTES
}

#[test]
fn values_are_not_copied_and_their_space_is_freed_once_the_log_is_purged() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, link) = (dir.path(), dir.path().join("logged/7"));
    publish_logged(dir);
    assert!(taken(&dir.join("results/data.mdb")) < 4);

    let table = Table::open(dir).unwrap();
    let remove = |numbers: [u32; 2]| {
        table.remove(&numbers.map(|n| Owner::from_name("ann").table_key(&key(n)))).unwrap()
    };
    remove([1, 3]);
    table.trim_log_file(7).unwrap();
    assert_eq!(
        (taken(&link), table.next_untrimmed(0)),
        (4, Some(7)),
        "no space should be freed while the log still has the file"
    );
    fs::remove_file(dir.join("log-7")).unwrap();
    table.trim_log_file(7).unwrap();
    assert_eq!((taken(&link), table.next_untrimmed(0), found(dir)), (2, None, vec![2, 4]));
    remove([2, 4]);
    table.trim_log_file(7).unwrap();
    assert!(!link.exists());
}

#[test]
fn another_coordinator_gets_the_values() {
    let dir = tempfile::tempdir().unwrap();
    publish_logged(dir.path());
    let page = Table::open(dir.path()).unwrap().page(Bound::Unbounded).unwrap();
    let values = page.results.iter().map(|(key, bytes)| entry::decode(key, bytes).unwrap().1.value);
    assert_eq!(values.map(|value| value.len() as u64).collect::<Vec<_>>(), [BYTES; 4]);
}

#[test]
fn damaged_or_missing_value_is_a_miss() {
    let dir = tempfile::tempdir().unwrap();
    publish_logged(dir.path());
    let link = dir.path().join("logged/7");
    let mut bytes = fs::read(&link).unwrap();
    bytes[150_000] ^= 1;
    fs::write(&link, &bytes[..350_000]).unwrap();
    assert_eq!(found(dir.path()), [1, 3]);
    fs::remove_file(link).unwrap();
    assert!(found(dir.path()).is_empty());
}

#[test]
fn values_are_copied_if_the_name_of_their_file_is_taken() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("logged")).unwrap();
    fs::write(dir.path().join("logged/7"), "of another log").unwrap();
    publish_logged(dir.path());
    assert_eq!(found(dir.path()), [1, 2, 3, 4]);
}
