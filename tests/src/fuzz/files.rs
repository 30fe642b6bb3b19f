//! The files beside the log: the state file of a snapshot, and segment files.

use std::fs;

use allhands_common::id::SegmentId;
use allhands_coordinator::raft::snapshot::{SnapshotFile, write_state_file};
use allhands_coordinator::raft::types::{LogId, TypeConfig};
use allhands_server::Durability;
use allhands_server::segments::{SegmentHead, SegmentPlace, Segments};
use bytes::Bytes;
use openraft::alias::{SnapshotMetaOf, StoredMembershipOf};

use super::directory;
use super::log::{LEADER, members};

/// Segments in the longest file of the corpus.
const SEGMENTS: u64 = 8;

/// The state file of a snapshot, without its digest: that is made to fit.
pub fn state_files(bytes: &[u8]) {
    let file = [bytes, blake3::hash(bytes).as_bytes()].concat();
    let Ok(read) = SnapshotFile::decode(file.into()) else { return };
    let written = state_file(&read);
    let again = SnapshotFile::decode(written.clone().into()).expect("what was written can be read");
    assert_eq!(state_file(&again), written);
}

fn state_file(SnapshotFile { meta, state, segment_places }: &SnapshotFile) -> Vec<u8> {
    let mut file = Vec::new();
    write_state_file(&mut file, meta, state, segment_places).expect("what was read can be written");
    file
}

pub(super) fn corpus_of_state_files() -> Vec<Vec<u8>> {
    let with = |count: u64| {
        let id = Some(LogId { leader_id: LEADER, index: count });
        let last_membership = StoredMembershipOf::<TypeConfig>::new(id, members(count));
        let meta = SnapshotMetaOf::<TypeConfig> { last_log_id: id, last_membership };
        let place = |id| {
            let head = SegmentHead::compute(SegmentId(id), &segment(id));
            SegmentPlace { head, file: 0, offset: 100 * id }
        };
        let segment_places = (1..count).map(place).collect();
        let mut file = state_file(&SnapshotFile { meta, state: segment(count), segment_places });
        file.truncate(file.len() - blake3::OUT_LEN);
        file
    };
    (1..=SEGMENTS).map(with).collect()
}

/// A segment is read with its own bytes or not at all. Replaying the log brings back those that are
/// damaged.
pub fn segment_files(bytes: &[u8]) {
    let dir = directory();
    fs::write(dir.path().join(format!("{:016x}.seg", 0)), bytes).expect("there is room");
    let Ok(segments) = Segments::open(dir.path(), Durability::Process, 0) else { return };
    for id in 0..SEGMENTS {
        if let Ok(read) = segments.read(SegmentId(id)) {
            assert_eq!(read, segment(id));
        }
        segments.append(SegmentId(id), &segment(id)).expect("it is stored again");
        assert_eq!(segments.read(SegmentId(id)).expect("it was stored"), segment(id));
    }
}

fn segment(id: u64) -> Bytes {
    vec![id as u8; 1 + 9 * id as usize].into()
}

pub(super) fn corpus_of_segment_files() -> Vec<Vec<u8>> {
    let dir = directory();
    let segments = Segments::open(dir.path(), Durability::Process, 0).expect("it opens");
    let up_to = |id| {
        segments.append(SegmentId(id), &segment(id)).expect("there is room");
        segments.sync().expect("there is room");
        fs::read(dir.path().join(format!("{:016x}.seg", 0))).expect("the first file is there")
    };
    (0..SEGMENTS).map(up_to).collect()
}
