//! Encodes the state as a snapshot, and computes its digest. All replicas of one release produce
//! the same bytes.

use alloc::vec::Vec;

use allhands_common::codec::{self, DecodeError};

use super::State;

const VERSION: u8 = 17;

/// The format version that lacks the saves of drivers. Snapshots use this version until the log's
/// protocol supports them.
const VERSION_WITHOUT_SAVES: u8 = 16;

/// The format version that lacks drivers. Snapshots use this version until the log's protocol
/// supports them.
const VERSION_WITHOUT_DRIVERS: u8 = 15;

/// The format version that lacks lineage and parked sessions. Snapshots use this version until the
/// log's protocol supports them.
const VERSION_WITHOUT_LINEAGE: u8 = 14;

/// The format version that lacks `State::value_table`, the large values stored on workers.
/// Snapshots use this version until the log's protocol supports such values.
const VERSION_WITHOUT_VALUES: u8 = 13;
/// The first release's version. It lacks the last fields: leases, the three maps of `Trust`, the
/// protocol, the clock and the summaries.
const FIRST_VERSION: u8 = 10;
/// Appended to a `FIRST_VERSION` snapshot in place of the fields that it lacks. Each empty field
/// encodes as one zero byte.
const FIRST_VERSION_PADDING: [u8; 7] = [0; 7];
const DIGEST_BYTES: usize = 32;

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
            bytes[0] = VERSION_WITHOUT_LINEAGE;
            codec::encode(values, &mut bytes).expect("the state is plain data");
        }
        if self.supports_lineage() {
            bytes[0] = VERSION_WITHOUT_DRIVERS;
            let added = (&self.lineage, &self.shared_segments, &self.parked, &self.rescued_blobs);
            codec::encode(&added, &mut bytes).expect("the state is plain data");
        }
        if self.supports_drivers() {
            bytes[0] = VERSION_WITHOUT_SAVES;
            codec::encode(&self.drivers, &mut bytes).expect("the state is plain data");
        }
        if self.supports_saves() {
            bytes[0] = VERSION;
            codec::encode(&self.supervisions, &mut bytes).expect("the state is plain data");
        }
        let digest = blake3::hash(&bytes[1 + DIGEST_BYTES..]);
        bytes[1..1 + DIGEST_BYTES].copy_from_slice(digest.as_bytes());
        bytes
    }

    /// Decodes a snapshot that `to_snapshot` has written.
    ///
    /// # Errors
    /// Fails if the bytes are damaged, or have an unknown format version.
    pub fn from_snapshot(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let Some((head, body)) = bytes.split_at_checked(1 + DIGEST_BYTES) else {
            return Err(SnapshotError::Damaged);
        };
        if !matches!(head[0], FIRST_VERSION | VERSION_WITHOUT_VALUES..=VERSION) {
            return Err(SnapshotError::Version(head[0]));
        }
        if blake3::hash(body).as_bytes()[..] != head[1..] {
            return Err(SnapshotError::Damaged);
        }
        let with_lineage =
            |(state, values, lineage, shared_segments, parked, rescued_blobs)| Self {
                value_table: Some(values),
                lineage,
                shared_segments,
                parked,
                rescued_blobs,
                ..state
            };
        let decoded = match head[0] {
            FIRST_VERSION => codec::decode_snapshot(&[body, &FIRST_VERSION_PADDING].concat()),
            VERSION_WITHOUT_VALUES => codec::decode_snapshot(body),
            VERSION_WITHOUT_LINEAGE => codec::decode_snapshot(body)
                .map(|(state, values)| Self { value_table: Some(values), ..state }),
            VERSION_WITHOUT_DRIVERS => codec::decode_snapshot(body).map(with_lineage),
            VERSION_WITHOUT_SAVES => codec::decode_snapshot(body)
                .map(|(earlier, drivers)| Self { drivers, ..with_lineage(earlier) }),
            _ => codec::decode_snapshot(body).map(|(earlier, drivers, supervisions)| Self {
                drivers,
                supervisions,
                ..with_lineage(earlier)
            }),
        };
        let mut state: Self = decoded.map_err(SnapshotError::Decode)?;
        state.intern_specs();
        Ok(state)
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
