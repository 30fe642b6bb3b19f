//! Tests how a worker lends blobs and files to its executors.

use std::fs::File;
use std::io::Write as _;

use super::*;

fn blobs(dir: &tempfile::TempDir) -> Blobs {
    let place = StoreConfig {
        dir: dir.path().join("blobs"),
        cluster: ClusterId([7; 16]),
        quota_bytes: 1 << 30,
    };
    Blobs::embedded(place)
}

#[test]
fn store_is_created_on_first_use() {
    let dir = tempfile::tempdir().unwrap();
    let blobs = blobs(&dir);
    assert!(!dir.path().join("blobs").exists());
    let blob = blobs.store().unwrap().put_bytes(b"abcdef").unwrap();
    let content = Content::Blob { id: blob.id(), bytes: 6 };
    let lent = blobs.lend(content, 2..5).unwrap();
    assert_eq!(lent.client_file, None);
    assert_eq!(
        (lent.start, &*lent.file.map().unwrap()),
        (0, &b"abcdef"[..]),
        "the whole blob should be lent, not only the requested range"
    );
}

#[test]
fn task_is_given_only_the_requested_range_of_a_blob_until_it_is_fully_downloaded() {
    let dir = tempfile::tempdir().unwrap();
    let blobs = blobs(&dir);
    let bytes: Vec<u8> = (0..3u32 << 20).map(|at| (at >> 12) as u8).collect();
    let manifest = allhands_common::blob::Manifest::from_data(&bytes).unwrap();
    let blob = blobs.store().unwrap().reserve(&manifest).unwrap();
    let content = Content::Blob { id: blob.id(), bytes: bytes.len() as u64 };
    blob.write_chunk(1, &bytes[1 << 20..2 << 20]).unwrap();
    let wanted = (1 << 20) + 5..(1 << 20) + 9;
    let lent = blobs.lend(content, wanted.clone()).unwrap();
    assert_eq!((lent.start, lent.file.bytes), (wanted.start, 4));
    assert!(matches!(blobs.lend(content, 0..9), Err(Cause::BlobLost { .. })));
    blob.write_chunk(0, &bytes[..1 << 20]).unwrap();
    blob.write_chunk(2, &bytes[2 << 20..]).unwrap();
    let lent = blobs.lend(content, wanted).unwrap();
    assert_eq!((lent.start, &*lent.file.map().unwrap()), (0, &bytes[..]));
}

#[test]
fn blob_that_no_machine_has_is_reported_lost() {
    let dir = tempfile::tempdir().unwrap();
    let blobs = blobs(&dir);
    let id = allhands_common::blob::Manifest::from_data(b"elsewhere").unwrap().id();
    let cause = blobs.lend(Content::Blob { id, bytes: 9 }, 0..9).unwrap_err();
    let Cause::BlobLost { message, .. } = cause else { panic!("{cause:?}") };
    assert!(message.contains(&id.to_string()), "{message}");
}

#[test]
fn task_can_map_a_user_file_only_while_it_is_registered_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let blobs = blobs(&dir);
    let path = dir.path().join("array");
    std::fs::write(&path, b"abcdef").unwrap();
    let file = Arc::new(FileInPlace::open(&path).unwrap());
    let content = Content::File(file.file_ref());
    assert!(matches!(blobs.lend(content, 0..6), Err(Cause::BlobLost { .. })));
    blobs.register_file(&file, None);
    assert_eq!(&*blobs.lend(content, 1..5).unwrap().file.map().unwrap(), b"abcdef");

    File::options().append(true).open(&path).unwrap().write_all(b"!").unwrap();
    let cause = blobs.lend(content, 0..6).unwrap_err();
    assert_eq!(cause, Cause::SourceChanged { path: path.display().to_string() });

    drop(file);
    assert!(matches!(blobs.lend(content, 0..6), Err(Cause::BlobLost { .. })));
    assert!(!dir.path().join("blobs").exists(), "lending a user's file should not create a store");
}

#[test]
fn user_file_requested_by_its_hash_is_mapped_without_a_copy() {
    let dir = tempfile::tempdir().unwrap();
    let blobs = blobs(&dir);
    let path = dir.path().join("array");
    std::fs::write(&path, b"abcdef").unwrap();
    let file = Arc::new(FileInPlace::open(&path).unwrap());
    let id = allhands_common::blob::Manifest::from_data(b"abcdef").unwrap().id();
    blobs.register_file(&file, Some(id));
    let lent = blobs.lend(Content::Blob { id, bytes: 6 }, 1..3).unwrap();
    assert_eq!((lent.start, lent.client_file), (0, Some(file.file_ref())));
    assert_eq!(&*lent.file.map().unwrap(), b"abcdef");
}

#[tokio::test]
async fn discarded_blob_stays_while_it_is_held_or_mapped() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), ClusterId([7; 16]), 1 << 30).unwrap();
    let blobs = Blobs::with_store(LazyStore::Open(store.clone()), None);
    let held = store.put_bytes(b"abcdef").unwrap();
    let id = held.id();
    let survives = || {
        blobs.discard(&id);
        store.has_complete(&id)
    };
    assert!(survives());

    // A map outlives its descriptor, as it does in a child that a task has forked.
    let map = blobs.lend(Content::Blob { id, bytes: 6 }, 0..6).unwrap().file.map().unwrap();
    drop(held);
    assert!(survives());

    // A child that another test is just starting may have a copy of the descriptor for a moment.
    drop(map);
    while survives() {
        tokio::task::yield_now().await;
    }
}
