//! Reads a program's output from the leader, and waits for the end of its job.

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use allhands_common::bulk::Bulk;
use allhands_common::id::JobId;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use allhands_common::wire::driver::{OUTPUT_BYTES_MAX, OutputPage, Phase};
use allhands_common::wire::output_chunk::{Chunk, Stream};
use allhands_os::hex;
use anyhow::{Context, anyhow};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::leader_link::LeaderLink;
use crate::operator::{AdminClient, AdminError};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a page may take, also over a slow line.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// After this long without a worker, the user is told.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(3);

/// How many of a driver's last notices `collect` repeats.
const LAST_NOTICES_MAX: usize = 20;

/// Asks for no chunk.
const AFTER_ALL: u64 = u64::MAX;

type Pieces = Vec<(Stream, Bytes)>;

pub(super) struct Follower<'a> {
    leader: LeaderLink<'a>,
    job: JobId,
    next_chunk: u64,
}

/// How a job has ended.
pub(super) struct Ended {
    /// The program's exit status, or why it has none.
    status: Result<u8, String>,
    pub(super) outputs: Vec<PathBuf>,
    /// See [`super::files::describe`].
    pub(super) collection: String,
}

impl Ended {
    fn of(page: &OutputPage) -> Option<Self> {
        let status = match &page.phase {
            Phase::Waiting | Phase::Running => return None,
            Phase::Exited(status) => Ok(*status),
            Phase::Stopped(reason) => Err(reason.clone()),
        };
        let outputs = hex::decode_paths(page.output_paths_hex.as_deref().unwrap_or_default());
        Some(Self { status, outputs, collection: page.collection.clone().unwrap_or_default() })
    }

    pub(super) fn status(&self, job: JobId) -> anyhow::Result<u8> {
        self.status.clone().map_err(|why| anyhow!("job {job} has ended without a result: {why}"))
    }
}

impl<'a> Follower<'a> {
    pub(super) async fn connect(client: &'a AdminClient, job: JobId) -> anyhow::Result<Self> {
        let probe = AdminRequest::ReadOutput { job, from: AFTER_ALL };
        let leader = LeaderLink::connect(client, probe, RESPONSE_TIMEOUT).await?;
        Ok(Self { leader, job, next_chunk: 0 })
    }

    /// Prints the output so far.
    pub(super) async fn print_kept(&mut self) -> anyhow::Result<()> {
        let end = self.print_page().await?.end;
        while self.next_chunk < end {
            self.print_page().await?;
        }
        Ok(())
    }

    /// Prints the last `lines` lines so far. Further output follows those.
    pub(super) async fn print_tail(&mut self, lines: usize) -> anyhow::Result<()> {
        self.next_chunk = self.read(AFTER_ALL).await?.end;
        let mut pieces = Vec::new();
        let (mut until, mut step) = (self.next_chunk, 1);
        while until > 0 && !keep_last_lines(&mut pieces, lines) {
            let from = until.saturating_sub(step);
            let (first, earlier) = self.read_between(from, until).await?;
            pieces.splice(..0, earlier);
            // The cluster keeps no earlier chunks.
            (until, step) = (if first > from { 0 } else { from }, 2 * step);
        }
        keep_last_lines(&mut pieces, lines);
        print(pieces)
    }

    /// Prints what the driver has said of the program's death, and of files that do not come back.
    pub(super) async fn print_last_notices(&mut self) -> anyhow::Result<()> {
        let end = self.read(AFTER_ALL).await?.end;
        let (_, mut pieces) = self.read_between(end.saturating_sub(1), end).await?;
        pieces.retain(|(stream, bytes)| *stream == Stream::Err && bytes.starts_with(b"allhands: "));
        let more = pieces.split_off(pieces.len().min(LAST_NOTICES_MAX)).len();
        print(pieces)?;
        if more > 0 {
            output::notice(format_args!("allhands: `allhands logs {}` has {more} more", self.job));
        }
        Ok(())
    }

    /// Reads the chunks from `from` to before `until`. Also returns the first number that is kept.
    async fn read_between(&mut self, from: u64, until: u64) -> anyhow::Result<(u64, Pieces)> {
        let (mut first, mut next, mut pieces) = (None, from, Vec::new());
        while next < until {
            let page = self.read(next).await?;
            first.get_or_insert(page.first);
            for chunk in page.chunks.iter().take(until.saturating_sub(page.first) as usize) {
                pieces.extend(decode(chunk)?);
            }
            next = page.first + page.chunks.len() as u64;
        }
        Ok((first.unwrap_or(from), pieces))
    }

    pub(super) async fn print_to_end(&mut self) -> anyhow::Result<Ended> {
        let mut notice_at = None;
        let mut was_waiting = false;
        loop {
            let page = self.print_page().await?;
            if self.next_chunk < page.end {
                continue;
            }
            if let Some(ended) = Ended::of(&page) {
                return Ok(ended);
            }
            let is_waiting = page.phase == Phase::Waiting;
            if std::mem::replace(&mut was_waiting, is_waiting) != is_waiting {
                notice_at = is_waiting.then(|| Instant::now() + WAIT_NOTICE_DELAY);
            }
            if notice_at.take_if(|at| *at <= Instant::now()).is_some() {
                output::notice("allhands: the program waits for a worker: see `allhands status`");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn wait_for_end(&mut self) -> anyhow::Result<Ended> {
        let mut notice = Some(format!("allhands: waiting for job {} to end", self.job));
        loop {
            if let Some(ended) = Ended::of(&self.read(AFTER_ALL).await?) {
                return Ok(ended);
            }
            notice.take().inspect(|notice| output::notice(notice));
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn print_page(&mut self) -> anyhow::Result<OutputPage> {
        let page = self.read(self.next_chunk).await?;
        if page.first > self.next_chunk {
            output::notice(format_args!(
                "allhands: output is missing here, since the cluster keeps only the last {} MiB",
                OUTPUT_BYTES_MAX >> 20
            ));
        }
        self.next_chunk = page.first + page.chunks.len() as u64;
        for chunk in &page.chunks {
            print(decode(chunk)?)?;
        }
        Ok(page)
    }

    async fn read(&mut self, from: u64) -> anyhow::Result<OutputPage> {
        match self.leader.request(AdminRequest::ReadOutput { job: self.job, from }).await? {
            AdminResponse::Output(page) => Ok(page),
            _ => Err(AdminError::Unexpected.into()),
        }
    }
}

fn decode(chunk: &Bulk) -> anyhow::Result<Pieces> {
    Chunk::decode(chunk).context("the job's output is damaged")
}

fn print(pieces: Pieces) -> anyhow::Result<()> {
    for (stream, bytes) in pieces {
        match stream {
            Stream::Out => output::print_raw(&bytes)?,
            Stream::Err => io::stderr().write_all(&bytes)?,
        }
    }
    Ok(())
}

/// Drops all but the last `lines` lines. Returns false if the first of those may begin earlier.
fn keep_last_lines(pieces: &mut Pieces, lines: usize) -> bool {
    let ends_with_newline = pieces.last().is_some_and(|(_, bytes)| bytes.ends_with(b"\n"));
    let newlines = pieces.iter().enumerate().rev().flat_map(|(piece, (_, bytes))| {
        let positions = (0..bytes.len()).rev().filter(|at| bytes[*at] == b'\n');
        positions.map(move |at| (piece, at))
    });
    let Some(skipped) = lines.checked_sub(1) else {
        pieces.clear();
        return true;
    };
    let Some((piece, at)) = { newlines }.nth(skipped.saturating_add(ends_with_newline.into()))
    else {
        return false;
    };
    pieces.drain(..piece);
    pieces[0].1 = pieces[0].1.slice(at + 1..);
    true
}
