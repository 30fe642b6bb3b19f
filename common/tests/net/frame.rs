//! Tests the frame header: golden bytes, size limits and arbitrary input. Needs no socket.

use allhands_common::frame::{
    FrameError, HEADER_BYTES, Header, Kind, MAGIC, OLDEST_VERSION, PROTOCOL_VERSION,
};
use proptest::prelude::*;

/// These bytes are the wire protocol. Changing them requires a new `PROTOCOL_VERSION`.
const GOLDEN: [(Kind, usize, usize, [u8; HEADER_BYTES]); 4] = [
    (Kind::Hello, 9, 0, *b"AHND\x16\x00\x01\x00\x09\x00\x00\x00\x00\x00\x00\x00"),
    (Kind::Refused, 16 << 10, 0, *b"AHND\x16\x00\x03\x00\x00\x40\x00\x00\x00\x00\x00\x00"),
    (
        Kind::ClientToCoordinator,
        258,
        4 << 20,
        *b"AHND\x16\x00\x04\x00\x02\x01\x00\x00\x00\x00\x40\x00",
    ),
    (Kind::ChunkReply, 1 << 20, 8 << 20, *b"AHND\x16\x00\x0d\x00\x00\x00\x10\x00\x00\x00\x80\x00"),
];

#[test]
fn headers_match_golden_bytes() {
    for (kind, head, bulk, bytes) in GOLDEN {
        let header = Header::new(kind, head, bulk).unwrap();
        assert_eq!(header.encode(), bytes, "{kind:?}");
        assert_eq!(Header::decode(&bytes), Ok(header));
        assert_eq!((header.kind(), header.head_bytes(), header.bulk_bytes()), (kind, head, bulk));
    }
}

#[test]
fn frame_kind_codes_are_consecutive_and_stable() {
    for (index, kind) in Kind::ALL.into_iter().enumerate() {
        assert_eq!(usize::from(kind.code()), index + 1);
        assert_eq!(Kind::from_code(kind.code()), Some(kind));
    }
    assert_eq!(Kind::from_code(0), None);
    assert_eq!(Kind::from_code(20), None);
}

#[test]
fn frame_header_with_a_length_over_the_limit_is_rejected() {
    for kind in Kind::ALL {
        let head = kind.head_bytes_max() as usize;
        let bulk = kind.bulk_bytes_max() as usize;
        assert!(Header::new(kind, head, bulk).is_ok());
        assert!(matches!(Header::new(kind, head + 1, 0), Err(FrameError::HeadTooLarge { .. })));
        assert!(matches!(Header::new(kind, 0, bulk + 1), Err(FrameError::BulkTooLarge { .. })));
        let mut bytes = Header::new(kind, head, bulk).unwrap().encode();
        bytes[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(matches!(Header::decode(&bytes), Err(FrameError::HeadTooLarge { .. })));
    }
    assert!(matches!(
        Header::new(Kind::PeerRequest, 1 << 40, 0),
        Err(FrameError::HeadTooLarge { bytes: 0x100_0000_0000, .. })
    ));
}

#[test]
fn outdated_protocol_version_is_reported_even_if_the_frame_kind_is_also_unknown() {
    let mut bytes = GOLDEN[0].3;
    let theirs = OLDEST_VERSION - 1;
    let ours = PROTOCOL_VERSION;
    bytes[4..6].copy_from_slice(&theirs.to_le_bytes());
    bytes[6..8].copy_from_slice(&[0xff, 0xff]);
    let error = Header::decode(&bytes).unwrap_err();
    assert_eq!(error, FrameError::Version { theirs, ours });
    assert_eq!(
        error.to_string(),
        format!(
            "the peer speaks protocol {theirs}, this process speaks protocol {ours}; upgrade the \
             older one: only consecutive releases are compatible"
        )
    );
}

#[test]
fn frame_of_an_unexpected_kind_is_refused() {
    let header = Header::new(Kind::WorkerToCoordinator, 0, 0).unwrap();
    assert_eq!(
        header.expect_kind(Kind::ClientToCoordinator),
        Err(FrameError::UnexpectedKind {
            expected: Kind::ClientToCoordinator,
            got: Kind::WorkerToCoordinator
        })
    );
}

proptest! {
    #[test]
    fn decoding_random_bytes_as_a_header_never_panics(bytes: [u8; HEADER_BYTES]) {
        let _ = Header::decode(&bytes);
    }

    #[test]
    fn decoded_header_encodes_to_the_same_bytes(tail: [u8; 12], code in 0u16..20) {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..].copy_from_slice(&tail);
        bytes[4..6].copy_from_slice(&PROTOCOL_VERSION.to_le_bytes());
        bytes[6..8].copy_from_slice(&code.to_le_bytes());
        bytes[11] = 0;
        bytes[15] = 0;
        if let Ok(header) = Header::decode(&bytes) {
            prop_assert_eq!(header.encode(), bytes);
            prop_assert!(header.head_bytes() <= header.kind().head_bytes_max() as usize);
            prop_assert!(header.bulk_bytes() <= header.kind().bulk_bytes_max() as usize);
        }
    }
}
