//! Identifiers. Each is a type of its own, so ids cannot be mixed up, and all print alike. One
//! macro defines counted ids, the other random and hashed ones.

use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

/// A string that is not a valid id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not {what}: expected {expected}")]
pub struct ParseIdError {
    what: &'static str,
    expected: &'static str,
}

/// Defines an id that wraps an integer, usually a counter.
macro_rules! counted_id {
    ($(#[$meta:meta])* $name:ident($int:ty), $what:literal) => {
        $(#[$meta])*
        #[derive(
            Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
        )]
        pub struct $name(pub $int);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                text.parse()
                    .map(Self)
                    .map_err(|_| ParseIdError { what: $what, expected: "a decimal number" })
            }
        }
    };
}

/// Defines an id that prints as `$digits` hexadecimal digits: random bits, or a prefix of a blake3
/// hash.
macro_rules! hex_id {
    ($(#[$meta:meta])* $name:ident($digits:literal), $what:literal) => {
        $(#[$meta])*
        #[derive(
            Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
        )]
        pub struct $name(pub [u8; $digits / 2]);

        impl $name {
            /// Takes as many leading bytes of the hash as fit.
            pub fn from_hash(hash: blake3::Hash) -> Self {
                let mut bytes = [0; $digits / 2];
                bytes.copy_from_slice(&hash.as_bytes()[..$digits / 2]);
                Self(bytes)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                hex(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let expected = concat!($digits, " hexadecimal digits");
                parse_hex(text).map(Self).ok_or(ParseIdError { what: $what, expected })
            }
        }
    };
}

hex_id! {
    /// Identifies a cluster: 128 random bits, chosen by `allhands init`. Every certificate and data
    /// directory records this id.
    ClusterId(32), "a cluster id"
}
hex_id! {
    /// One session: 128 random bits, chosen by the client.
    SessionId(32), "a session id"
}
hex_id! {
    /// One batch. The submitter chooses the id before sending anything, which makes submitting
    /// idempotent.
    BatchId(32), "a batch id"
}
hex_id! {
    /// Identifies one start of a worker daemon. A new boot id means that all work from before the
    /// restart has ended.
    BootId(32), "a boot id"
}

hex_id! {
    /// A join token: a prefix of the hash of its secret. The cluster does not store the secret.
    TokenId(32), "a token id"
}
hex_id! {
    /// The secret of a join token. Knowing it is enough to join.
    TokenSecret(32), "a valid first part of a join token"
}
hex_id! {
    /// Identifies a certificate authority: the blake3 hash of its certificate.
    AuthorityHash(64), "a valid second part of a join token"
}
hex_id! {
    /// A user's executable: the id of the [blob](crate::blob) of its bytes.
    ProgramId(64), "a program id"
}
hex_id! {
    /// A chunk: blake3 of its bytes.
    ChunkId(64), "a chunk id"
}
hex_id! {
    /// A set of a program's files, see [`crate::wire::tree`].
    TreeId(32), "a tree id"
}
hex_id! {
    /// Identifies a pack, a group of files that is sent as one blob. It is a hash of the files'
    /// paths, lengths, inodes and times.
    PackId(32), "a pack id"
}
hex_id! {
    /// A result in the cache: a hash of the function and of the values that it is called with.
    CacheKey(64), "a cache key"
}
hex_id! {
    /// A blob: blake3 of its length and of its chunks' ids, see [`crate::blob::Manifest::id`].
    BlobId(64), "a blob id"
}

counted_id! {
    /// Identifies a coordinator. Ids of removed coordinators are never reused.
    CoordinatorId(u64), "a coordinator id"
}
counted_id! {
    /// Identifies a worker for as long as its data directory exists: 63 random bits, chosen by the
    /// worker.
    WorkerId(u64), "a worker id"
}
counted_id! {
    /// Identifies a job. Ids come from a counter in the replicated state, and are never reused. So
    /// a missing job with an id below the counter has expired.
    JobId(u64), "a job id"
}
counted_id! {
    /// Identifies an executor process. It is unique within one run of a worker daemon.
    ExecutorId(u32), "an executor id"
}
counted_id! {
    /// One stored segment of a cluster: a counter in the replicated state, never reused.
    SegmentId(u64), "a segment id"
}
counted_id! {
    /// Lets the leader detect a resent request, for requests that have no natural id such as a
    /// batch id.
    RequestId(u64), "a request id"
}
counted_id! {
    /// The leader's term.
    Term(u64), "a term"
}
counted_id! {
    /// The index of an entry in the log.
    LogIndex(u64), "a log index"
}
counted_id! {
    /// The interned name of a tenant.
    NamespaceId(u32), "a namespace id"
}

impl BatchId {
    /// The id of the `sequence`-th batch that `session` submits to `cluster`.
    pub fn of_session(cluster: ClusterId, session: SessionId, sequence: u64) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 batch of a session");
        hasher.update(&cluster.0);
        hasher.update(&session.0);
        hasher.update(&sequence.to_le_bytes());
        Self::from_hash(hasher.finalize())
    }

    /// The id of a batch that the task `parent` submits. `call` is the hash of the functions and
    /// arguments, and `number` tells identical calls apart. A task that runs again and makes the
    /// same calls gets the same ids.
    pub fn of_task(parent: TaskId, call: &[u8; 32], number: u32) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 batch of a task");
        hasher.update(&parent.to_bytes());
        hasher.update(call);
        hasher.update(&number.to_le_bytes());
        Self::from_hash(hasher.finalize())
    }
}

/// One call: the `index`-th task of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TaskId {
    pub batch: BatchId,
    /// The task's index in its batch, from 0.
    pub index: u32,
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.batch, self.index)
    }
}

impl FromStr for TaskId {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let wrong = ParseIdError {
            what: "a task id",
            expected: "BATCH:INDEX, as `allhands job` prints it",
        };
        let (batch, index) = text.split_once(':').ok_or_else(|| wrong.clone())?;
        match (batch.parse(), index.parse()) {
            (Ok(batch), Ok(index)) => Ok(Self { batch, index }),
            _ => Err(wrong),
        }
    }
}

/// One attempt to run a range of tasks. The id contains the term, so no two leaders issue the same
/// one, and a later attempt always compares greater.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct AttemptId {
    /// The Raft term of the leader that issued the attempt.
    pub term: Term,
    /// A counter within the term. It has 64 bits, because a million attempts a second would
    /// overflow 32 bits in about an hour.
    pub number: u64,
}

impl fmt::Display for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.number)
    }
}

fn hex(bytes: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
}

fn parse_hex<const BYTES: usize>(text: &str) -> Option<[u8; BYTES]> {
    let digits = text.as_bytes();
    if digits.len() != 2 * BYTES || !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    let mut bytes = [0; BYTES];
    for (byte, pair) in bytes.iter_mut().zip(digits.chunks(2)) {
        *byte = u8::from_str_radix(core::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_ids_round_trip_as_text() {
        let id = BatchId::of_session(ClusterId([1; 16]), SessionId([2; 16]), 3);
        assert_eq!(id.to_string().parse(), Ok(id));
        assert!("12".parse::<BatchId>().is_err());
        assert!("+1".repeat(16).parse::<BatchId>().is_err());
        let error = "12".parse::<ChunkId>().unwrap_err().to_string();
        assert_eq!(error, "not a chunk id: expected 64 hexadecimal digits");
        let id = ChunkId::from_hash(blake3::hash(b"chunk"));
        assert_eq!(id.to_string(), blake3::hash(b"chunk").to_hex().as_str());
        assert_eq!(id.to_string().parse(), Ok(id));
    }

    #[test]
    fn task_ids_round_trip_as_text() {
        let id = TaskId { batch: BatchId([7; 16]), index: 42 };
        assert_eq!(id.to_string().parse(), Ok(id));
        assert!("07:x".parse::<TaskId>().is_err());
    }

    #[test]
    fn task_attempt_ids_are_ordered_by_raft_term_first() {
        let old = AttemptId { term: Term(1), number: u64::MAX };
        let new = AttemptId { term: Term(2), number: 0 };
        assert!(old < new);
    }
}
