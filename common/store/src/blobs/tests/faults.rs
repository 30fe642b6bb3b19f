//! Fails the disk at each step. The failed operation returns an error and leaves nothing behind, no
//! wrong byte is served, and a retry succeeds.

use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};

use allhands_common::id::JobId;
use allhands_os::sync::Mutex;

use super::spy::{Spy, SpyDisk, Step, Verdict};
use super::support::*;
use crate::blobs::*;
use crate::map::FileRange;

/// How a disk operation fails.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Eio,
    Full,
    /// Only half of a write is done before it fails.
    Short,
}

/// Fails one disk operation, or every operation from that one on.
#[derive(Debug)]
struct Saboteur {
    fault: Fault,
    state: Mutex<Plan>,
}

#[derive(Debug, Default)]
struct Plan {
    seen: usize,
    fail_at: Option<usize>,
    /// Whether all later operations fail as well.
    for_good: bool,
    failed: Option<Step>,
}

impl Spy for Saboteur {
    fn see(&self, step: Step) -> Verdict {
        let mut plan = self.state.lock();
        let now = plan.seen;
        plan.seen += 1;
        let fails = match plan.fail_at {
            Some(at) if plan.for_good => now >= at,
            Some(at) => now == at,
            None => false,
        };
        if !fails {
            return Verdict::Go;
        }
        plan.failed.get_or_insert_with(|| match &step {
            Step::Write { file, offset, .. } => {
                Step::Write { file: *file, offset: *offset, bytes: Vec::new() }
            }
            step => step.clone(),
        });
        // Error 5 is EIO, which has no stable `ErrorKind`.
        let eio = || io::Error::from_raw_os_error(5);
        match (self.fault, &step) {
            (Fault::Eio, _) => Verdict::Fail(eio()),
            (Fault::Full, _) => Verdict::Fail(ErrorKind::StorageFull.into()),
            (Fault::Short, Step::Write { bytes, .. }) => Verdict::Short(bytes.len() / 2, eio()),
            (Fault::Short, _) => Verdict::Fail(eio()),
        }
    }
}

impl Saboteur {
    fn new(fault: Fault, fail_at: usize, for_good: bool) -> Arc<Self> {
        let plan = Plan { fail_at: Some(fail_at), for_good, ..Plan::default() };
        Arc::new(Self { fault, state: Mutex::new(plan) })
    }

    fn relent(&self) {
        self.state.lock().fail_at = None;
    }

    fn failed(&self) -> Option<Step> {
        self.state.lock().failed.clone()
    }
}

struct Contents {
    pinned: Vec<u8>,
    durable: Vec<u8>,
    streamed: Vec<u8>,
    evicting: Vec<u8>,
}

impl Contents {
    fn new() -> Self {
        Self {
            pinned: content(1, CHUNK + 3000),
            durable: content(2, 5000),
            streamed: content(3, CHUNK + 1),
            evicting: content(4, CHUNK + 2),
        }
    }

    /// Returns a quota that fits all contents except `evicting`.
    fn quota(&self) -> u64 {
        [&self.pinned, &self.durable, &self.streamed].iter().map(|bytes| taken(bytes.len())).sum()
    }
}

const OWNER: Owner = Owner::Job(JobId(1));

type Outcome = Result<(), Box<dyn std::error::Error>>;
type Action<'c> = Box<dyn Fn(&Store) -> Outcome + 'c>;

/// Returns a workload that covers the store's operations. Each step is safe to repeat.
fn steps(contents: &Contents) -> Vec<Action<'_>> {
    vec![
        Box::new(|store| {
            let blob = store.reserve(&manifest(&contents.pinned))?;
            for index in [1, 0] {
                blob.write_chunk(index, chunk(&contents.pinned, index))?;
            }
            store.pin(&blob.id(), OWNER)?;
            Ok(())
        }),
        Box::new(|store| {
            let blob = store.put_bytes(&contents.durable)?;
            store.make_durable(&blob.id())?;
            Ok(())
        }),
        Box::new(|store| {
            store.put(&contents.streamed[..])?;
            Ok(())
        }),
        Box::new(|store| {
            for bytes in [&contents.pinned, &contents.durable, &contents.streamed] {
                // Storing the content again rewrites any chunk that could not be read.
                let blob = store.put_bytes(bytes)?;
                blob.read_chunk(0)?;
                blob.map(0..bytes.len() as u64)?;
            }
            Ok(())
        }),
        Box::new(|store| {
            store.put_bytes(&contents.evicting)?;
            Ok(())
        }),
        Box::new(|store| {
            store.release(&id(&contents.pinned), OWNER);
            Ok(())
        }),
    ]
}

/// Asserts that the store serves no wrong byte, and that it counts its disk usage correctly.
fn sound(store: &Store, contents: &Contents) {
    for bytes in [&contents.pinned, &contents.durable, &contents.streamed, &contents.evicting] {
        let Some(blob) = store.get(&id(bytes)) else { continue };
        for index in 0..bytes.len().div_ceil(CHUNK) as u32 {
            if let Ok(read) = blob.read_chunk(index) {
                assert!(read == chunk(bytes, index));
            }
        }
        if let Ok(map) = blob.map(0..bytes.len() as u64) {
            assert!(*map == **bytes);
        }
    }
    let held: u64 = store.list().iter().map(|info| info.disk_bytes).sum();
    assert_eq!(
        store.usage().used_bytes,
        held,
        "a failed operation should leave no space counted as used"
    );
}

fn reopened(dir: &Path, contents: &Contents) {
    let store = open(dir);
    sound(&store, contents);
    assert_eq!(
        names(dir, "blobs").len(),
        2 * store.usage().blob_count,
        "reopening should remove orphaned files"
    );
    assert_eq!(names(dir, "incoming"), [] as [String; 0]);
}

#[test]
#[ignore = "slow"]
fn retry_succeeds_after_any_single_failed_disk_operation() {
    let contents = Contents::new();
    for fault in [Fault::Eio, Fault::Full, Fault::Short] {
        let mut at = 0;
        loop {
            let dir = tempfile::tempdir().unwrap();
            let saboteur = Saboteur::new(fault, at, false);
            let disk = Arc::new(SpyDisk::new(saboteur.clone()));
            let open = || Store::open_on(disk.clone(), dir.path(), CLUSTER, contents.quota());
            let store = open().or_else(|_| open()).unwrap();
            for step in steps(&contents) {
                if let Err(error) = step(&store) {
                    sound(&store, &contents);
                    step(&store).unwrap_or_else(|again| {
                        panic!(
                            "a retry should succeed after {fault:?} at {at}: {error:?}, \
                             then {again:?}, in step {:?}",
                            saboteur.failed()
                        )
                    });
                }
            }
            saboteur.relent();
            sound(&store, &contents);
            whole(&store.get(&id(&contents.evicting)).unwrap(), &contents.evicting);
            drop(store);
            reopened(dir.path(), &contents);
            if saboteur.failed().is_none() {
                break;
            }
            at += 1;
        }
        assert!(at > 60, "the workload should have more than 60 disk operations, but has {at}");
    }
}

#[test]
fn store_reopens_intact_once_a_failing_disk_works_again() {
    let contents = Contents::new();
    let mut at = 0;
    loop {
        let dir = tempfile::tempdir().unwrap();
        let saboteur = Saboteur::new(Fault::Eio, at, true);
        let disk = Arc::new(SpyDisk::new(saboteur.clone()));
        if let Ok(store) = Store::open_on(disk, dir.path(), CLUSTER, contents.quota()) {
            for step in steps(&contents) {
                // Errors are expected here. Only what remains afterwards is checked.
                _ = step(&store);
            }
            sound(&store, &contents);
            saboteur.relent();
            sound(&store, &contents);
        }
        reopened(dir.path(), &contents);
        if saboteur.failed().is_none() {
            break;
        }
        at += 1;
    }
    assert!(at > 60, "the workload should have more than 60 disk operations, but has {at}");
}

#[test]
fn full_disk_is_detected_at_allocation() {
    #[derive(Debug)]
    struct FullDisk;
    impl Spy for FullDisk {
        fn see(&self, step: Step) -> Verdict {
            match step {
                Step::Allocate { bytes, .. } if bytes.end > 100_000 => {
                    Verdict::Fail(ErrorKind::StorageFull.into())
                }
                _ => Verdict::Go,
            }
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(SpyDisk::new(Arc::new(FullDisk)));
    let store = Store::open_on(disk, dir.path(), CLUSTER, AMPLE).unwrap();
    let kept = stored(&store, b"held");
    stored(&store, b"evicted in vain, as the disk is filled by others");
    let big = content(1, 200_000);
    let refused = store.reserve(&manifest(&big));
    // The blob's metadata file is already written, so the error should count only the bytes of its
    // data.
    let needed = round_to_blocks(200_000);
    assert!(matches!(refused, Err(ReserveError::DiskFull { bytes, .. }) if bytes == needed));
    let refused = store.put_bytes(&big);
    assert!(matches!(refused, Err(PutError::DiskFull { bytes: 0, .. })), "{refused:?}");
    assert!(matches!(store.put(&big[..]), Err(PutError::DiskFull { .. })));
    assert_eq!(store.usage().blob_count, 1);
    whole(&kept, b"held");
    assert_eq!(names(dir.path(), "incoming"), [] as [String; 0]);
    assert_eq!(names(dir.path(), "blobs").len(), 2);
}

/// A deleted file takes space for as long as it is mapped. The store should ask its users to drop
/// their maps, and the write should wait for that.
#[test]
fn write_to_a_full_disk_succeeds_once_unmapping_deleted_files_has_freed_their_space() {
    #[derive(Debug)]
    struct Crowded(Arc<AtomicBool>);
    impl Spy for Crowded {
        fn see(&self, step: Step) -> Verdict {
            match step {
                // Some file systems report an exceeded user quota instead of a full disk.
                Step::Allocate { .. } if self.0.load(Ordering::SeqCst) => {
                    Verdict::Fail(ErrorKind::QuotaExceeded.into())
                }
                _ => Verdict::Go,
            }
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let mapped = Arc::new(AtomicBool::new(false));
    let disk = Arc::new(SpyDisk::new(Arc::new(Crowded(Arc::clone(&mapped)))));
    let store = Store::open_on(disk, dir.path(), CLUSTER, AMPLE).unwrap();
    let keeps = Arc::clone(&mapped);
    let content = content(1, CHUNK + 5);
    store.set_unmap_callback(move || keeps.store(false, Ordering::SeqCst));
    let puts: [&dyn Fn() -> Result<Blob, PutError>; 2] =
        [&|| store.put_bytes(&content), &|| store.put(&content[..])];
    for put in puts {
        mapped.store(true, Ordering::SeqCst);
        whole(&put().unwrap(), &content);
        assert!(!mapped.load(Ordering::SeqCst));
        store.remove(&id(&content)).unwrap();
    }
}

#[test]
fn data_that_failed_to_sync_is_discarded() {
    #[derive(Debug)]
    struct Unsynced;
    impl Spy for Unsynced {
        fn see(&self, step: Step) -> Verdict {
            match step {
                Step::Sync { file } if file > 0 => Verdict::Fail(ErrorKind::Other.into()),
                _ => Verdict::Go,
            }
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(SpyDisk::new(Arc::new(Unsynced)));
    let store = Store::open_on(disk, dir.path(), CLUSTER, AMPLE).unwrap();
    let content = content(1, 5000);
    let blob = store.put_bytes(&content).unwrap();
    store.pin(&blob.id(), OWNER).unwrap();
    let map = blob.map(0..5000).unwrap();
    let lost = store.make_durable(&blob.id());
    assert!(matches!(lost, Err(SyncError::Lost { .. })), "{lost:?}");
    assert!(matches!(blob.read_chunk(0), Err(ReadError::Gone { .. })));
    assert_eq!(*map, content);
    assert!(store.list().is_empty());
    assert_eq!(names(dir.path(), "pins"), [] as [String; 0]);
}

#[test]
fn failed_disk_write_aborts_storing_an_endless_stream() {
    #[derive(Debug)]
    struct OneWrite;
    impl Spy for OneWrite {
        fn see(&self, step: Step) -> Verdict {
            match step {
                Step::Write { offset, .. } if offset == 2 * CHUNK as u64 => {
                    Verdict::Fail(ErrorKind::Other.into())
                }
                _ => Verdict::Go,
            }
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(SpyDisk::new(Arc::new(OneWrite)));
    let store = Store::open_on(disk, dir.path(), CLUSTER, u64::MAX / 2).unwrap();
    let put = store.put(io::repeat(1));
    assert!(matches!(put, Err(PutError::Io { .. })), "{put:?}");
    assert_eq!(store.usage().used_bytes, 0);
    assert_eq!(names(dir.path(), "incoming"), [] as [String; 0]);
}

#[test]
fn blob_is_not_discarded_if_syncing_it_fails_with_too_many_open_files() {
    #[derive(Debug)]
    struct Short(Mutex<Option<PathBuf>>);
    impl Spy for Short {
        fn see(&self, step: Step) -> Verdict {
            let (Step::Open { path, .. } | Step::SyncDirectory { path }) = step else {
                return Verdict::Go;
            };
            match *self.0.lock() == Some(path) {
                // Error 24 is EMFILE, which has no stable `ErrorKind`.
                true => Verdict::Fail(io::Error::from_raw_os_error(24)),
                false => Verdict::Go,
            }
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let short = Arc::new(Short(Mutex::default()));
    let disk = Arc::new(SpyDisk::new(short.clone()));
    let store = Store::open_on(disk, dir.path(), CLUSTER, AMPLE).unwrap();
    let content = content(1, 5000);
    let blob = store.put_bytes(&content).unwrap();
    store.pin(&blob.id(), OWNER).unwrap();
    let layout = Layout::new(dir.path());
    for path in [layout.blob_paths(&blob.id()).data, layout.blobs, layout.pins] {
        *short.0.lock() = Some(path);
        let refused = store.make_durable(&blob.id());
        assert!(matches!(refused, Err(SyncError::Transient { .. })), "{refused:?}");
        assert_eq!(store.list()[0].owners, [OWNER]);
    }
    *short.0.lock() = None;
    store.make_durable(&blob.id()).unwrap();
    whole(&blob, &content);
}

/// Some file systems need space in order to free space, and may fail halfway, leaving zeros.
#[test]
fn store_marks_evicted_chunks_as_missing_even_if_erasing_them_from_disk_fails() {
    #[derive(Debug)]
    struct Halfway;
    impl Spy for Halfway {
        fn see(&self, step: Step) -> Verdict {
            match step {
                Step::Free { bytes, .. } if bytes.start > 0 => {
                    Verdict::Short(CHUNK, ErrorKind::StorageFull.into())
                }
                _ => Verdict::Go,
            }
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(SpyDisk::new(Arc::new(Halfway)));
    let store = Store::open_on(disk, dir.path(), CLUSTER, taken(8 * CHUNK)).unwrap();
    let large = content(1, 8 * CHUNK);
    let map = stored(&store, &large).map(2 * CHUNK as u64..3 * CHUNK as u64).unwrap();
    let other = content(2, CHUNK);
    whole(&store.put_bytes(&other).unwrap(), &other);
    let blob = store.get(&id(&large)).unwrap();
    assert_eq!(blob.present_chunks(), run(2, 3));
    let unmapped = blob.map(4 * CHUNK as u64..5 * CHUNK as u64);
    assert!(matches!(unmapped, Err(ReadError::Missing { index: 4, .. })), "{unmapped:?}");
    assert!(*map == *chunk(&large, 2));
    let held: u64 = store.list().iter().map(|info| info.disk_bytes).sum();
    assert_eq!(store.usage().used_bytes, held);
    write(&blob, &large, 0..8);
    whole(&blob, &large);
}

/// Freeing gibibytes takes a while, and a worker must stay responsive meanwhile.
#[test]
fn freeing_space_does_not_block_the_store() {
    #[derive(Debug)]
    struct Slow(Barrier);
    impl Spy for Slow {
        fn see(&self, step: Step) -> Verdict {
            if let Step::Free { .. } = step {
                self.0.wait();
                self.0.wait();
            }
            Verdict::Go
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let slow = Arc::new(Slow(Barrier::new(2)));
    let disk = Arc::new(SpyDisk::new(slow.clone()));
    let store = Store::open_on(disk, dir.path(), CLUSTER, taken(8 * CHUNK)).unwrap();
    let long = content(1, 8 * CHUNK);
    let map = stored(&store, &long).map(0..CHUNK as u64).unwrap();
    let other = content(2, CHUNK);
    std::thread::scope(|scope| {
        let put = scope.spawn(|| whole(&store.put_bytes(&other).unwrap(), &other));
        slow.0.wait();
        let blob = store.get(&id(&long)).unwrap();
        assert_eq!(blob.present_chunks(), run(0, 1));
        assert!(blob.read_chunk(0).unwrap() == *map);
        store.pin(&blob.id(), OWNER).unwrap();
        assert!(!put.is_finished() && store.usage().blob_count == 1);
        slow.0.wait();
    });
    assert_eq!(store.usage().blob_count, 2);
}

/// The source of a write may be a memory map of a file that another process is changing.
#[test]
fn store_rejects_data_whose_source_changes_during_the_write() {
    #[derive(Debug)]
    struct Writer(std::fs::File);
    impl Spy for Writer {
        fn see(&self, step: Step) -> Verdict {
            if let Step::Allocate { .. } = step {
                self.0.write_all_at(b"changed", CHUNK as u64 + 9).unwrap();
            }
            Verdict::Go
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(&content(1, 2 * CHUNK), 0).unwrap();
    let range = FileRange { file: file.try_clone().unwrap().into(), offset: 0, bytes: 2 << 20 };
    let map = range.map().unwrap();
    let disk = Arc::new(SpyDisk::new(Arc::new(Writer(file))));
    let store = Store::open_on(disk, dir.path(), CLUSTER, AMPLE).unwrap();
    let changed = store.put_bytes(&map);
    assert!(matches!(changed, Err(PutError::SourceChanged)), "{changed:?}");
    let blob = store.put_bytes(&map).unwrap();
    whole(&blob, &map);
}

/// The store allocates space ahead of a stream, and a nearly full disk may grant only part of it.
#[test]
fn streamed_blob_is_stored_intact_even_if_preallocating_disk_space_partly_fails() {
    #[derive(Debug)]
    struct NearlyFull;
    impl Spy for NearlyFull {
        fn see(&self, step: Step) -> Verdict {
            match step {
                Step::Allocate { bytes, .. } if bytes.end > 7 * CHUNK as u64 / 2 => {
                    Verdict::Short(CHUNK * 3 / 2, ErrorKind::StorageFull.into())
                }
                _ => Verdict::Go,
            }
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(SpyDisk::new(Arc::new(NearlyFull)));
    let store = Store::open_on(disk, dir.path(), CLUSTER, AMPLE).unwrap();
    let content = content(1, 3 * CHUNK + 5);
    whole(&store.put(&content[..]).unwrap(), &content);
    drop(store);
    whole(&open(dir.path()).get(&id(&content)).unwrap(), &content);
}
