//! Sends the program [what is piped into `allhands run`](allhands_common::wire::input).
//!
//! A pipe may only be inherited, as in a shell's loop over lines. So none of it is consumed until
//! the program has read from a first piece, which is only a peek.

use std::io::{self, Stdin};
use std::time::Duration;

use allhands_common::id::JobId;
use allhands_common::options::surroundings::DriverInput;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use allhands_common::wire::input::{BUSY_INTERVAL, IDLE_INTERVAL, InputPiece, PIECE_BYTES_MAX};
use anyhow::ensure;
use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat, tell};
use rustix::io::{ioctl_fionread, pread, read};
use rustix::net::{RecvFlags, recv};
use rustix::pipe::{SpliceFlags, pipe, tee};
use tokio::time::sleep;

use crate::leader_link::LeaderLink;
use crate::operator::{AdminClient, AdminError};

/// Even the smallest pipe takes this much.
const PEEK_BYTES_MAX: usize = 4096;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a piece waits for the writer of a pipe to fill that again.
const REFILL_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 1_000_000 };

/// What the program's standard input is. It has no terminal.
pub(super) fn choose(is_detached: bool) -> anyhow::Result<Option<DriverInput>> {
    let kind = kind_of(&io::stdin());
    if !matches!(kind, Some(FileType::RegularFile | FileType::Fifo | FileType::Socket))
        || peek().map_or(true, |first| first.is_some_and(|bytes| bytes.is_empty()))
    {
        return Ok(None);
    }

    ensure!(
        !is_detached || kind != Some(FileType::RegularFile),
        "a detached program would not get its standard input: name that file in its arguments, or \
         leave out `--detach`. If it reads none, add `</dev/null`"
    );
    Ok(Some(if is_detached { DriverInput::Unsent } else { DriverInput::Relayed }))
}

/// Whether bytes wait in the standard input.
pub(super) fn has_unread_bytes() -> bool {
    ioctl_fionread(io::stdin()).is_ok_and(|bytes| bytes > 0)
}

/// Goes on until it is dropped. If it ends, the driver fails a program that reads on.
pub(super) async fn forward(client: AdminClient, job: JobId) -> anyhow::Result<()> {
    let probe = AdminRequest::OfferInput { job, piece: None };
    let mut leader = LeaderLink::connect(&client, probe, RESPONSE_TIMEOUT).await?;

    // The bytes from `offset` on, which the driver has not been seen to get.
    let (mut offset, mut pending) = (0, None::<Bytes>);
    let mut held_offset = None;
    loop {
        if pending.is_none() {
            pending = if offset == 0 { peek()? } else { read_piece()? };
        }
        let piece = pending.clone().filter(|_| held_offset != Some(offset));
        let piece = piece.map(|bytes| InputPiece { offset, bytes: bytes.into() });
        let response = leader.request(AdminRequest::OfferInput { job, piece }).await?;
        let AdminResponse::Input(relay) = response else {
            return Err(AdminError::Unexpected.into());
        };
        held_offset = relay.held_offset;

        let length = pending.as_ref().map_or(0, Bytes::len);
        match relay.demand {
            // The program has started again, and what it had read is gone.
            Some(demand) if offset > 0 && !demand.has_read => return Ok(()),
            Some(demand) if demand.has_read && demand.offset > offset => {
                if offset == 0 {
                    read(io::stdin(), &mut vec![0; length][..])?;
                }
                (offset, pending) = (offset + length as u64, None);
            }
            // The leader only answers, and does not tell when the program has read more.
            Some(_) | None => sleep(if offset == 0 { IDLE_INTERVAL } else { BUSY_INTERVAL }).await,
        }
    }
}

fn kind_of(input: &Stdin) -> Option<FileType> {
    Some(FileType::from_raw_mode(fstat(input).ok()?.st_mode))
}

fn is_ready(input: &Stdin) -> bool {
    let mut polled = [PollFd::new(input, PollFlags::IN)];
    poll(&mut polled, Some(&REFILL_TIMEOUT)).is_ok_and(|ready| ready > 0)
}

/// The first bytes, which stay in the input. They are empty at its end, and `None` until there are
/// any.
fn peek() -> io::Result<Option<Bytes>> {
    let input = io::stdin();
    if !is_ready(&input) {
        return Ok(None);
    }

    let mut first = [0; PEEK_BYTES_MAX];
    let length = match kind_of(&input) {
        Some(FileType::Fifo) => {
            let (reader, writer) = pipe()?;
            tee(&input, writer, PEEK_BYTES_MAX, SpliceFlags::NONBLOCK)?;
            read(reader, &mut first)?
        }
        Some(FileType::Socket) => recv(&input, &mut first, RecvFlags::PEEK)?.0,
        _ => pread(&input, &mut first, tell(&input)?)?,
    };
    Ok(Some(Bytes::copy_from_slice(&first[..length])))
}

/// Like [`peek`], but it consumes the bytes.
fn read_piece() -> io::Result<Option<Bytes>> {
    let input = io::stdin();
    if !is_ready(&input) {
        return Ok(None);
    }

    let (mut piece, mut length) = (vec![0; PIECE_BYTES_MAX], 0);
    loop {
        let more = read(&input, &mut piece[length..])?;
        length += more;
        if more == 0 || length == piece.len() || !is_ready(&input) {
            piece.truncate(length);
            return Ok(Some(piece.into()));
        }
    }
}
