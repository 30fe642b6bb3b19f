//! The encoding of log records for the crate `raft-log`, which adds framing and a CRC32 to every
//! record.
//!
//! ```text
//! id    log id (24 bytes, see `layout`)
//! body  kind u8 · length u32 · check u32 · bytes
//!       kind 0 blank, 1 proposal (raw bytes), 2 membership (see `layout`);
//!       check: the first 4 bytes of the blake3 of kind and length
//! ```
//!
//! `check` prevents a corrupted `length` from being mistaken for a torn last write. `raft-log`
//! truncates the log at a record that is shorter than its length, which is only safe at the real
//! end of the file.
//!
//! Records are encoded on the thread that writes to the log store, and decoded for replay on the
//! thread that opens it. A record is on disk only once its [`FlushCallback`] has run.

use std::io::{self, Read, Write};
use std::sync::{Arc, OnceLock};

use openraft::storage::IOFlushed;
use raft_log::codeq::{Decode, Encode};
use tokio::sync::{oneshot, watch};

use crate::raft::byte_reader::ByteReader;
use crate::raft::layout::{self, LOG_ID_BYTES, VOTE_BYTES};
use crate::raft::types::{ENTRY_BYTES_MAX, LogId, Payload, Proposal, TypeConfig, Vote};

/// The type family that `raft-log` is opened with.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RecordTypes;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordId(pub(crate) LogId);

#[derive(Debug, Clone, PartialEq, PartialOrd)]
pub(crate) struct RecordVote(pub(crate) Vote);

/// A vote's `PartialEq` is total, and `raft-log` requires `Eq`.
impl Eq for RecordVote {}

#[derive(Debug, Clone)]
pub(crate) struct Body(pub(crate) Payload);

/// The user data of a `raft-log` checkpoint, which allhands does not use. It is encoded as one
/// fixed byte, so there is no length field that could be corrupted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NoUserData;

/// The party to notify when a write has reached the disk, or has failed.
pub(crate) enum FlushListener {
    /// openraft's callback. If the write has large entries, the sender signals that their bytes can
    /// now be read from the file.
    Raft(IOFlushed<TypeConfig>, Option<watch::Sender<bool>>),
    Waiter(oneshot::Sender<io::Result<()>>),
}

/// The error of the first failed write. It is saved because that failure stops the writer, and
/// later writes would only report that the writer is gone.
#[derive(Debug, Clone, Default)]
pub(crate) struct FirstFailure(Arc<OnceLock<(io::ErrorKind, String)>>);

impl FirstFailure {
    pub(crate) fn record(&self, error: &io::Error) {
        self.0.get_or_init(|| (error.kind(), error.to_string()));
    }

    pub(crate) fn check(&self) -> io::Result<()> {
        self.0.get().map_or(Ok(()), |(kind, cause)| Err(io::Error::new(*kind, cause.clone())))
    }

    /// The first failure, or `error` if there was none.
    pub(crate) fn first_or(&self, error: io::Error) -> io::Error {
        self.check().err().unwrap_or(error)
    }
}

/// The callback of a flush. If it is dropped without a call, it reports a failure.
pub(crate) struct FlushCallback {
    pub(crate) listener: Option<FlushListener>,
    pub(crate) failure: FirstFailure,
}

impl raft_log::Callback for FlushCallback {
    fn send(mut self, result: io::Result<()>) {
        if let Some(waiting) = self.listener.take() {
            waiting.notify(result.inspect_err(|error| self.failure.record(error)));
        }
    }
}

impl Drop for FlushCallback {
    fn drop(&mut self) {
        if let Some(waiting) = self.listener.take() {
            let stopped = io::Error::other("the writer of the raft log has stopped");
            waiting.notify(Err(self.failure.first_or(stopped)));
        }
    }
}

impl FlushListener {
    fn notify(self, result: io::Result<()>) {
        match self {
            Self::Raft(flushed, is_written) => {
                if let Some(is_written) = is_written {
                    is_written.send_replace(result.is_ok());
                }
                flushed.io_completed(result);
            }
            // The waiter may have been cancelled, which does not affect the write.
            Self::Waiter(waiter) => drop(waiter.send(result)),
        }
    }
}

impl raft_log::Types for RecordTypes {
    type LogId = RecordId;
    type LogPayload = Body;
    type Vote = RecordVote;
    type Callback = FlushCallback;
    type UserData = NoUserData;

    fn log_index(id: &RecordId) -> u64 {
        id.0.index
    }

    fn payload_size(body: &Body) -> u64 {
        body_bytes(&body.0)
    }
}

/// The size that an entry is charged in the log's size limits: its payload plus a fixed overhead.
pub(crate) fn body_bytes(payload: &Payload) -> u64 {
    const OVERHEAD_BYTES: u64 = 64;
    match payload {
        Payload::Normal(Proposal(bytes)) => OVERHEAD_BYTES + bytes.len() as u64,
        Payload::Blank | Payload::Membership(_) => OVERHEAD_BYTES,
    }
}

impl Encode for RecordId {
    fn encode<W: Write>(&self, mut w: W) -> io::Result<usize> {
        let mut out = Vec::with_capacity(LOG_ID_BYTES);
        layout::put_log_id(&self.0, &mut out);
        w.write_all(&out)?;
        Ok(out.len())
    }
}

impl Decode for RecordId {
    fn decode<R: Read>(mut r: R) -> io::Result<Self> {
        let mut bytes = [0; LOG_ID_BYTES];
        r.read_exact(&mut bytes)?;
        layout::read_log_id(&mut ByteReader(&bytes)).map(Self)
    }
}

impl Encode for RecordVote {
    fn encode<W: Write>(&self, mut w: W) -> io::Result<usize> {
        let mut out = Vec::with_capacity(VOTE_BYTES);
        layout::put_vote(&self.0, &mut out);
        w.write_all(&out)?;
        Ok(out.len())
    }
}

impl Decode for RecordVote {
    fn decode<R: Read>(mut r: R) -> io::Result<Self> {
        let mut bytes = [0; VOTE_BYTES];
        r.read_exact(&mut bytes)?;
        layout::read_vote(&mut ByteReader(&bytes)).map(Self)
    }
}

impl Encode for Body {
    fn encode<W: Write>(&self, mut w: W) -> io::Result<usize> {
        let mut membership = Vec::new();
        let (kind, bytes): (u8, &[u8]) = match &self.0 {
            Payload::Blank => (0, &[]),
            Payload::Normal(Proposal(bytes)) => (1, bytes),
            Payload::Membership(stored) => {
                layout::put_membership(stored, &mut membership)?;
                (2, &membership)
            }
        };
        let length = u32::try_from(bytes.len())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let head = encode_body_header(kind, length);
        w.write_all(&head)?;
        w.write_all(bytes)?;
        Ok(head.len() + bytes.len())
    }
}

impl Decode for Body {
    fn decode<R: Read>(mut r: R) -> io::Result<Self> {
        let mut stored = [0; BODY_HEAD_BYTES];
        r.read_exact(&mut stored)?;
        let mut head = ByteReader(&stored);
        let kind = head.u8()?;
        let length = head.u32()?;
        if stored != encode_body_header(kind, length) {
            return Err(invalid_data(
                "a log entry's header does not match its checksum".to_owned(),
            ));
        }
        let length = length as usize;
        if length > ENTRY_BYTES_MAX {
            return Err(invalid_data(format!(
                "a log entry has {length} bytes, the limit is {ENTRY_BYTES_MAX}"
            )));
        }
        let mut bytes = Vec::with_capacity(length);
        if r.take(length as u64).read_to_end(&mut bytes)? < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match kind {
            0 => Ok(Self(Payload::Blank)),
            1 => Ok(Self(Payload::Normal(Proposal(bytes.into())))),
            2 => layout::read_membership(&mut ByteReader(&bytes))
                .map(|stored| Self(Payload::Membership(stored))),
            other => Err(invalid_data(format!(
                "a log entry is of unknown kind {other}; if a newer allhands wrote it, keep the data and upgrade instead"
            ))),
        }
    }
}

impl Encode for NoUserData {
    fn encode<W: Write>(&self, mut w: W) -> io::Result<usize> {
        w.write_all(&NO_USER_DATA)?;
        Ok(NO_USER_DATA.len())
    }
}

impl Decode for NoUserData {
    fn decode<R: Read>(mut r: R) -> io::Result<Self> {
        let mut stored = [0; NO_USER_DATA.len()];
        r.read_exact(&mut stored)?;
        if stored == NO_USER_DATA {
            Ok(Self)
        } else {
            Err(invalid_data(
                "invalid checkpoint in the Raft log: an unused field has an unexpected value"
                    .to_owned(),
            ))
        }
    }
}

const NO_USER_DATA: [u8; 1] = [0x4e];
const BODY_HEAD_BYTES: usize = 9;
/// The offset of a proposal in its record. `raft-log` starts each record with a four-byte type.
pub(super) const PROPOSAL_OFFSET: u64 = (4 + LOG_ID_BYTES + BODY_HEAD_BYTES) as u64;

fn encode_body_header(kind: u8, length: u32) -> [u8; BODY_HEAD_BYTES] {
    let mut head = [0; BODY_HEAD_BYTES];
    head[0] = kind;
    head[1..5].copy_from_slice(&length.to_le_bytes());
    let check = blake3::hash(&head[..5]);
    head[5..].copy_from_slice(&check.as_bytes()[..4]);
    head
}

fn invalid_data(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
