//! The frame format of all messages between the processes of a cluster.
//!
//! ```text
//!  0      4         6       8           12          16
//! ┌──────┬─────────┬───────┬───────────┬───────────┬─────────────┬─────────────┐
//! │ AHND │ version │ kind  │ head_len  │ bulk_len  │ head        │ bulk        │
//! │      │ u16 LE  │ u16 LE│ u32 LE    │ u32 LE    │ head_len B  │ bulk_len B  │
//! └──────┴─────────┴───────┴───────────┴───────────┴─────────────┴─────────────┘
//! ```
//!
//! *head* is one message, encoded by the codec; *bulk* is raw bytes (segments, chunks) and never
//! passes through the codec. The kind names the link and direction; the messages of that direction
//! are a closed enum inside the head. Lengths are checked against the caps of the kind when the
//! header is decoded, before anything else is read or allocated.
//!
//! The layout of the 16 header bytes never changes, so that two processes can always detect a
//! version mismatch.
//!
//! # Releases that run together
//!
//! Every header names the newest protocol version of its sender. A link uses the lower version of
//! its two sides, and a side that no longer supports that version refuses. So machines can be
//! upgraded one at a time, if messages are added like this:
//!
//! 1. Existing types stay as they are, since the codec writes no names of fields or variants. A new
//!    message or log command is a new variant *at the end* of its enum. A new part of the
//!    replicated state goes at the end of the state.
//! 2. The first new message of a release raises [`PROTOCOL_VERSION`] by one. [`OLDEST_VERSION`]
//!    stays that of the last release.
//! 3. The message is sent only over a link whose `version` has reached the new number. The command
//!    is proposed, and the new state written into snapshots, only once the state's `protocol` has
//!    reached it. The leader raises `protocol` when all coordinators support the new version.
//!
//! New [measurements](crate::wire::measurement) and new fields of an
//! [`InspectResponse`](crate::wire::admin::InspectResponse) or its request need no new version,
//! because readers skip unknown entries.
//!
//! The handshake messages ([`Kind::Hello`] to [`Kind::Refused`]) and the join messages never
//! change, except for new link purposes. A peer that does not know a purpose closes the connection.
//! If anything else must change, [`OLDEST_VERSION`] becomes the new number, and clusters have to
//! stop once.

use serde::{Serialize, de::DeserializeOwned};

/// The first four bytes of every frame.
pub const MAGIC: [u8; 4] = *b"AHND";

/// The newest protocol that this build speaks.
pub const PROTOCOL_VERSION: u16 = 22;

/// The first protocol version whose leader has a cached result's [reads](crate::reads) checked.
pub const READS_VERSION: u16 = 22;

/// The first protocol version whose leader passes on a task's
/// [questions](crate::wire::tree::ToProgram::Ask).
pub const QUESTIONS_VERSION: u16 = 22;

/// The first protocol version whose leader relays a program's [input](crate::wire::input).
pub const INPUT_VERSION: u16 = 22;

/// The first protocol version whose leader lets a worker serve only one identity.
pub const SERVES_VERSION: u16 = 22;

// What follows are the versions of the *log*. A stored log keeps its version until a leader raises
// it, and its entries are applied by that version's rules, so these outlast `OLDEST_VERSION`.

/// The first protocol version whose log knows which detached jobs are collected and which workers
/// are lost, and lets the leader bound programs' output. Jobs from before it may share a worker with
/// other identities.
pub const COLLECTION_VERSION: u16 = 22;

/// The first protocol version whose workers [discard](crate::wire::worker::Order::Discard) blobs.
pub const DISCARD_VERSION: u16 = 22;

/// The first protocol version whose log may open namespaces to [teams](crate::teams).
pub const TEAM_VERSION: u16 = 22;

/// The first protocol version whose log has the [saves](crate::wire::saves) of drivers.
pub const SAVE_VERSION: u16 = 21;

/// The first protocol version whose log has [drivers](crate::wire::driver).
pub const DRIVER_VERSION: u16 = 20;

/// The first protocol version whose state keeps the executions in the results of a `Parallel`.
pub const RETURNED_EXECUTIONS_VERSION: u16 = 20;

/// The first protocol version whose log may [import](crate::wire::cache_transfer) cached results.
pub const CACHE_TRANSFER_VERSION: u16 = 19;

/// The first protocol version whose log keeps [lineage](crate::lineage) and parks sessions.
pub const LINEAGE_VERSION: u16 = 19;

/// The first protocol version whose log may refer to [results in workers' memory](crate::resident).
pub const RESIDENT_VALUES_VERSION: u16 = 18;

/// The oldest supported protocol: that of the last release.
pub const OLDEST_VERSION: u16 = 21;

/// The newest protocol version that this process speaks. Tests can override the number, without
/// changing any behaviour.
pub fn newest_version() -> u16 {
    #[cfg(all(debug_assertions, feature = "net"))]
    {
        static VERSION_OVERRIDE: std::sync::LazyLock<Option<u16>> =
            std::sync::LazyLock::new(|| {
                std::env::var(allhands_variables::ALLHANDS_TEST_PROTOCOL).ok()?.parse().ok()
            });
        if let Some(claimed) = *VERSION_OVERRIDE {
            return claimed;
        }
    }
    PROTOCOL_VERSION
}

/// Length of the encoded [`Header`].
pub const HEADER_BYTES: usize = 16;

/// The default limit on a frame's bulk. A log entry is at most 4 MiB and a chunk 1 MiB, so 8 MiB
/// has room for both. The limit bounds the memory that a peer can make us allocate for one frame.
const BULK_BYTES_MAX: u32 = 8 << 20;

/// The limit on a frame's bulk between worker and coordinator. A task range is sized for 4 MiB of
/// arguments, but from the average task size. In the worst case, one huge task at each end of the
/// range adds another 4 MiB each.
const WORKER_BULK_BYTES_MAX: u32 = 16 << 20;

/// The default limit on a frame's head. Control messages are lists of ranges and ids, and take
/// kilobytes.
const HEAD_BYTES_MAX: u32 = 1 << 20;

/// The limit on a frame's head between worker and coordinator. Messages are normally split at
/// 1 MiB, but two things cannot be split: one task's dependencies (up to 2 MiB), and a worker's
/// list of the outcomes that its blocked tasks await.
const WORKER_HEAD_BYTES_MAX: u32 = 16 << 20;

/// The limit on a frame's head between client and coordinator. A client that attaches lists all its
/// open batches, at 21 bytes each.
const CLIENT_HEAD_BYTES_MAX: u32 = 6 << 20;

/// The limit on a frame's head for handshakes and certificate requests.
const HANDSHAKE_BYTES_MAX: u32 = 16 << 10;

/// The type of a frame's message. There is one kind for each direction of each link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u16)]
pub enum Kind {
    /// First frame of the side that opened a link.
    Hello = 1,
    /// The response to `Hello` that accepts the link.
    Welcome = 2,
    /// The response to `Hello` that rejects the link.
    Refused = 3,
    ClientToCoordinator = 4,
    CoordinatorToClient = 5,
    WorkerToCoordinator = 6,
    CoordinatorToWorker = 7,
    /// Coordinator to coordinator: Raft and related messages.
    PeerRequest = 8,
    PeerReply = 9,
    AdminRequest = 10,
    AdminReply = 11,
    ChunkRequest = 12,
    ChunkReply = 13,
    /// A request for a certificate, from a machine that has none yet. It is never sent on an
    /// authenticated link.
    JoinRequest = 14,
    JoinReply = 15,
    /// A worker's request to renew its certificate.
    RenewalRequest = 16,
    RenewalReply = 17,
    ClientToWorker = 18,
    WorkerToClient = 19,
}

impl Kind {
    /// Every kind, in the order of their codes.
    pub const ALL: [Self; 19] = [
        Self::Hello,
        Self::Welcome,
        Self::Refused,
        Self::ClientToCoordinator,
        Self::CoordinatorToClient,
        Self::WorkerToCoordinator,
        Self::CoordinatorToWorker,
        Self::PeerRequest,
        Self::PeerReply,
        Self::AdminRequest,
        Self::AdminReply,
        Self::ChunkRequest,
        Self::ChunkReply,
        Self::JoinRequest,
        Self::JoinReply,
        Self::RenewalRequest,
        Self::RenewalReply,
        Self::ClientToWorker,
        Self::WorkerToClient,
    ];

    /// The number on the wire.
    pub const fn code(self) -> u16 {
        self as u16
    }

    /// The kind with this number, if there is one.
    pub fn from_code(code: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.code() == code)
    }

    /// Greatest length of the head, in bytes.
    pub const fn head_bytes_max(self) -> u32 {
        match self {
            Self::Hello
            | Self::Welcome
            | Self::Refused
            | Self::JoinRequest
            | Self::JoinReply
            | Self::RenewalRequest
            | Self::RenewalReply => HANDSHAKE_BYTES_MAX,
            Self::ClientToCoordinator | Self::CoordinatorToClient => CLIENT_HEAD_BYTES_MAX,
            Self::WorkerToCoordinator | Self::CoordinatorToWorker => WORKER_HEAD_BYTES_MAX,
            Self::PeerRequest
            | Self::PeerReply
            | Self::AdminRequest
            | Self::AdminReply
            | Self::ChunkRequest
            | Self::ChunkReply
            | Self::ClientToWorker
            | Self::WorkerToClient => HEAD_BYTES_MAX,
        }
    }

    /// Greatest length of the bulk, in bytes.
    pub const fn bulk_bytes_max(self) -> u32 {
        match self {
            Self::Hello
            | Self::Welcome
            | Self::Refused
            | Self::JoinRequest
            | Self::JoinReply
            | Self::RenewalRequest
            | Self::RenewalReply => 0,
            Self::WorkerToCoordinator | Self::CoordinatorToWorker => WORKER_BULK_BYTES_MAX,
            Self::ClientToCoordinator
            | Self::CoordinatorToClient
            | Self::PeerRequest
            | Self::PeerReply
            | Self::AdminRequest
            | Self::AdminReply
            | Self::ChunkRequest
            | Self::ChunkReply
            | Self::ClientToWorker
            | Self::WorkerToClient => BULK_BYTES_MAX,
        }
    }
}

/// A message type that is sent as the head of frames of kind `KIND`. Each direction of a link has
/// one such type.
pub trait Message: Serialize + DeserializeOwned + Send + 'static {
    const KIND: Kind;
}

/// A frame's header. The lengths are always within the limits for the frame's kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    version: u16,
    kind: Kind,
    head_bytes: u32,
    bulk_bytes: u32,
}

impl Header {
    /// A header for a frame to be sent.
    pub fn new(kind: Kind, head_bytes: usize, bulk_bytes: usize) -> Result<Self, FrameError> {
        Ok(Self {
            version: newest_version(),
            kind,
            head_bytes: check_length(head_bytes as u64, kind.head_bytes_max())
                .map_err(|max| FrameError::HeadTooLarge { kind, bytes: head_bytes as u64, max })?,
            bulk_bytes: check_length(bulk_bytes as u64, kind.bulk_bytes_max())
                .map_err(|max| FrameError::BulkTooLarge { kind, bytes: bulk_bytes as u64, max })?,
        })
    }

    /// The newest protocol version that the frame's sender speaks.
    pub fn version(&self) -> u16 {
        self.version
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Length of the head, in bytes.
    pub fn head_bytes(&self) -> usize {
        self.head_bytes as usize
    }

    /// Length of the bulk, in bytes.
    pub fn bulk_bytes(&self) -> usize {
        self.bulk_bytes as usize
    }

    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..4].copy_from_slice(&MAGIC);
        bytes[4..6].copy_from_slice(&self.version.to_le_bytes());
        bytes[6..8].copy_from_slice(&self.kind.code().to_le_bytes());
        bytes[8..12].copy_from_slice(&self.head_bytes.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.bulk_bytes.to_le_bytes());
        bytes
    }

    /// Decodes a header. The version is checked first, because the meaning of the other fields
    /// depends on it.
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, FrameError> {
        let [m0, m1, m2, m3, v0, v1, k0, k1, h0, h1, h2, h3, b0, b1, b2, b3] = *bytes;
        let magic = [m0, m1, m2, m3];
        if magic != MAGIC {
            return Err(FrameError::BadMagic { magic });
        }
        let version = u16::from_le_bytes([v0, v1]);
        if version < OLDEST_VERSION {
            return Err(FrameError::Version { theirs: version, ours: newest_version() });
        }
        let code = u16::from_le_bytes([k0, k1]);
        let kind = Kind::from_code(code).ok_or(FrameError::UnknownKind { code })?;
        let header = Self::new(
            kind,
            u32::from_le_bytes([h0, h1, h2, h3]) as usize,
            u32::from_le_bytes([b0, b1, b2, b3]) as usize,
        );
        Ok(Self { version, ..header? })
    }

    /// Fails unless the header has the given kind.
    pub fn expect_kind(self, kind: Kind) -> Result<Self, FrameError> {
        if self.kind == kind {
            Ok(self)
        } else {
            Err(FrameError::UnexpectedKind { expected: kind, got: self.kind })
        }
    }
}

fn check_length(bytes: u64, max: u32) -> Result<u32, u32> {
    u32::try_from(bytes).ok().filter(|bytes| *bytes <= max).ok_or(max)
}

/// Why a frame header is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error(
        "the peer does not speak the allhands protocol: its frame starts with {magic:02x?} \
         instead of \"AHND\""
    )]
    BadMagic { magic: [u8; 4] },
    #[error(
        "the peer speaks protocol {theirs}, this process speaks protocol {ours}; upgrade the \
         older one: only consecutive releases are compatible"
    )]
    Version { theirs: u16, ours: u16 },
    #[error("the frame's kind ({code}) is unknown to this release")]
    UnknownKind { code: u16 },
    #[error("received a frame of kind {got:?} on a connection that expects {expected:?}")]
    UnexpectedKind { expected: Kind, got: Kind },
    #[error("the head of a {kind:?} frame is {bytes} bytes long, the limit is {max}")]
    HeadTooLarge { kind: Kind, bytes: u64, max: u32 },
    #[error("the payload of a {kind:?} frame is {bytes} bytes long, the limit is {max}")]
    BulkTooLarge { kind: Kind, bytes: u64, max: u32 },
}

impl FrameError {
    /// Always `false`, because the same bytes would fail again.
    pub const fn retry_can_help(&self) -> bool {
        false
    }
}
