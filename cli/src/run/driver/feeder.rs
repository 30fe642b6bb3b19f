//! Feeds a program its [standard input](allhands_common::wire::input), and notices if it reads
//! input that cannot come.
//!
//! Nothing tells that a process waits for an empty pipe. So the pipe then gets one blank, and stays
//! open. A program that takes the blank is killed, and none of its changes is applied.

use std::io::{self, PipeReader, PipeWriter, Write};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use allhands_common::options::surroundings::DriverInput;
use allhands_common::wire::admin::AdminResponse;
use allhands_common::wire::driver::DriverReport;
use allhands_common::wire::input::{BUSY_INTERVAL, IDLE_INTERVAL, InputDemand};
use bytes::{Buf, Bytes};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{ioctl_fionbio, ioctl_fionread};

use super::uplink::Uplink;

/// After this long without a word of `allhands run`, it has detached. That is twice the time for
/// which it tries to find a new leader.
const SILENCE_MAX: Duration = Duration::from_secs(30);

const WRITE_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };

pub(super) struct Feeder<'a> {
    source: DriverInput,
    uplink: Uplink<'a>,
    pipe: PipeWriter,
    /// With this, writing never fails because the program has closed its input.
    _reader: PipeReader,
}

/// The program has read input that was not sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Starved(DriverInput);

impl Starved {
    pub(super) const fn describe(self) -> &'static str {
        match self.0 {
            DriverInput::Unsent => {
                "it has read its standard input, which is not sent with `--detach`, or to \
                 coordinators of 0.1.5. Put the input into a file, and name that in `--files`. If \
                 the program needs none, add `</dev/null`"
            }
            DriverInput::Relayed => {
                "it has read more of its standard input than it could get, since `allhands run` \
                 had detached, or the program had started again. Put the input into a file, and \
                 name that in `--files`"
            }
        }
    }
}

impl<'a> Feeder<'a> {
    /// Also returns the program's end of the pipe.
    pub(super) fn new(source: DriverInput, uplink: Uplink<'a>) -> io::Result<(Self, PipeReader)> {
        let (reader, pipe) = io::pipe()?;
        ioctl_fionbio(&pipe, true)?;
        Ok((Self { source, uplink, pipe, _reader: reader.try_clone()? }, reader))
    }

    /// Runs until the input has ended, or the sender of `ended` is dropped. Calls `kill` while the
    /// pipe is still open, so that the program never takes a part of its input for the whole.
    pub(super) fn serve(mut self, ended: &Receiver<()>, kill: impl FnOnce()) -> Option<Starved> {
        let has_ended = |wait| ended.recv_timeout(wait) != Err(RecvTimeoutError::Timeout);
        if self.source == DriverInput::Relayed && self.relay(&has_ended) {
            return None;
        }

        // What the program has been sent is still good.
        let mut blank = Bytes::from_static(b" ");
        while !blank.is_empty() {
            if self.unread_bytes() == 0 {
                self.write_some(&mut blank);
            } else if has_ended(BUSY_INTERVAL) {
                return None;
            }
        }
        while self.unread_bytes() > 0 {
            if has_ended(BUSY_INTERVAL) && self.unread_bytes() > 0 {
                return None;
            }
        }
        kill();
        Some(Starved(self.source))
    }

    /// Returns `false` if the rest of the input cannot come.
    fn relay(&mut self, has_ended: &impl Fn(Duration) -> bool) -> bool {
        let mut demand = InputDemand::default();
        let (mut offer_count, mut heard_at) = (0, Instant::now());
        let mut unwritten = Bytes::new();
        loop {
            while !unwritten.is_empty() {
                self.write_some(&mut unwritten);
                if has_ended(Duration::ZERO) {
                    return true;
                }
                heard_at = Instant::now();
            }

            demand.has_read |= self.unread_bytes() < demand.offset;
            let asked_at = Instant::now();
            let response = self.uplink.send(DriverReport::WantsInput(demand));
            let Ok(AdminResponse::Input(relay)) = response else { return false };

            // Without a leader, `run` cannot be heard either.
            heard_at += asked_at.elapsed();
            if std::mem::replace(&mut offer_count, relay.offer_count) != offer_count {
                heard_at = Instant::now();
            }

            match relay.piece.map(|piece| piece.bytes.bytes) {
                Some(bytes) if bytes.is_empty() => return true,
                Some(bytes) => {
                    demand.offset += bytes.len() as u64;
                    unwritten = bytes;
                }
                None if heard_at.elapsed() > SILENCE_MAX => return false,
                None if has_ended(if demand.has_read { BUSY_INTERVAL } else { IDLE_INTERVAL }) => {
                    return true;
                }
                None => {}
            }
        }
    }

    fn write_some(&mut self, bytes: &mut Bytes) {
        // After an interruption, or if the pipe is still full, the caller just tries again.
        _ = poll(&mut [PollFd::new(&self.pipe, PollFlags::OUT)], Some(&WRITE_TIMEOUT));
        bytes.advance(self.pipe.write(bytes).unwrap_or(0));
    }

    fn unread_bytes(&self) -> u64 {
        ioctl_fionread(&self.pipe).unwrap_or(u64::MAX)
    }
}
