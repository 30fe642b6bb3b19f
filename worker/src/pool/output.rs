//! Logs the output of executors whose program has not asked to receive it.
//!
//! Their pipes are read on the worker's loop, in whole lines, and passed to a *sink*: a bounded
//! channel to a writer thread. A full sink blocks only the printing executor, as a stalled terminal
//! would; the loop goes on. The tail of standard error is kept for the error message of a task that
//! kills its executor.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use allhands_common::id::{BatchId, ExecutorId};
use allhands_common::limit::STDERR_TAIL_BYTES_MAX;
use bytes::{Bytes, BytesMut};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;

/// The most pieces of output that may wait for a sink's thread. Each holds up to a full pipe.
const SINK_CAPACITY: usize = 64;

/// What is read at once, in bytes: a pipe's whole buffer.
const READ_BYTES: usize = 64 << 10;

/// Longest line; a longer one is cut into pieces.
const LINE_BYTES_MAX: usize = 8 << 10;

/// Bytes per second that all executors together may write to the worker's log. The rest is dropped
/// and counted.
const LOG_BYTES_PER_SECOND_MAX: usize = 1 << 20;

/// Standard output or standard error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stream {
    /// Standard output.
    Out,
    /// Standard error.
    Err,
}

impl Stream {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Out => "stdout",
            Self::Err => "stderr",
        }
    }
}

/// Lines that an executor has written.
#[derive(Debug, Clone)]
pub struct OutputLines {
    pub executor: ExecutorId,
    /// The batch whose tasks the executor was running.
    pub batch: Option<BatchId>,
    pub stream: Stream,
    /// Whole lines, except for an overlong line and the end of the stream.
    pub lines: Bytes,
}

/// The last bytes of a stream.
#[derive(Debug, Default)]
pub(super) struct Tail(VecDeque<u8>);

impl Tail {
    pub(super) fn push(&mut self, bytes: &[u8]) {
        let kept = &bytes[bytes.len().saturating_sub(STDERR_TAIL_BYTES_MAX)..];
        let surplus = (self.0.len() + kept.len()).saturating_sub(STDERR_TAIL_BYTES_MAX);
        self.0.drain(..surplus);
        self.0.extend(kept);
    }

    pub(super) fn text(&self) -> String {
        let (front, back) = self.0.as_slices();
        let text = String::from_utf8_lossy(&[front, back].concat()).into_owned();
        // The tail may begin in the middle of a character.
        text.trim_start_matches(char::REPLACEMENT_CHARACTER).trim().to_owned()
    }
}

/// Reads `pipe` to its end.
pub(super) async fn forward(
    mut pipe: pipe::Receiver,
    written: impl Fn(Bytes) -> OutputLines,
    tail: Option<Rc<RefCell<Tail>>>,
    sink: mpsc::Sender<OutputLines>,
) {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(READ_BYTES);
        let before = buffer.len();
        let end = !matches!(pipe.read_buf(&mut buffer).await, Ok(1..));
        if let Some(tail) = &tail {
            tail.borrow_mut().push(&buffer[before..]);
        }
        let whole = if end { buffer.len() } else { whole_lines_len(&buffer) };
        if whole > 0 {
            // Keep emptying the pipe even if the sink has ended.
            _ = sink.send(written(buffer.split_to(whole).freeze())).await;
        }
        if end {
            return;
        }
    }
}

/// The length of `bytes` up to and including the last newline. The full length if the line is too
/// long to wait for its end.
fn whole_lines_len(bytes: &[u8]) -> usize {
    match bytes.iter().rposition(|byte| *byte == b'\n') {
        Some(at) => at + 1,
        None if bytes.len() >= LINE_BYTES_MAX => bytes.len(),
        None => 0,
    }
}

/// A rate-limited sink that logs each line with its executor and batch.
///
/// # Errors
/// When its thread cannot be started.
pub fn log_sink() -> io::Result<mpsc::Sender<OutputLines>> {
    let mut budget = Budget { window_start: Instant::now(), logged_bytes: 0, dropped_bytes: 0 };
    start_sink(move |written| {
        let executor = written.executor;
        let stream = written.stream;
        let batch = written.batch.map(tracing::field::display);
        for line in written.lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            if let Some(dropped) = budget.renew() {
                tracing::warn!(
                    dropped_bytes = dropped,
                    "tasks print faster than the log's rate limit; dropping output"
                );
            }
            if budget.try_spend(line.len()) {
                let line = String::from_utf8_lossy(line);
                tracing::info!(target: "allhands::output", %executor, batch, ?stream, "{line}");
            }
        }
    })
}

/// What may still be logged in this second.
struct Budget {
    window_start: Instant,
    logged_bytes: usize,
    dropped_bytes: usize,
}

impl Budget {
    /// Starts a new second if it is time. Returns the bytes dropped in the previous one, if any.
    fn renew(&mut self) -> Option<usize> {
        if self.window_start.elapsed() < Duration::from_secs(1) {
            return None;
        }
        self.window_start = Instant::now();
        self.logged_bytes = 0;
        Some(std::mem::take(&mut self.dropped_bytes)).filter(|dropped| *dropped > 0)
    }

    fn try_spend(&mut self, bytes: usize) -> bool {
        let fits = self.logged_bytes + bytes <= LOG_BYTES_PER_SECOND_MAX;
        *(if fits { &mut self.logged_bytes } else { &mut self.dropped_bytes }) += bytes;
        fits
    }
}

fn start_sink(
    mut write: impl FnMut(OutputLines) + Send + 'static,
) -> io::Result<mpsc::Sender<OutputLines>> {
    let (sink, mut waiting) = mpsc::channel(SINK_CAPACITY);
    std::thread::Builder::new().name("allhands-output".into()).spawn(move || {
        while let Some(written) = waiting.blocking_recv() {
            write(written);
        }
    })?;
    Ok(sink)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_buffer_keeps_the_last_bytes() {
        let mut tail = Tail::default();
        tail.push(&[b'a'; 3 * STDERR_TAIL_BYTES_MAX]);
        tail.push("ä end\n".as_bytes());
        assert!(tail.text().ends_with("aä end") && tail.0.len() == STDERR_TAIL_BYTES_MAX);
        tail.push(&"ä".repeat(STDERR_TAIL_BYTES_MAX).as_bytes()[1..]);
        assert!(tail.text().starts_with('ä'));
    }

    #[test]
    fn partial_lines_are_buffered_up_to_a_limit() {
        assert_eq!(whole_lines_len(b"one\ntwo\nthr"), 8);
        assert_eq!(whole_lines_len(b"thr"), 0);
        assert_eq!(whole_lines_len(&[b'x'; LINE_BYTES_MAX]), LINE_BYTES_MAX);
    }

    #[test]
    fn output_beyond_the_rate_limit_is_dropped_and_counted() {
        let mut budget = Budget { window_start: Instant::now(), logged_bytes: 0, dropped_bytes: 0 };
        assert!(budget.try_spend(LOG_BYTES_PER_SECOND_MAX));
        assert!(!budget.try_spend(1));
        budget.window_start -= Duration::from_secs(2);
        assert_eq!(budget.renew(), Some(1));
        assert!(budget.try_spend(1));
    }
}
