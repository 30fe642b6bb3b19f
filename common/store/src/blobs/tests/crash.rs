//! Crashes the machine at each step of a workload. Whichever unsynced writes reached the disk, no
//! wrong byte is served, durable blobs survive, and the store keeps working. If only the process
//! crashed, all acknowledged writes survive.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use allhands_common::id::JobId;
use allhands_os::sync::Mutex;

use super::spy::{Spy, SpyDisk, Step, Verdict};
use super::support::*;
use crate::blobs::*;

/// The size of the blocks in which a disk image is written.
const BLOCK: usize = 1 << 16;
/// The number of random disk images that are checked at each step.
const SEEDS: u64 = 2;

/// An entry in the workload's log: a disk operation, or a change in what the store has promised.
#[derive(Debug)]
enum Record {
    Did(Step),
    /// The content with this index is now durable, and pinned by this owner if there is one.
    Durable(usize, Option<Owner>),
    /// This content is about to be removed or evicted, so it need not survive.
    MayGo(usize),
    /// This chunk of this content is about to be corrupted, so it need not survive.
    Spoilt(usize, u32),
    /// No operation is in progress, and the store lists these blobs.
    Quiet(Vec<BlobInfo>),
}

#[derive(Debug, Default)]
struct Recorder {
    records: Mutex<Vec<Record>>,
}

impl Recorder {
    fn note(&self, record: Record) {
        self.records.lock().push(record);
    }
}

impl Spy for Recorder {
    fn see(&self, step: Step) -> Verdict {
        match step {
            Step::Open { .. } | Step::List { .. } | Step::Read { .. } | Step::Seal { .. } => {}
            step => self.note(Record::Did(step)),
        }
        Verdict::Go
    }
}

/// A spy that allows every operation. It is used because `SpyDisk` skips real syncs.
#[derive(Debug)]
struct Nobody;

impl Spy for Nobody {
    fn see(&self, _: Step) -> Verdict {
        Verdict::Go
    }
}

/// Which of the unsynced writes reached the disk before the crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    /// All of the writes, because only the process crashed.
    Kept,
    Dropped,
    /// A random subset chosen by this seed, with some writes cut short.
    Chance(u64),
}

/// A seeded random number generator (splitmix64).
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % end
    }
}

/// A model of a disk: its synced state, and the unsynced operations that a crash may lose.
#[derive(Debug, Clone, Default)]
struct Platter {
    names: BTreeMap<PathBuf, u64>,
    pending_names: Vec<Step>,
    files: BTreeMap<u64, Vec<u8>>,
    pending: BTreeMap<u64, Vec<Step>>,
}

impl Platter {
    fn take(&mut self, step: &Step) {
        match step {
            Step::Create { .. } | Step::Rename { .. } | Step::Remove { .. } => {
                self.pending_names.push(step.clone());
            }
            Step::Allocate { file, .. }
            | Step::Free { file, .. }
            | Step::SetLength { file, .. }
            | Step::Write { file, .. } => {
                self.pending.entry(*file).or_default().push(step.clone());
            }
            Step::Sync { file } => {
                for step in self.pending.remove(file).unwrap_or_default() {
                    self.write(&step);
                }
            }
            Step::SyncDirectory { path } => {
                for step in std::mem::take(&mut self.pending_names) {
                    let here = |name: &PathBuf| name.parent() == Some(path);
                    let synced = match &step {
                        Step::Create { path, .. } | Step::Remove { path } => here(path),
                        Step::Rename { from, to, .. } => here(from) || here(to),
                        _ => false,
                    };
                    match synced {
                        true => self.name(&step),
                        false => self.pending_names.push(step),
                    }
                }
            }
            Step::Open { .. } | Step::List { .. } | Step::Read { .. } | Step::Seal { .. } => {}
        }
    }

    fn name(&mut self, step: &Step) {
        match step {
            Step::Create { file, path } => _ = self.names.insert(path.clone(), *file),
            Step::Rename { file, from, to } => {
                self.names.remove(from);
                self.names.insert(to.clone(), *file);
            }
            Step::Remove { path } => _ = self.names.remove(path),
            step => panic!("{step:?} is not a create, rename or remove"),
        }
    }

    fn write(&mut self, step: &Step) {
        match step {
            Step::Allocate { file, bytes } => {
                let content = self.files.entry(*file).or_default();
                content.resize(content.len().max(bytes.end as usize), 0);
            }
            Step::Free { file, bytes } => {
                let content = self.files.entry(*file).or_default();
                let end = content.len().min(bytes.end as usize);
                content[end.min(bytes.start as usize)..end].fill(0);
            }
            Step::SetLength { file, bytes } => {
                self.files.entry(*file).or_default().resize(*bytes as usize, 0);
            }
            Step::Write { file, offset, bytes } => {
                let content = self.files.entry(*file).or_default();
                let start = *offset as usize;
                let end = *offset as usize + bytes.len();
                content.resize(content.len().max(end), 0);
                content[start..end].copy_from_slice(bytes);
            }
            step => panic!("{step:?} does not change a file's content"),
        }
    }

    /// Builds the model from the files in a store's directory, and treats them all as synced.
    fn of(dir: &Path, disk: &SpyDisk) -> Self {
        let mut platter = Self::default();
        let paths = ["", "blobs", "pins", "incoming"].map(|directory| dir.join(directory));
        for path in paths.iter().flat_map(|path| fs::read_dir(path).unwrap()) {
            let path = path.unwrap().path();
            if path.is_file() {
                let file = disk.number(&path);
                platter.files.insert(file, fs::read(&path).unwrap());
                platter.names.insert(path, file);
            }
        }
        platter
    }

    /// Writes into `dir` the files that a crash would leave of the store in `original`.
    fn image(mut self, status: Status, original: &Path, dir: &Path) {
        let mut random = match status {
            Status::Chance(seed) => Random(seed),
            Status::Kept | Status::Dropped => Random(0),
        };
        let mut kept = |step: Step| match status {
            Status::Kept => Some(step),
            Status::Dropped => None,
            Status::Chance(_) => match (random.below(3), step) {
                (0, _) => None,
                (1, Step::Write { file, offset, mut bytes }) => {
                    // Only the first sectors of the write reach the disk.
                    bytes.truncate(random.below(bytes.len() as u64 / 512 + 1) as usize * 512);
                    Some(Step::Write { file, offset, bytes })
                }
                (_, step) => Some(step),
            },
        };
        for step in std::mem::take(&mut self.pending_names) {
            if let Some(step) = kept(step) {
                self.name(&step);
            }
        }
        for step in std::mem::take(&mut self.pending).into_values().flatten() {
            if let Some(step) = kept(step) {
                self.write(&step);
            }
        }
        for directory in ["blobs", "pins", "incoming"] {
            fs::create_dir_all(dir.join(directory)).unwrap();
        }
        for (name, file) in &self.names {
            let content = self.files.get(file).map(Vec::as_slice).unwrap_or_default();
            let image = fs::File::create(dir.join(name.strip_prefix(original).unwrap())).unwrap();
            image.set_len(content.len() as u64).unwrap();
            // A partial blob is mostly zeros, which need not be written.
            for (at, block) in (0..).step_by(BLOCK).zip(content.chunks(BLOCK)) {
                if block != &[0; BLOCK][..block.len()] {
                    image.write_all_at(block, at).unwrap();
                }
            }
        }
    }
}

const OWNER: Owner = Owner::Job(JobId(7));

/// The test's contents with their manifests. Hashing them again for each image would dominate the
/// run time.
type Contents = [(Vec<u8>, Manifest); 4];

fn contents() -> Contents {
    [content(1, CHUNK + 3000), content(2, CHUNK + 700), content(3, 5000), content(4, 9000)]
        .map(|content| (content.clone(), manifest(&content)))
}

/// Runs a workload in `dir` and returns its log.
fn workload(dir: &Path, contents: &Contents) -> Vec<Record> {
    let recorder = Arc::new(Recorder::default());
    let disk = Arc::new(SpyDisk::new(recorder.clone()));
    let quota = contents.iter().map(|(content, _)| taken(content.len())).sum::<u64>() - 4096;
    let store = Store::open_on(disk.clone(), dir, CLUSTER, quota).unwrap();
    let quiet = || recorder.note(Record::Quiet(store.list()));
    let durable = |which: usize, owner| {
        store.make_durable(&contents[which].1.id()).unwrap();
        recorder.note(Record::Durable(which, owner));
        quiet();
    };
    quiet();
    let [both, part, small, large] = contents.each_ref().map(|(content, _)| content);

    let blob = store.reserve(&manifest(both)).unwrap();
    write(&blob, both, [1]);
    quiet();
    write(&blob, both, [0]);
    store.pin(&blob.id(), OWNER).unwrap();
    durable(0, Some(OWNER));

    let partial = store.reserve(&manifest(part)).unwrap();
    write(&partial, part, [1]);
    quiet();
    store.put(&small[..]).unwrap();
    quiet();
    durable(2, None);

    // A chunk of a durable blob is corrupted on disk. It is written again, and the blob is made
    // durable again.
    recorder.note(Record::Spoilt(0, 1));
    let bytes = Layout::new(dir).blob_paths(&blob.id()).data;
    let file = disk.number(&bytes);
    flip(dir, &blob.id(), CHUNK as u64 + 1);
    let spoilt = vec![both[CHUNK + 1] ^ 1];
    recorder.note(Record::Did(Step::Write { file, offset: CHUNK as u64 + 1, bytes: spoilt }));
    recorder.note(Record::Did(Step::Sync { file }));
    assert!(blob.read_chunk(1).is_err());
    quiet();
    write(&blob, both, [1]);
    quiet();
    durable(0, Some(OWNER));

    // The least recently used blob should be evicted to make room for the large blob.
    drop(partial);
    recorder.note(Record::MayGo(2));
    store.get(&id(part)).unwrap();
    whole(&store.put_bytes(large).unwrap(), large);
    assert!(store.get(&id(small)).is_none());
    quiet();
    durable(3, None);

    recorder.note(Record::MayGo(0));
    drop(blob);
    assert_eq!(release_all(&store, OWNER), 1);
    quiet();
    store.remove(&id(both)).unwrap();
    quiet();
    store.put(&both[..]).unwrap();
    durable(0, None);
    drop(store);
    std::mem::take(&mut recorder.records.lock())
}

/// A durable content: the owner of its pin, and the corrupted chunks that need not survive.
#[derive(Debug, Clone, Default)]
struct Durable {
    owner: Option<Owner>,
    spoilt: Vec<u32>,
}

/// What must survive a crash at the current step.
#[derive(Debug, Clone, Default)]
struct Promises {
    durable: BTreeMap<usize, Durable>,
    /// The blobs that the store listed, if no operation was in progress.
    quiet: Option<Vec<BlobInfo>>,
}

#[test]
#[ignore = "slow"]
fn crash_at_any_step_loses_no_durable_data() {
    let contents = contents();
    let original = tempfile::tempdir().unwrap();
    let records = workload(original.path(), &contents);
    let mut platter = Platter::default();
    let mut promises = Promises::default();
    let mut steps = 0;
    let mut steps_of_starts = 0;
    for record in &records {
        promises.quiet = None;
        match record {
            Record::Did(step) => {
                platter.take(step);
                steps += 1;
            }
            Record::Durable(which, owner) => {
                let durable = Durable { owner: *owner, spoilt: Vec::new() };
                promises.durable.insert(*which, durable);
            }
            Record::MayGo(which) => _ = promises.durable.remove(which),
            Record::Spoilt(which, index) => {
                promises.durable.get_mut(which).unwrap().spoilt.push(*index);
            }
            Record::Quiet(snapshot) => promises.quiet = Some(snapshot.clone()),
        }
        let chances = (0..SEEDS).map(|seed| Status::Chance(seed << 32 | steps));
        for status in [Status::Kept, Status::Dropped].into_iter().chain(chances) {
            let image = tempfile::tempdir().unwrap();
            platter.clone().image(status, original.path(), image.path());
            if status == Status::Chance(steps) && steps % 8 == 0 {
                let again = tempfile::tempdir().unwrap();
                platter.clone().image(status, original.path(), again.path());
                steps_of_starts +=
                    check_twice(again.path(), &contents, &promises).unwrap_or_else(|wrong| {
                        panic!("a second crash should be safe: {status:?}, step {steps}: {wrong}")
                    });
            }
            check(image.path(), &contents, &promises, status).unwrap_or_else(|wrong| {
                panic!("a crash should be safe: {status:?}, step {steps}, {record:?}: {wrong}")
            });
        }
    }
    assert!(steps > 80, "the workload should have more than 80 disk operations, but has {steps}");
    assert!(
        steps_of_starts > 20,
        "more than 20 steps of recovery should be tested, not {steps_of_starts}"
    );
}

/// Crashes the machine again at each step of the store's recovery. Returns the number of steps.
fn check_twice(dir: &Path, contents: &Contents, promises: &Promises) -> Result<usize, String> {
    // The first crash may have lost unsynced writes, so only durable contents must survive.
    let promises = &Promises { quiet: None, ..promises.clone() };
    let recorder = Arc::new(Recorder::default());
    let disk = Arc::new(SpyDisk::new(recorder.clone()));
    let mut platter = Platter::of(dir, &disk);
    Store::open_on(disk, dir, CLUSTER, AMPLE).map_err(|error| error.to_string())?;
    let records = std::mem::take(&mut *recorder.records.lock());
    for record in &records {
        let Record::Did(step) = record else { continue };
        platter.take(step);
        for status in [Status::Kept, Status::Dropped] {
            let image = tempfile::tempdir().unwrap();
            platter.clone().image(status, dir, image.path());
            check(image.path(), contents, promises, status)?;
        }
    }
    Ok(records.len())
}

fn check(
    dir: &Path,
    contents: &Contents,
    promises: &Promises,
    status: Status,
) -> Result<(), String> {
    let disk = Arc::new(SpyDisk::new(Arc::new(Nobody)));
    let store = Store::open_on(disk, dir, CLUSTER, AMPLE).map_err(|error| error.to_string())?;
    if let (Status::Kept, Some(snapshot)) = (status, &promises.quiet) {
        let forget = |info: &BlobInfo| BlobInfo { last_use: 0, disk_bytes: 0, ..info.clone() };
        let now: Vec<_> = store.list().iter().map(forget).collect();
        let then: Vec<_> = snapshot.iter().map(forget).collect();
        if now != then {
            return Err(format!("a stopped process has lost something: {then:?} became {now:?}"));
        }
    }
    let held: u64 = store.list().iter().map(|info| info.disk_bytes).sum();
    if store.usage().used_bytes != held || names(dir, "blobs").len() != 2 * store.usage().blob_count
    {
        return Err("the store's files or disk usage do not match its index".to_owned());
    }
    for (which, (content, manifest)) in contents.iter().enumerate() {
        let id = manifest.id();
        let info = store.list().into_iter().find(|info| info.id == id);
        let blob = store.get(&id);
        if let Some(Durable { owner, spoilt }) = promises.durable.get(&which) {
            let owners = info.ok_or_else(|| format!("durable content {which} is lost"))?.owners;
            if owner.is_some_and(|owner| !owners.contains(&owner)) {
                return Err(format!("the pin of durable content {which} is lost"));
            }
            let blob = blob.as_ref().ok_or("a durable blob is listed but cannot be opened")?;
            let chunks = 0..content.len().div_ceil(CHUNK) as u32;
            for index in chunks.filter(|index| !spoilt.contains(index)) {
                let read = blob.read_chunk(index);
                read.map_err(|error| format!("durable content {which}: {error}"))?;
            }
        }
        let Some(blob) = blob else { continue };
        for index in 0..content.len().div_ceil(CHUNK) as u32 {
            let served = blob.map(blob.manifest().chunk_byte_range(index).unwrap());
            if served.is_ok_and(|map| *map != *chunk(content, index)) {
                return Err(format!("wrong bytes of content {which} are mapped"));
            }
            let served = blob.read_chunk(index);
            if served.is_ok_and(|bytes| bytes != chunk(content, index)) {
                return Err(format!("wrong bytes of content {which} are served"));
            }
        }
    }
    if matches!(status, Status::Chance(_)) {
        for (content, manifest) in contents {
            let blob = store.reserve(manifest).unwrap();
            write(&blob, content, 0..manifest.chunks().len() as u32);
            whole(&blob, content);
        }
    }
    Ok(())
}
