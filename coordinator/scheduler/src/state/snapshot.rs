//! Encodes the state as a snapshot, and computes its digest. All replicas of one release produce
//! the same bytes.
//!
//! ```text
//! snapshot = version, u8 | digest of the body, 32 bytes | body
//! body     = the state's first fields | value table | later parts
//! ```

mod earlier;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::codec::{self, DecodeError};
use allhands_common::id::{JobId, WorkerId};
use allhands_common::teams::Teams;

use super::{
    Arrivals, Drivers, Features, Lineage, Loss, ParkedSession, SharedSegments, State, Supervision,
    ValueTable,
};

const VERSION: u8 = 18;

/// The version whose body ends before the collections. A state without that feature is still
/// written like this, so that a coordinator of 0.1.5 can read it.
const VERSION_WITHOUT_COLLECTIONS: u8 = 17;

/// The version whose body ends before the value table. A state without that table is still written
/// like this, because a reader would start to track values too early if it found an empty one.
const VERSION_WITHOUT_VALUES: u8 = 13;

const DIGEST_BYTES: usize = 32;

/// What follows the value table. Each version from 15 on has added to it.
#[derive(Default, serde::Deserialize)]
struct LaterParts {
    lineage: Lineage,
    shared_segments: SharedSegments,
    parked: Vec<ParkedSession>,
    rescued_blobs: BTreeSet<BlobRef>,
    drivers: Drivers,
    supervisions: BTreeMap<JobId, Supervision>,
    collections: BTreeMap<JobId, Arrivals>,
    first_job_apart: JobId,
    lost_workers: BTreeMap<WorkerId, Loss>,
    teams: Teams,
}

/// Why a snapshot cannot be loaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The digest does not match the bytes.
    #[error("a snapshot is damaged (checksum mismatch)")]
    Damaged,
    /// The snapshot has a format version that this release cannot read.
    #[error(
        "the snapshot has format version {0}, but this release uses version {VERSION}: run the \
         release that wrote the snapshot"
    )]
    Version(u8),
    /// The digest matches, but the bytes do not decode.
    #[error("the snapshot has a valid checksum, but this release cannot decode it")]
    Decode(#[source] DecodeError),
}

impl State {
    /// The state as bytes: version, digest, encoding.
    ///
    /// # Panics
    /// Never: every part of the state can be encoded.
    #[expect(clippy::expect_used, reason = "a state of plain data always encodes")]
    pub fn to_snapshot(&self) -> Vec<u8> {
        let mut bytes = alloc::vec![0; 1 + DIGEST_BYTES];
        codec::encode(self, &mut bytes).expect("the state is plain data");
        bytes[0] = VERSION_WITHOUT_VALUES;

        if let Some(values) = &self.value_table {
            bytes[0] = VERSION_WITHOUT_COLLECTIONS;
            let later_parts = (
                &self.lineage,
                &self.shared_segments,
                &self.parked,
                &self.rescued_blobs,
                &self.drivers,
                &self.supervisions,
            );
            codec::encode(&(values, later_parts), &mut bytes).expect("the state is plain data");
        }

        if self.features.collections {
            bytes[0] = VERSION;
            let last_parts =
                (&self.collections, self.first_job_apart, &self.lost_workers, &self.teams);
            codec::encode(&last_parts, &mut bytes).expect("the state is plain data");
        }

        let digest = blake3::hash(&bytes[1 + DIGEST_BYTES..]);
        bytes[1..1 + DIGEST_BYTES].copy_from_slice(digest.as_bytes());
        bytes
    }

    /// Decodes a snapshot that any release has written.
    ///
    /// # Errors
    /// Fails if the bytes are damaged, or have an unknown format version.
    pub fn from_snapshot(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let Some((head, body)) = bytes.split_at_checked(1 + DIGEST_BYTES) else {
            return Err(SnapshotError::Damaged);
        };
        let decode = match head[0] {
            VERSION => decode_current,
            version => earlier::decoder(version).ok_or(SnapshotError::Version(version))?,
        };
        if blake3::hash(body).as_bytes()[..] != head[1..] {
            return Err(SnapshotError::Damaged);
        }

        let mut state = decode(body).map_err(SnapshotError::Decode)?;
        state.features = Features::of_protocol(state.protocol);
        state.intern_specs();
        Ok(state)
    }

    fn with_parts(self, values: ValueTable, parts: LaterParts) -> Self {
        Self {
            value_table: Some(values),
            lineage: parts.lineage,
            shared_segments: parts.shared_segments,
            parked: parts.parked,
            rescued_blobs: parts.rescued_blobs,
            drivers: parts.drivers,
            supervisions: parts.supervisions,
            collections: parts.collections,
            first_job_apart: parts.first_job_apart,
            lost_workers: parts.lost_workers,
            teams: parts.teams,
            ..self
        }
    }

    /// Shares equal specifications again, after decoding has given each batch its own copy.
    fn intern_specs(&mut self) {
        for batch in self.batches.values_mut() {
            let shared =
                self.jobs.get(&batch.job).into_iter().flat_map(|job| job.interned_specs.iter());
            if let Some(spec) = shared.into_iter().find(|spec| **spec == batch.spec) {
                batch.spec = spec.clone();
            }
        }
    }

    /// A digest of the whole state: equal on all replicas of one release that applied the same
    /// entries.
    pub fn digest(&self) -> [u8; DIGEST_BYTES] {
        let mut digest = [0; DIGEST_BYTES];
        digest.copy_from_slice(&self.to_snapshot()[1..=DIGEST_BYTES]);
        digest
    }
}

fn decode_current(body: &[u8]) -> Result<State, DecodeError> {
    let (state, values, parts) = codec::decode_snapshot(body)?;
    Ok(State::with_parts(state, values, parts))
}
