//! Tests files used in place: their `FileRef`, the detection of changes, and the caching of their
//! hashes.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use tempfile::TempDir;

use super::*;

/// A time so far in the future that no file counts as recently modified.
const LATER: Timespec = Timespec { tv_sec: 1 << 40, tv_nsec: 0 };

const HOUR: Duration = Duration::from_secs(3600);

fn file(content: &[u8]) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("array");
    fs::write(&path, content).unwrap();
    (dir, path)
}

#[test]
fn user_file_can_be_mapped_and_hashed_without_a_copy() {
    let content: Vec<u8> = (0..3 * CHUNK_BYTES + 7).map(|at| (at / 1000) as u8).collect();
    let (_dir, path) = file(&content);
    let file = FileInPlace::open(&path).unwrap();
    let metadata = fs::metadata(&path).unwrap();
    let file_ref = file.file_ref();
    assert_eq!((file_ref.device, file_ref.inode), (metadata.dev(), metadata.ino()));
    assert_eq!(file_ref.bytes, metadata.size());
    let end = content.len() as u64;
    assert!(*file.map(0..end).unwrap() == *content);
    assert_eq!(*file.file_range(5000..6000).unwrap().map().unwrap(), content[5000..6000]);
    assert!(matches!(file.map(0..end + 1), Err(InPlaceError::OutOfRange { .. })));

    let manifest = file.manifest().unwrap();
    assert_eq!(*manifest, Manifest::from_data(&content).unwrap());
    assert!(file.read_chunk(&manifest, 3).unwrap() == content[3 * CHUNK_BYTES as usize..]);
    assert!(matches!(file.read_chunk(&manifest, 4), Err(InPlaceError::OutOfRange { .. })));
}

#[test]
fn change_to_the_length_or_mtime_of_an_open_file_is_detected() {
    type Change = fn(&Path);
    let changes: [(&str, Change); 3] = [
        ("longer", |path| {
            use std::io::Write as _;
            File::options().append(true).open(path).unwrap().write_all(b"more").unwrap();
        }),
        ("shorter", |path| File::options().write(true).open(path).unwrap().set_len(3).unwrap()),
        ("another time", |path| {
            let file = File::options().write(true).open(path).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        }),
    ];
    for (what, change) in changes {
        let (_dir, path) = file(b"some bytes");
        let file = FileInPlace::open(&path).unwrap();
        let manifest = file.manifest().unwrap();
        file.check_unchanged().unwrap();
        change(&path);
        assert!(matches!(file.check_unchanged(), Err(InPlaceError::Changed { .. })), "{what}");
        assert!(matches!(file.map(0..1), Err(InPlaceError::Changed { .. })), "{what}");
        assert!(matches!(file.file_range(0..1), Err(InPlaceError::Changed { .. })), "{what}");
        assert!(matches!(file.manifest(), Err(InPlaceError::Changed { .. })), "{what}");
        if what == "shorter" {
            let chunk = file.read_chunk(&manifest, 0);
            assert!(matches!(chunk, Err(InPlaceError::Changed { .. })));
        }
        assert_ne!(FileInPlace::open(&path).unwrap().file_ref(), file.file_ref());
    }
}

#[test]
fn file_modified_without_a_size_change_is_not_served() {
    let (_dir, path) = file(b"some bytes");
    let file = FileInPlace::open(&path).unwrap();
    let manifest = file.manifest().unwrap();
    fs::write(&path, b"other byte").unwrap();
    assert!(matches!(file.read_chunk(&manifest, 0), Err(InPlaceError::Changed { .. })));
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test waits for the file system's clock")]
fn file_replaced_by_a_rename_counts_as_changed_even_with_the_same_content() {
    let (dir, path) = file(b"some bytes");
    let opened = FileInPlace::open(&path).unwrap();
    let other = dir.path().join("new");
    fs::write(&other, b"some bytes").unwrap();
    // Wait before replacing the file, because coarse timestamps can hide a change within one tick.
    std::thread::sleep(Duration::from_nanos(SETTLE_TIME_NS as u64));
    fs::rename(&other, &path).unwrap();
    assert_ne!(FileInPlace::open(&path).unwrap().file_ref(), opened.file_ref());
    // The rename changed the old inode's ctime, so the old handle should report a change although
    // the bytes are the same.
    assert!(matches!(opened.check_unchanged(), Err(InPlaceError::Changed { .. })));
}

#[test]
fn hash_of_a_very_recently_modified_file_is_not_cached() {
    let (_dir, path) = file(b"some bytes");
    let file = FileInPlace::open(&path).unwrap();
    let changed_ns = file.file_ref().changed_ns;
    let at = |ns: i128| Timespec {
        tv_sec: (ns / 1_000_000_000) as i64,
        tv_nsec: (ns % 1_000_000_000) as i64,
    };
    file.manifest_as_of(at(changed_ns + SETTLE_TIME_NS - 1)).unwrap();
    assert!(
        !manifest_cache().contains_key(&file.file_ref()),
        "the hash should not be cached while a change could leave the timestamps the same"
    );
    let manifest = file.manifest_as_of(at(changed_ns + SETTLE_TIME_NS)).unwrap();
    assert!(manifest_cache().contains_key(&file.file_ref()));
    let again = FileInPlace::open(&path).unwrap().manifest_as_of(LATER).unwrap();
    assert!(Arc::ptr_eq(&manifest, &again), "the cached manifest should be reused");
    // The hash should also be cached if the mtime is in the future, as after unpacking an archive
    // from a later time zone.
    let file = File::open(&path).unwrap();
    file.set_modified(file.metadata().unwrap().modified().unwrap() + HOUR).unwrap();
    let file = FileInPlace::open(&path).unwrap();
    file.manifest_as_of(at(file.file_ref().changed_ns + SETTLE_TIME_NS)).unwrap();
    assert!(manifest_cache().contains_key(&file.file_ref()));
    // The hash should also be cached if the clock was set back after the file was written.
    let (_dir, path) = self::file(b"other bytes");
    let file = FileInPlace::open(&path).unwrap();
    file.manifest_as_of(at(file.file_ref().changed_ns - HOUR.as_nanos() as i128)).unwrap();
    assert!(manifest_cache().contains_key(&file.file_ref()));
}

#[test]
fn non_regular_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let opened = FileInPlace::open(dir.path());
    assert!(matches!(opened, Err(InPlaceError::NotAFile { .. })), "{opened:?}");
    let missing = FileInPlace::open(&dir.path().join("missing"));
    assert!(matches!(missing, Err(InPlaceError::Io { what: "opening it", .. })));
}

#[test]
fn an_empty_file_is_an_empty_blob() {
    let (_dir, path) = file(b"");
    let file = FileInPlace::open(&path).unwrap();
    assert_eq!(*file.manifest().unwrap(), Manifest::from_data(b"").unwrap());
    assert_eq!(&*file.map(0..0).unwrap(), b"");
}

#[test]
fn oversized_file_is_refused_without_being_hashed() {
    let sparse = rustix::fs::memfd_create("sparse", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
    rustix::fs::ftruncate(&sparse, (16 << 40) + 1).unwrap();
    let file = FileInPlace::from_fd(sparse, "sparse".as_ref()).unwrap();
    assert!(matches!(file.manifest(), Err(InPlaceError::TooLarge { .. })));
}
