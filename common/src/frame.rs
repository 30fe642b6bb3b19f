//! The frame: the unit of every link between two processes of a cluster.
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
//! The layout of these 16 bytes never changes, whatever the protocol version: two processes of
//! different versions can always tell each other so.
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
//! A worker's [measurements](crate::wire::measurement) need no new version, nor do the fields of an
//! [`InspectResponse`](crate::wire::admin::InspectResponse) and its request: a reader skips those
//! that it does not know.
//!
//! The handshake messages ([`Kind::Hello`] to [`Kind::Refused`]) and the join messages never
//! change, except for new link purposes. A peer that does not know a purpose closes the connection.
//! If anything else must change, [`OLDEST_VERSION`] becomes the new number, and clusters have to
//! stop once.

use serde::{Serialize, de::DeserializeOwned};

/// The first four bytes of every frame.
pub const MAGIC: [u8; 4] = *b"AHND";

/// The newest protocol that this build speaks.
pub const PROTOCOL_VERSION: u16 = 19;

/// The first protocol that has [`InspectRequest`](crate::wire::admin::InspectRequest).
pub const INSPECT_VERSION: u16 = 19;

/// The first protocol of the log in which values may be [resident](crate::resident). A stored log
/// may be older until its leader raises it.
pub const RESIDENT_VALUES_VERSION: u16 = 18;

/// The oldest supported protocol: that of the last release.
pub const OLDEST_VERSION: u16 = 18;

/// The newest protocol that this process speaks. A test can make it claim a later one, which
/// differs only in its number.
pub fn newest_version() -> u16 {
    #[cfg(all(debug_assertions, feature = "net"))]
    {
        static VERSION_OVERRIDE: std::sync::LazyLock<Option<u16>> =
            std::sync::LazyLock::new(|| std::env::var("ALLHANDS_TEST_PROTOCOL").ok()?.parse().ok());
        if let Some(claimed) = *VERSION_OVERRIDE {
            return claimed;
        }
    }
    PROTOCOL_VERSION
}

/// Length of the encoded [`Header`].
pub const HEADER_BYTES: usize = 16;

/// Bulk cap of every working link. A log entry is at most 4 MiB and a chunk 1 MiB: 8 MiB leaves
/// room for a bundle of both, and bounds what one peer can make us allocate for one frame.
const BULK_BYTES_MAX: u32 = 8 << 20;

/// Bulk cap of a worker's link. A bundle of ranges or outcomes is cut at 4 MiB. But a single range
/// has up to 4 MiB of arguments, estimated from the average task size. At each of its ends it may
/// also reach into a 4 MiB segment in which one task takes nearly all bytes.
const WORKER_BULK_BYTES_MAX: u32 = 16 << 20;

/// Head cap of every working link: control messages are bundles of ranges and ids, measured in
/// kilobytes.
const HEAD_BYTES_MAX: u32 = 1 << 20;

/// Head cap of a worker's link. A bundle is cut when its head reaches 1 MiB. But the references of
/// a single task, up to 2 MiB, are never split, and an inventory lists the awaited outcomes of all
/// blocked tasks.
const WORKER_HEAD_BYTES_MAX: u32 = 16 << 20;

/// Head cap of a client's link: it names all open batches of a session when it attaches, 21 bytes
/// each.
const CLIENT_HEAD_BYTES_MAX: u32 = 6 << 20;

/// Head cap while the peer's purpose is not yet known.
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
    /// From a machine that has no certificate yet. Never sent on a link.
    JoinRequest = 14,
    JoinReply = 15,
    /// From a worker that renews its certificate.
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

/// The message type of one link direction: the head of a frame of kind `KIND`.
pub trait Message: Serialize + DeserializeOwned + Send + 'static {
    const KIND: Kind;
}

/// A decoded (or to be encoded) header; its lengths are within the caps of its kind.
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

    /// The newest protocol that its sender speaks.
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

    /// Reads a header. The version is checked before the kind and the lengths, whose meaning it
    /// decides.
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

    /// Refuses a header of another kind than the link carries.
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
    /// No frame error goes away by sending the same bytes again.
    pub const fn retry_can_help(&self) -> bool {
        false
    }
}
