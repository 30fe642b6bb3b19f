//! Tests the assembly of programs from chunks, most of which earlier programs already have.

use super::*;

pub(super) const CHUNK: usize = CHUNK_BYTES as usize;

pub(super) fn noise(seed: u8, bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut noise);
    noise
}

pub(super) fn file_of(bytes: &[u8]) -> File {
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(bytes, 0).unwrap();
    file
}

/// Returns a program of `chunks` distinct chunks, followed by a few more bytes.
fn build(chunks: u8) -> Vec<u8> {
    let mut bytes = (0..chunks).map(|chunk| vec![chunk + 1; CHUNK]).collect::<Vec<_>>().concat();
    bytes.extend_from_slice(b"the end");
    bytes
}

/// Assembles the program `bytes` in `directory`. Returns the chunks that had to be transferred.
fn fetch(directory: &Path, bytes: &[u8]) -> Result<Vec<u32>, AssemblyError> {
    let manifest = Manifest::from_data(bytes).unwrap();
    let source = tempfile::tempfile().unwrap();
    source.write_all_at(bytes, 0).unwrap();
    let list = encode_manifest(&manifest).unwrap();
    let assembly = Assembly::begin(directory, id_of(&manifest), &list, bytes.len() as u64)?;
    let travelled = assembly.missing_chunks();
    for chunk in travelled.iter().rev().copied() {
        assembly.add_chunk(chunk, read_chunk(&source, chunk)?)?;
    }
    let kept = assembly.finish()?;
    assert_eq!(*kept, manifest);
    let place = directory.join(id_of(&manifest).to_string());
    assert!(fs::read(&place).unwrap() == bytes);
    assert_eq!(fs::metadata(place).unwrap().permissions().mode() & 0o777, 0o555);
    Ok(travelled)
}

#[test]
fn rebuilt_program_transfers_only_changed_chunks() {
    let directory = tempfile::tempdir().unwrap();
    let mut bytes = build(100);
    assert_eq!(fetch(directory.path(), &bytes).unwrap().len(), 101);
    bytes[37 * CHUNK + 5] ^= 1;
    assert_eq!(fetch(directory.path(), &bytes).unwrap(), [37]);
    // Chunks that have only moved or been duplicated should not be transferred either.
    bytes.copy_within(3 * CHUNK..4 * CHUNK, 60 * CHUNK);
    bytes.truncate(90 * CHUNK);
    assert_eq!(fetch(directory.path(), &bytes).unwrap(), []);
}

#[test]
fn valid_chunks_are_reused_after_a_crash() {
    let directory = tempfile::tempdir().unwrap();
    let bytes = build(4);
    let part =
        directory.path().join(format!("{}.part", id_of(&Manifest::from_data(&bytes).unwrap())));
    let mut torn = bytes[..2 * CHUNK + 9].to_vec();
    torn[7] ^= 1;
    fs::write(part, torn).unwrap();
    assert_eq!(fetch(directory.path(), &bytes).unwrap(), [0, 2, 3, 4]);
}

#[test]
fn program_download_rejects_a_wrong_manifest_or_chunk() {
    let directory = tempfile::tempdir().unwrap();
    let bytes = build(2);
    let other = build(1);
    let manifest = Manifest::from_data(&bytes).unwrap();
    let others = Manifest::from_data(&other).unwrap();
    let mut list = Vec::new();
    codec::encode(&others, &mut list).unwrap();
    let id = id_of(&manifest);
    let begin = |list: &[u8], bytes_max| Assembly::begin(directory.path(), id, list, bytes_max);
    assert!(matches!(begin(&list, u64::MAX), Err(AssemblyError::WrongManifest)));
    assert!(matches!(begin(b"?", u64::MAX), Err(AssemblyError::WrongManifest)));
    list.clear();
    codec::encode(&manifest, &mut list).unwrap();
    assert!(matches!(begin(&list, 9), Err(AssemblyError::TooLarge { bytes_max: 9, .. })));
    let assembly = begin(&list, u64::MAX).unwrap();
    let second = Bytes::copy_from_slice(&bytes[CHUNK..2 * CHUNK]);
    for chunk in [0, 3] {
        assert!(matches!(
            assembly.add_chunk(chunk, second.clone()),
            Err(AssemblyError::Damaged { .. })
        ));
    }
    assert_eq!(assembly.missing_chunks(), [0, 1, 2]);
}

#[test]
fn chunk_is_readable_as_soon_as_it_arrives() {
    let directory = tempfile::tempdir().unwrap();
    let manifest = Manifest::from_data(b"abc").unwrap();
    let list = encode_manifest(&manifest).unwrap();
    let assembly = Assembly::begin(directory.path(), id_of(&manifest), &list, 3).unwrap();
    assert_eq!(assembly.read_chunk(0).unwrap(), None);
    assembly.add_chunk(0, "abc".into()).unwrap();
    assert_eq!(assembly.read_chunk(0).unwrap().unwrap(), "abc");
    assembly.finish().unwrap();
    assembly
        .add_chunk(0, "abc".into())
        .expect("a duplicate chunk that arrives late should be ignored");
    assert_eq!(assembly.read_chunk(0).unwrap().unwrap(), "abc");
    assert_eq!(assembly.read_chunk(1).unwrap(), None);
}

#[test]
fn empty_program_file_is_transferred_without_any_chunk() {
    let directory = tempfile::tempdir().unwrap();
    assert_eq!(fetch(directory.path(), b"").unwrap(), []);
}
