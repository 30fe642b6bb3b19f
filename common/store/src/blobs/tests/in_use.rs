//! Tests that only chunks which are in use or mapped are safe from eviction, that the quota bounds
//! the disk usage, and that a reservation which can fit succeeds.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::fs::DirEntry;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::thread;

use allhands_os::sync::Mutex;
use proptest::prelude::*;

use super::support::*;
use crate::blobs::*;
use crate::map::Map;

const CHUNK_U64: u64 = CHUNK as u64;

/// Returns the bytes that the file system has allocated to a store's blobs. A file may take a few
/// more blocks than its length needs.
///
/// Other threads write and remove files during the scan, so it is repeated until two scans in a row
/// agree.
fn on_disk(dir: &Path) -> u64 {
    let mut before = None;
    loop {
        let now = files(&dir.join("blobs"));
        if before.as_ref() == Some(&now) {
            return now.values().map(|(blocks, _)| blocks * 512).sum();
        }
        before = Some(now);
    }
}

/// Returns the number of blocks of each file in `dir`, and when the file was last changed.
fn files(dir: &Path) -> BTreeMap<OsString, (u64, (i64, i64))> {
    let entries = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    let inspect = |entry: DirEntry| match entry.metadata() {
        Ok(file) => Some((entry.file_name(), (file.blocks(), (file.ctime(), file.ctime_nsec())))),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => panic!("{error}"),
    };
    entries.filter_map(inspect).collect()
}

fn bytes(chunks: &Range<u32>) -> Range<u64> {
    u64::from(chunks.start) * CHUNK_U64..u64::from(chunks.end) * CHUNK_U64
}

/// Writes those of `chunks` that are missing, as a transfer does, and maps them all.
fn fetch(blob: &Blob, content: &[u8], chunks: Range<u32>) -> Map {
    let in_use = blob.gather_local(bytes(&chunks)).unwrap();
    let here: Vec<u32> = blob.present_chunks().into_iter().flatten().collect();
    write(blob, content, chunks.clone().filter(|index| !here.contains(index)));
    let map = blob.map(bytes(&chunks)).unwrap();
    drop(in_use);
    map
}

#[test]
fn write_to_a_full_store_asks_readers_to_unmap_blobs_and_waits_until_they_do() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CLUSTER, taken(CHUNK)).unwrap();
    let one = content(1, CHUNK);
    let two = content(2, CHUNK);
    let kept = Arc::new(Mutex::new(Some(stored(&store, &one).map(0..CHUNK_U64).unwrap())));
    let used = Arc::new(stored(&store, &one).map(7..9).unwrap());
    let replica = Arc::clone(&kept);
    let user = Arc::downgrade(&used);
    store.set_unmap_callback(move || {
        let kept = replica.lock().take();
        if let Some(kept) = kept {
            assert!(*kept == one, "a mapped blob should keep its content");
        }
    });
    thread::scope(|scope| {
        let put = scope.spawn(|| store.put_bytes(&two).unwrap());
        while kept.lock().is_some() {
            thread::yield_now();
        }
        // A task still has the blob mapped, so the write must wait.
        assert!(!put.is_finished() && user.upgrade().is_some());
        drop(used);
        whole(&put.join().unwrap(), &two);
    });
    assert_eq!((store.usage().blob_count, store.usage().used_bytes), (1, taken(CHUNK)));
}

#[test]
fn write_to_a_full_store_waits_for_blob_handles_that_will_soon_be_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CLUSTER, taken(CHUNK)).unwrap();
    let one = content(1, CHUNK);
    let two = content(2, CHUNK);
    let held = Mutex::new(Some(stored(&store, &one)));
    assert!(
        matches!(store.put_bytes(&two), Err(PutError::Full(_))),
        "the write should not wait for a handle that may never be dropped"
    );
    store.set_wait_callback(move || held.lock().take().is_some());
    whole(&store.put_bytes(&two).unwrap(), &two);
}

#[test]
fn blob_larger_than_the_store_can_be_read_slice_by_slice() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CLUSTER, 3 * CHUNK_U64 + 4096).unwrap();
    let large = content(1, 12 * CHUNK);
    let blob = store.reserve_part(&manifest(&large), 0..0).unwrap();
    let mut maps = VecDeque::new();
    for at in 0..12_u32 {
        maps.push_back((at, fetch(&blob, &large, at..at + 1)));
        assert!(maps.iter().all(|(at, map)| **map == *chunk(&large, *at)));
        maps.drain(..maps.len().saturating_sub(2));
        assert!(store.usage().used_bytes <= 3 * CHUNK_U64 + 4096);
        assert_eq!(store.usage().used_bytes, store.list()[0].disk_bytes);
    }
    assert_eq!(blob.present_chunks(), run(9, 12));
    // The chunks of a pinned blob should not be evicted, not even to make room for its other
    // chunks.
    store.pin(&blob.id(), Owner::Lease(1)).unwrap();
    let refused = blob.gather_local(0..CHUNK_U64);
    assert!(matches!(refused, Err(GatherError::NoSpace(ReserveError::Full(_)))));
    assert_eq!(blob.present_chunks(), run(9, 12));
    drop((refused, blob, maps, store));
    let store = Store::open(dir.path(), CLUSTER, 3 * CHUNK_U64 + 4096).unwrap();
    assert_eq!(store.get(&id(&large)).unwrap().present_chunks(), run(9, 12));
}

#[test]
fn space_reserved_for_an_abandoned_download_is_released() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CLUSTER, 4 * CHUNK_U64).unwrap();
    let long = content(1, 12 * CHUNK);
    let blob = store.reserve_part(&manifest(&long), 0..0).unwrap();
    // These fetches are abandoned before any chunk arrives.
    for at in 0..10 {
        drop(blob.gather_local(bytes(&(at..at + 3))).unwrap());
    }
    assert!(*fetch(&blob, &long, 9..12) == long[9 * CHUNK..]);
}

/// A complete blob without handles should be evicted, except for its mapped chunks.
#[test]
fn eviction_spares_the_mapped_chunks_of_a_complete_blob() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CLUSTER, taken(6 * CHUNK)).unwrap();
    let one = content(1, 6 * CHUNK);
    let two = content(2, 4 * CHUNK);
    let map = stored(&store, &one).map(2 * CHUNK_U64..3 * CHUNK_U64).unwrap();
    stored(&store, &two);
    assert_eq!(store.get(&id(&one)).unwrap().present_chunks(), run(2, 3));
    assert_eq!(*map, one[2 * CHUNK..3 * CHUNK]);
    drop(map);
    assert!(*fetch(&store.get_partial(&id(&one)).unwrap(), &one, 4..6) == one[4 * CHUNK..]);
}

/// Each of two arrays is larger than the store. The chunks that all threads use at one time do fit,
/// so no thread should be refused.
#[test]
fn threads_can_concurrently_read_slices_of_arrays_larger_than_the_store() {
    const THREADS: usize = 4;
    let dir = tempfile::tempdir().unwrap();
    // Each thread uses at most three chunks. It also keeps its last map until the store asks for it
    // to be dropped.
    let quota = THREADS as u64 * 3 * CHUNK_U64 + 64 * 1024;
    let store = Store::open(dir.path(), CLUSTER, quota).unwrap();
    let contents = [content(1, 24 * CHUNK), content(2, 24 * CHUNK)];
    let kept: Arc<[Mutex<Option<Map>>; THREADS]> = Arc::default();
    let replica = Arc::clone(&kept);
    store.set_unmap_callback(move || {
        for kept in replica.iter() {
            drop(kept.lock().take());
        }
    });
    thread::scope(|scope| {
        for (thread, kept) in kept.iter().enumerate() {
            let store = store.clone();
            let contents = &contents;
            let dir = dir.path();
            scope.spawn(move || {
                for step in 0..60 {
                    let seed = (thread * 7919 + step * 104_729) as u32;
                    let content = &contents[seed as usize / 3 % 2];
                    let blob = store.reserve_part(&manifest(content), 0..0).unwrap();
                    let start = seed * 31 % 22;
                    let chunks = start..start + 1 + seed % 3;
                    let map = fetch(&blob, content, chunks.clone());
                    let right =
                        &content[chunks.start as usize * CHUNK..chunks.end as usize * CHUNK];
                    assert!(*map == *right);
                    // Read a chunk as if to serve a peer, while other threads cause evictions.
                    match blob.read_chunk(seed % 24) {
                        Ok(read) => assert!(read == *chunk(content, seed % 24)),
                        Err(error) => {
                            assert!(matches!(error, ReadError::Missing { .. }), "{error}");
                        }
                    }
                    assert!(*map == *right, "evictions should not change a mapped range");
                    *kept.lock() = Some(map);
                    assert!(store.usage().used_bytes <= quota && on_disk(dir) <= quota + 64 * 1024);
                }
            });
        }
    });
    let held: u64 = store.list().iter().map(|info| info.disk_bytes).sum();
    assert_eq!(store.usage().used_bytes, held);
}

#[derive(Debug, Clone)]
enum Step {
    /// A reader starts to use a range of chunks of one of two blobs.
    Use(usize, usize, Range<u32>),
    /// The reader writes its chunks and maps them.
    Map(usize),
    /// The reader releases its chunks.
    End(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let chunks = (0..10_u32, 1..4_u32).prop_map(|(start, length)| start..start + length);
    prop_oneof![
        3 => (0..4_usize, 0..2_usize, chunks).prop_map(|(who, which, chunks)| Step::Use(who, which, chunks)),
        3 => (0..4_usize).prop_map(Step::Map),
        2 => (0..4_usize).prop_map(Step::End),
    ]
}

enum Use {
    Coming(InUse),
    Mapped(Map),
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    /// While the chunks in use fit the quota, the store should grant space at once and evict none
    /// of them.
    #[test]
    #[ignore = "slow"]
    fn store_never_waits_for_space_if_the_chunks_in_use_fit_its_quota(steps in prop::collection::vec(step(), 1..40)) {
        const ROOM: usize = 7;
        let dir = tempfile::tempdir().unwrap();
        let quota = ROOM as u64 * CHUNK_U64 + 2 * 4096;
        let store = Store::open(dir.path(), CLUSTER, quota).unwrap();
        store.set_unmap_callback(|| panic!("chunks that fit should need no unmapping"));
        let contents = [content(1, 13 * CHUNK), content(2, 13 * CHUNK)];
        let blobs = contents.each_ref().map(|all| store.reserve_part(&manifest(all), 0..0).unwrap());
        let mut uses: BTreeMap<usize, (usize, Range<u32>, Use)> = BTreeMap::new();
        for step in steps {
            match step {
                Step::Use(who, which, chunks) => {
                    uses.remove(&who);
                    let others = uses.values().map(|(which, chunks, _)| (*which, chunks.clone()));
                    let all = others.chain([(which, chunks.clone())]);
                    let all: std::collections::BTreeSet<_> =
                        all.flat_map(|(which, chunks)| chunks.map(move |index| (which, index))).collect();
                    if all.len() <= ROOM {
                        let in_use = blobs[which].gather_local(bytes(&chunks)).unwrap();
                        uses.insert(who, (which, chunks, Use::Coming(in_use)));
                    }
                }
                Step::Map(who) => if let Some((which, chunks, used)) = uses.get_mut(&who) {
                    write(&blobs[*which], &contents[*which], chunks.clone());
                    let map = blobs[*which].map(bytes(chunks)).unwrap();
                    *used = Use::Mapped(map);
                },
                Step::End(who) => drop(uses.remove(&who)),
            }
            for (which, chunks, used) in uses.values() {
                match used {
                    Use::Mapped(map) => {
                        let right = chunks.start as usize * CHUNK..chunks.end as usize * CHUNK;
                        prop_assert!(**map == contents[*which][right]);
                        prop_assert!(blobs[*which].has_range(bytes(chunks)));
                    }
                    Use::Coming(in_use) => prop_assert_eq!(in_use.blob().id(), blobs[*which].id()),
                }
            }
            prop_assert!(store.usage().used_bytes <= quota);
            prop_assert!(on_disk(dir.path()) <= quota + 64 * 1024);
        }
    }
}
