//! Forwards what executors print to their program, if the program asks for that. The lines travel like tasks' log lines.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use allhands_common::wire::note::{ECHO, Level, Line, NOTES_MAX, Note, PRINTED, TaskMessage};
use rustix::buffer::spare_capacity;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::handle::{ExecutorHandle, StartedTask};
use super::output::{READ_BYTES, Stream, Tail, whole_lines};

/// Lines forwarded per stream and second.
const LINES_PER_SECOND_MAX: u32 = 200;

/// Forwards one output stream of an executor.
pub(super) struct Echo {
    pipe: AsyncFd<OwnedFd>,
    stream: Stream,
    handle: Rc<ExecutorHandle>,
    tail: Option<Rc<RefCell<Tail>>>,
    /// The start of an incomplete line.
    rest: RefCell<Vec<u8>>,
    budget: Cell<Budget>,
    /// Dropped lines that have not been reported yet.
    left_out: Cell<usize>,
}

/// The lines forwarded in the current second.
#[derive(Clone, Copy)]
struct Budget {
    since: Instant,
    lines: u32,
}

/// Whether a program wants what its tasks print.
pub(super) fn is_wanted(env: &[(String, String)]) -> bool {
    env.iter().any(|(name, value)| name == ECHO && !matches!(value.as_str(), "" | "0"))
}

impl Echo {
    pub(super) fn new(
        pipe: OwnedFd,
        stream: Stream,
        handle: Rc<ExecutorHandle>,
        tail: Option<Rc<RefCell<Tail>>>,
    ) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&pipe, true)?;
        #[expect(deprecated, reason = "its successor is unsafe, for types that are not an OwnedFd")]
        let pipe = AsyncFd::with_interest(pipe, Interest::READABLE)?;
        let budget = Cell::new(Budget { since: Instant::now(), lines: 0 });
        let (rest, left_out) = (RefCell::default(), Cell::default());
        Ok(Self { pipe, stream, handle, tail, rest, budget, left_out })
    }

    /// Reads the stream to its end, and passes the lines to `tell`.
    pub(super) async fn listen(&self, tell: impl AsyncFn(Vec<Note>)) {
        while let Ok(mut ready) = self.pipe.readable().await {
            match ready.try_io(|_| self.read()) {
                Ok(Ok(1..)) => {
                    let mut notes = self.notes(false);
                    // Report dropped lines only along with forwarded ones, so that the reports do not become a flood.
                    if !notes.is_empty() {
                        notes.extend(self.missing());
                    }
                    tell(notes).await;
                }
                Ok(_) => break,
                // `take` has read the data already.
                Err(_) => {}
            }
        }
        let mut notes = self.notes(true);
        notes.extend(self.missing());
        tell(notes).await;
    }

    /// The lines printed so far. Called before outcomes are reported, because a line cannot be attributed once
    /// its task has ended.
    pub(super) fn take(&self) -> Vec<Note> {
        // `listen` handles the end of the stream.
        _ = self.read();
        let mut notes = self.notes(false);
        notes.extend(self.missing());
        notes
    }

    fn read(&self) -> io::Result<usize> {
        let mut rest = self.rest.borrow_mut();
        rest.reserve(READ_BYTES);
        let before = rest.len();
        let read = rustix::io::read(&self.pipe, spare_capacity(&mut rest))?;
        if let Some(tail) = &self.tail {
            tail.borrow_mut().push(&rest[before..]);
        }
        Ok(read)
    }

    /// The complete lines, attributed to the task that is running or ran last. With `all`, an incomplete line too.
    fn notes(&self, all: bool) -> Vec<Note> {
        let mut rest = self.rest.borrow_mut();
        let whole = if all { rest.len() } else { whole_lines(&rest) };
        let text: Vec<u8> = rest.drain(..whole).collect();
        let Some(current_task) = self.handle.current_task() else {
            if !text.is_empty() && self.allow(1) == 1 {
                let text = String::from_utf8_lossy(&text);
                tracing::info!(target: "allhands::output", executor = %self.handle.executor, "{text}");
            }
            return Vec::new();
        };
        let lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
        let told = self.allow(lines.len().min(NOTES_MAX - 1));
        self.left_out.update(|left_out| left_out + lines.len() - told);
        let text = lines[..told].iter().map(|line| String::from_utf8_lossy(line));
        text.map(|line| note(current_task, line.trim_end_matches('\n'), self.stream)).collect()
    }

    /// A note on how many lines were dropped since the last such note, if any.
    fn missing(&self) -> Option<Note> {
        let current_task = self.handle.current_task().filter(|_| self.left_out.get() > 0)?;
        let missing =
            format!("allhands: tasks print too fast; {} lines were left out", self.left_out.take());
        Some(note(current_task, &missing, Stream::Err))
    }

    /// Takes up to `lines` from this second's budget, and returns how many it got.
    fn allow(&self, lines: usize) -> usize {
        let mut budget = self.budget.get();
        if budget.since.elapsed() >= Duration::from_secs(1) {
            budget = Budget { since: Instant::now(), lines: 0 };
        }
        let allowed = lines.min((LINES_PER_SECOND_MAX - budget.lines) as usize);
        budget.lines += allowed as u32;
        self.budget.set(budget);
        allowed
    }
}

fn note(StartedTask { attempt, task, .. }: StartedTask, text: &str, stream: Stream) -> Note {
    let line = Line::new(Level::Info, text, &[(PRINTED, &stream.name())]);
    Note { task, attempt, said: TaskMessage::Line(line) }
}
