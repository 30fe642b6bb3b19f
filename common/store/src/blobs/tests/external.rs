//! Tests that a blob saved to a file outlives its store, and can be imported into another store.

use std::fs;

use super::support::*;
use crate::blobs::*;

#[test]
fn blob_saved_to_a_file_is_imported_by_another_store_without_a_copy() {
    let dir = tempfile::tempdir().unwrap();
    let cache = tempfile::tempdir().unwrap();
    let saved = cache.path().join("saved");
    let lent = cache.path().join("lent");
    let content = content(1, 2 * CHUNK + 5);
    let store = open(&dir.path().join("first"));
    let blob = stored(&store, &content);
    blob.save(&saved).unwrap();
    assert!(
        matches!(blob.save(&saved), Err(ReadError::Io { .. })),
        "saving should fail if the file already exists"
    );
    drop((blob, store));
    fs::remove_dir_all(dir.path().join("first")).unwrap();

    let store = open(&dir.path().join("second"));
    store.enable_eager_removal();
    link_or_copy(&saved, &lent).unwrap();
    let external = store.add_external(manifest(&content), lent.clone()).unwrap();
    assert!(external.is_complete());
    whole(&external, &content);
    assert_eq!(store.usage().used_bytes, 0);
    // Removing the saved file should not affect the store's own hard link to it.
    fs::remove_file(&saved).unwrap();
    let map = external.map(0..content.len() as u64).unwrap();
    // Adding the same content again should reuse the existing blob, and delete the new file.
    fs::write(&saved, &content).unwrap();
    let again = store.add_external(manifest(&content), saved.clone()).unwrap();
    assert!(!saved.exists());
    drop((external, again));
    assert!(!lent.exists() && store.get(&id(&content)).is_none());
    assert_eq!(*map, content);
}

#[test]
fn storing_a_blob_again_replaces_its_corrupt_imported_file() {
    let dir = tempfile::tempdir().unwrap();
    let content = content(1, 2 * CHUNK + 5);
    for (number, put) in [
        |store: &Store, bytes: &[u8]| store.put_bytes(bytes).unwrap(),
        |store: &Store, bytes: &[u8]| store.put(bytes).unwrap(),
    ]
    .into_iter()
    .enumerate()
    {
        let store = open(&dir.path().join(format!("store-{number}")));
        let path = dir.path().join("spoilt");
        let mut spoilt = content.clone();
        spoilt[CHUNK + 3] ^= 1;
        fs::write(&path, &spoilt).unwrap();
        let external = store.add_external(manifest(&content), path).unwrap();
        assert!(
            *external.map(0..content.len() as u64).unwrap() == *spoilt,
            "an imported file should be mapped without verification"
        );
        whole(&put(&store, &content), &content);
        // An imported file that is intact should not be replaced.
        let path = dir.path().join("good");
        let other = &content[1..];
        fs::write(&path, other).unwrap();
        let _external = store.add_external(manifest(other), path.clone()).unwrap();
        whole(&put(&store, other), other);
        assert!(path.exists());
    }
}

#[test]
fn truncated_file_is_not_imported_as_a_blob() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir.path().join("store"));
    let content = content(1, CHUNK);
    let path = dir.path().join("cut");
    fs::write(&path, &content[1..]).unwrap();
    assert!(store.add_external(manifest(&content), path.clone()).is_none());
    assert!(
        store.add_external(manifest(&content), path).is_none(),
        "a missing file should not be imported"
    );
}

#[test]
fn file_is_intact_only_with_the_length_and_all_chunks_of_its_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("saved");
    let content = content(1, 2 * CHUNK + 5);
    let manifest = manifest(&content);
    assert!(is_file_intact(&path, &manifest).is_err(), "a missing file should be an error");

    let is_intact = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        is_file_intact(&path, &manifest).unwrap()
    };
    assert!(is_intact(&content));
    assert!(!is_intact(&content[..2 * CHUNK]));
    assert!(!is_intact(&[&content[..], &[0]].concat()));
    for at in [0, CHUNK, content.len() - 1] {
        let mut spoilt = content.clone();
        spoilt[at] ^= 1;
        assert!(!is_intact(&spoilt), "a flipped bit in byte {at} should be detected");
    }
}
