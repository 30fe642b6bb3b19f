//! Tests that patches restore their chunks, stay small, and are safe to apply.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::program::tests::{CHUNK, file_of, noise};

/// Checks that the patch of each chunk restores it, and returns their sizes.
fn sent(program: &[u8], base: &[u8]) -> Vec<usize> {
    let (file, base, patcher) = (file_of(program), file_of(base), Patcher::default());
    let sizes = (0..).zip(program.chunks(CHUNK)).map(|(chunk, plain)| {
        let patch = patcher.diff(&file, chunk, Some(&base)).unwrap();
        assert!(apply(&patch, &base).unwrap() == plain);
        patch.len()
    });
    sizes.collect()
}

fn total(program: &[u8], base: &[u8]) -> usize {
    sent(program, base).iter().sum()
}

#[test]
fn only_what_a_rebuild_has_added_is_sent_however_far_it_moves_the_rest() {
    let short = noise(1, 5 * CHUNK + 17);
    let large = [&short[..1000], &noise(2, 3 * CHUNK), &short[1000..]].concat();
    assert!(total(&large, &short) < 3 * CHUNK + 10_000);
    assert!(total(&short, &large) < 10_000);
}

/// An ELF file with these sections, whose names have one letter.
fn executable(sections: &[(u8, &[u8])]) -> Vec<u8> {
    let names: Vec<u8> = sections.iter().flat_map(|(name, _)| [*name, 0]).chain([0]).collect();
    let (mut file, mut table) = ([&b"\x7fELF\x02\x01"[..], &[0; 58]].concat(), Vec::new());
    for (number, bytes) in sections.iter().map(|(_, bytes)| *bytes).chain([&names[..]]).enumerate()
    {
        let entry = [2 * number, 0, 0, file.len(), bytes.len(), 0, 0, 0];
        table.extend(entry.map(usize::to_le_bytes).concat());
        file.extend(bytes);
    }
    let table_start = file.len();
    file[40..48].copy_from_slice(&table_start.to_le_bytes());
    file[60..64].copy_from_slice(&[sections.len() as u8 + 1, 0, sections.len() as u8, 0]);
    [file, table].concat()
}

#[test]
fn sections_are_found_in_a_base_that_has_them_in_another_order() {
    let [one, other] = [1, 2].map(|seed| noise(seed, 3 * CHUNK + 100_000));
    let base = executable(&[(b'a', &one), (b'b', &other)]);
    assert!(total(&executable(&[(b'b', &other[500..]), (b'a', &one)]), &base) < 10_000);
}

#[test]
fn data_after_the_last_section_is_found_too() {
    let (code, appended) = (executable(&[(b'a', &noise(1, 100_000))]), noise(2, 2 * CHUNK));
    let base = [&code[..], &appended].concat();
    assert!(total(&[&code[..], &[0], &appended].concat(), &base) < 10_000);
}

#[test]
fn changed_addresses_cost_a_small_part_of_a_byte_each() {
    // Each record points into one of 32 regions, and each region moves by its own distance.
    let base = |is_moved: bool| {
        let mut bytes = noise(1, 2 * CHUNK);
        for record in bytes.chunks_exact_mut(16) {
            let old = u32::from_le_bytes([record[0], record[1], record[2] & 63, 0]);
            let new = old + u32::from(is_moved) * (1001 + 774 * (old >> 17));
            record[..4].copy_from_slice(&new.to_le_bytes());
        }
        bytes
    };
    let addresses = 2 * CHUNK / 16;
    assert!(total(&[b"an edit", &base(true)[..]].concat(), &base(false)) < addresses / 20);
}

#[test]
fn any_base_or_none_will_do() {
    let program = b"one line\n".repeat(CHUNK / 4);
    for base in [&[][..], &noise(3, 100), &noise(3, 2 * CHUNK)] {
        assert!(total(&program, base) < 10_000);
    }
    let patch = Patcher::default().diff(&file_of(b"abc"), 0, None).unwrap();
    assert_eq!(apply(&patch, &file_of(b"other")).unwrap(), "abc");
}

#[test]
fn base_that_does_not_match_is_tried_only_now_and_then() {
    let (misses, retry) = (MISSES_MAX as usize, RETRY_INTERVAL_CHUNKS as usize);
    let base = noise(1, (retry + 2) * CHUNK);
    let program = [&noise(2, misses * CHUNK), &base[misses * CHUNK..]].concat();
    let sizes = sent(&program, &base);
    assert_eq!(sizes.iter().position(|size| *size < 1000), Some(retry));
    assert!(sizes[retry + 1] < 1000);
}

#[test]
fn streams_stay_within_their_limit_if_no_change_can_be_predicted() {
    let base = noise(1, CHUNK);
    let mut program = noise(2, CHUNK);
    for (at, byte) in program.iter_mut().enumerate().filter(|(at, _)| at % 12 >= 8) {
        *byte = base[at];
    }
    assert!(total(&program, &base) < 2 * CHUNK);
}

/// These streams are the wire protocol. Changing their meaning requires a new kind of piece.
#[test]
fn golden_streams_decode() {
    let window = [&[7, 0, 1, 0, 0, 0, 0, 0, 9, 0, 1, 0, 0, 0, 0, 0, 0, 8][..], &[5; 252]].concat();
    let steps = vec![NEW_CHANGE, 0, NEW_CHANGE, 0, 0, KNOWN_CHANGE, 2, COPY, JUMP, JUMP];
    let operands = vec![4, 5, 0x3C, 0, 2, 0x9F, 4, 1, 0, 0];
    let changed = [9, 0, 1, 0, 255, 255, 255, 255, 11, 0, 1, 0, 0, 0, 2, 0, 0, 8];
    let expected = [&changed[..], &[5; 252], b"ab", &[7]].concat();
    assert_eq!(decode(&[steps, operands, b"ab".into()], &window), Some(expected));
}

#[test]
fn more_than_a_chunk_is_not_decoded() {
    assert_eq!(decode(&[vec![COPY; CHUNK / 250], vec![], vec![]], &vec![0; 2 * CHUNK]), None);
    let bomb = zstd::bulk::compress(&vec![0; 2 * CHUNK], 1).unwrap();
    apply(&[vec![0; 16], bomb.repeat(3)].concat(), &file_of(&[])).unwrap_err();
}

#[test]
fn patch_names_its_window_but_none_beyond_the_limit() {
    let streams = [&[JUMP][..], &[3, 0, 0], &[]].map(|it| zstd::bulk::compress(it, 1).unwrap());
    let base = file_of(b"abcdefg");
    let apply_in = |window: [u64; 2]| {
        apply(&[window.map(u64::to_le_bytes).concat(), streams.concat()].concat(), &base).ok()
    };
    assert_eq!(apply_in([2, WINDOW_BYTES_MAX]).unwrap(), "cde");
    for window in [[2, WINDOW_BYTES_MAX + 1], [2, 2], [5, 3], [u64::MAX, 3], [u64::MAX - 3, 3]] {
        assert_eq!(apply_in(window), None, "{window:?}");
    }
}

proptest! {
    #[test]
    fn any_edit_is_restored(
        base in vec(prop_oneof![0..3_u8, any::<u8>()], 0..2000),
        parts in vec((0..2000_usize, 0..600_usize, 1..40_usize, vec(any::<u8>(), 0..9)), 0..8),
    ) {
        let mut chunk = Vec::new();
        for (start, length, interval, inserted) in parts {
            let moved = base.iter().skip(start).take(length).enumerate();
            chunk.extend(moved.map(|(at, byte)| byte.wrapping_add((at % interval == 1).into())));
            chunk.extend(inserted);
        }
        prop_assert_eq!(decode(&encode(&chunk, &base), &base), Some(chunk));
    }

    #[test]
    fn malformed_streams_do_not_panic(
        steps in vec(prop_oneof![0..9_u8, COPY..], 0..20),
        operands in vec(prop_oneof![0..9_u8, any::<u8>()], 0..40),
    ) {
        decode(&[steps, operands, vec![1; 50]], &[2; 600]);
    }
}
