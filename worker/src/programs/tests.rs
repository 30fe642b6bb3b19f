//! Tests downloads that are complete, corrupt, partial or unavailable.

use std::path::Path;

use allhands_common::blob::{CHUNK_BYTES, Manifest};
use bytes::Bytes;

use super::*;

const CHUNK: usize = CHUNK_BYTES as usize;

fn here() -> Platform {
    Platform { arch: "x86_64".into(), os: "linux".into(), glibc: Some((2, 31)) }
}

fn program(bytes: &[u8]) -> Program {
    let id = program::id_of(&Manifest::from_data(bytes).unwrap());
    Program { id, bytes: bytes.len() as u64, platform: here(), name: "app".into() }
}

/// Returns `piece` of the program whose content is `bytes`.
fn piece_of(bytes: &[u8], piece: Piece) -> Bytes {
    match piece {
        Piece::Manifest => program::encode_manifest(&Manifest::from_data(bytes).unwrap()).unwrap(),
        Piece::Chunk(chunk) => {
            Bytes::copy_from_slice(bytes.chunks(CHUNK).nth(chunk as usize).unwrap())
        }
        Piece::Compressed { .. } | Piece::Patch { .. } => {
            unreachable!("a worker should not ask the leader for compressed pieces")
        }
    }
}

/// Fetches a program from a leader that answers each request with `give`. Returns the last step and
/// the requested pieces.
async fn fetch_from(
    programs: &mut Programs,
    wanted: Program,
    mut give: impl FnMut(Piece) -> Bytes,
) -> (ProgramStep, Vec<Piece>) {
    let mut step = programs.fetch(wanted);
    let mut asked = Vec::new();
    loop {
        match step {
            ProgramStep::Nothing => {}
            ProgramStep::RequestPiece(id, piece) => {
                asked.push(piece);
                programs.deliver(id, LeaderMessage::Piece(piece, give(piece)));
            }
            other => return (other, asked),
        }
        step = programs.next().await;
    }
}

async fn fetch(programs: &mut Programs, bytes: &[u8]) -> (ProgramStep, Vec<Piece>) {
    fetch_from(programs, program(bytes), |piece| piece_of(bytes, piece)).await
}

async fn request(programs: &mut Programs) -> Piece {
    match programs.next().await {
        ProgramStep::RequestPiece(_, piece) => piece,
        other => panic!("{other:?}"),
    }
}

fn store(directory: &Path) -> Programs {
    Programs::open(Some(directory.to_owned()), here(), None).unwrap()
}

/// Returns a program of ten chunks.
fn large() -> Vec<u8> {
    (0..10).flat_map(|chunk| vec![chunk; CHUNK]).collect()
}

#[tokio::test]
async fn worker_downloads_a_program_once_and_only_its_changed_chunks_after_a_rebuild() {
    let directory = tempfile::tempdir().unwrap();
    let mut bytes = large();
    let (step, asked) = fetch(&mut store(directory.path()), &bytes).await;
    assert!(matches!(step, ProgramStep::Ready(id) if id == program(&bytes).id));
    assert_eq!((asked[0], asked.len()), (Piece::Manifest, 11));
    let (_, asked) = fetch(&mut store(directory.path()), &bytes).await;
    assert_eq!(asked, []);
    bytes[7 * CHUNK] = 0;
    let (step, asked) = fetch(&mut store(directory.path()), &bytes).await;
    assert!(matches!(step, ProgramStep::Ready(_)));
    assert_eq!(asked, [Piece::Manifest, Piece::Chunk(7)]);
}

#[tokio::test]
async fn partial_download_resumes_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let bytes = &large()[..3 * CHUNK];
    let wanted = program(bytes);
    let mut before = store(directory.path());
    before.fetch(wanted.clone());
    for piece in [Piece::Manifest, Piece::Chunk(0)] {
        assert_eq!(request(&mut before).await, piece);
        before.deliver(wanted.id, LeaderMessage::Piece(piece, piece_of(bytes, piece)));
    }
    assert_eq!(request(&mut before).await, Piece::Chunk(1));
    drop(before);
    let (step, asked) = fetch(&mut store(directory.path()), bytes).await;
    assert!(matches!(step, ProgramStep::Ready(_)));
    assert_eq!(asked, [Piece::Manifest, Piece::Chunk(1), Piece::Chunk(2)]);
}

#[tokio::test]
async fn damaged_part_of_a_program_is_requested_once_more_before_the_download_fails() {
    for damaged in [Piece::Manifest, Piece::Chunk(0)] {
        for times in [1, 2] {
            let directory = tempfile::tempdir().unwrap();
            let mut left = times;
            let (step, asked) =
                fetch_from(&mut store(directory.path()), program(b"abc"), |piece| {
                    if piece != damaged || left == 0 {
                        return piece_of(b"abc", piece);
                    }
                    left -= 1;
                    piece_of(b"abX", piece)
                })
                .await;
            assert_eq!(asked.iter().filter(|piece| **piece == damaged).count(), 2);
            match step {
                ProgramStep::Ready(_) => assert_eq!(times, 1),
                ProgramStep::Failed(_, Cause::Program { message }) => {
                    assert_eq!(times, 2);
                    let cause = if damaged == Piece::Manifest { "damaged" } else { "checksum" };
                    assert!(message.contains("app") && message.contains(cause), "{message}");
                    assert!(!program::path(directory.path(), program(b"abc").id).exists());
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

#[tokio::test]
async fn oversized_or_wrong_platform_programs_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let mut programs = store(directory.path());
    let shorter = Program { bytes: 3, ..program(b"0123") };
    let (step, _) = fetch_from(&mut programs, shorter, |piece| piece_of(b"0123", piece)).await;
    let ProgramStep::Failed(_, Cause::Program { message }) = step else { panic!("{step:?}") };
    assert!(message.contains("declared only 3"), "{message}");
    let mut newer = program(b"xyz");
    newer.platform.glibc = Some((2, 99));
    let ProgramStep::Failed(_, Cause::Program { message }) = programs.fetch(newer) else {
        panic!("a program that needs a newer glibc should be refused")
    };
    assert!(message.contains("2.99"), "the error should name the needed glibc: {message}");
}

#[tokio::test]
async fn worker_running_inside_the_program_needs_no_program_download() {
    let mut programs = Programs::open(None, here(), None).unwrap();
    assert!(matches!(programs.fetch(program(b"x")), ProgramStep::Ready(_)));
}

#[tokio::test]
async fn program_download_asks_a_new_leader_again_and_fails_if_it_lacks_the_program() {
    let directory = tempfile::tempdir().unwrap();
    let mut programs = store(directory.path());
    let wanted = program(b"abc");
    programs.fetch(wanted.clone());
    let manifest = || LeaderMessage::Piece(Piece::Manifest, piece_of(b"abc", Piece::Manifest));
    assert_eq!(request(&mut programs).await, Piece::Manifest);
    programs.deliver(wanted.id, manifest());
    assert_eq!(request(&mut programs).await, Piece::Chunk(0));
    // A duplicate of the manifest should be ignored.
    programs.deliver(wanted.id, manifest());
    programs.resend_requests();
    assert_eq!(request(&mut programs).await, Piece::Chunk(0));
    programs.deliver(wanted.id, LeaderMessage::Unknown);
    let ProgramStep::Failed(_, Cause::Program { message }) = programs.next().await else {
        panic!("the download should fail if the leader lacks the program")
    };
    assert!(message.contains("no coordinator has the program"), "{message}");
}
