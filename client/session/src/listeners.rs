//! Passes notes (tasks' log lines and progress reports) to the program's callbacks. Each callback
//! has its own thread, so a slow callback holds up only tasks that log a lot. Without callbacks,
//! log lines become `tracing` events. This module also prints what tasks write to standard output
//! and standard error.

mod events;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use allhands_calls::caller_span::CallerSpan;
use allhands_calls::event::Event;
use allhands_calls::task_log::{QUEUED_NOTES_MAX, TASK_TARGET, emit_log_line, start_listener};
use allhands_common::id::TaskId;
use allhands_common::wire::note::{Line, Note, PRINTED_FIELD, TELLS_OF_LOSS, TaskMessage};
use allhands_os::exit_status::fail_at_exit;
use allhands_os::printer::{Piece, Printer};
use allhands_os::sync::Mutex;

pub(crate) use self::events::is_wanted;

const DROPS_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The callbacks of a session, and the thread that prints the tasks' output.
#[derive(Debug, Default)]
pub struct Listeners {
    callbacks: Arc<Mutex<Vec<Callback>>>,
    /// The callbacks of another session, which serve this one too.
    shared_callbacks: OnceLock<Arc<Mutex<Vec<Callback>>>>,
    printer: Mutex<Option<Printer>>,
    /// Each note that waits for the printer holds a clone of this `Arc`, so the strong count gives
    /// the queue's length.
    pending_prints: Arc<()>,
    dropped: Mutex<DroppedLines>,
}

/// Adds up the lines that tasks have dropped, so that a flood does not become one of warnings.
#[derive(Debug, Default)]
struct DroppedLines {
    unreported: u64,
    reported_at: Option<Instant>,
}

impl DroppedLines {
    fn add(&mut self, lines: u64) {
        self.unreported += lines;
        if self.reported_at.is_none_or(|at| at.elapsed() >= DROPS_REPORT_INTERVAL) {
            self.report();
        }
    }

    fn report(&mut self) {
        if let lines @ 1.. = std::mem::take(&mut self.unreported) {
            self.reported_at = Some(Instant::now());
            tracing::error!(
                target: TASK_TARGET,
                "{lines} log lines were left out, because their worker has no direct link with \
                 the program, which will therefore fail. Let it reach the workers' ports, or log less"
            );
        }
    }
}

/// The queue of a callback's thread.
type Callback = SyncSender<Note>;

impl Listeners {
    /// Calls `callback` with every note from now on, until the session ends.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn add(&self, callback: impl FnMut(Note) + Send + 'static) -> io::Result<()> {
        let sender = start_listener(callback)?;
        self.callbacks.lock().push(sender);
        Ok(())
    }

    /// From now on, passes notes to the callbacks of `other`, also to those that it gets later.
    pub fn share_callbacks_of(&self, other: &Self) {
        _ = self.shared_callbacks.set(Arc::clone(&other.callbacks));
    }

    fn current_callbacks(&self) -> Vec<Callback> {
        self.shared_callbacks.get().unwrap_or(&self.callbacks).lock().clone()
    }

    /// Takes notes from the leader. Prints those that carry task output, and passes the rest to the
    /// callbacks that have room, or to `tracing` if there are none.
    pub(crate) fn dispatch(
        &self,
        mut notes: Vec<Note>,
        caller_span: impl Fn(TaskId) -> Option<Arc<CallerSpan>>,
    ) {
        notes.retain(|note| !self.print_if_output(note));
        let callbacks = self.current_callbacks();

        if callbacks.is_empty() {
            let dropped = notes.iter().map(|note| match note.said {
                TaskMessage::Dropped(lines) => u64::from(lines),
                TaskMessage::Line(_) | TaskMessage::Progress { .. } => 0,
            });
            let dropped = dropped.sum();
            if dropped > 0 {
                fail_at_exit();
            }
            self.dropped.lock().add(dropped);

            let spans = spans_of(&notes, caller_span);
            return log_in_spans(notes, spans);
        }

        for mut note in notes {
            note.take_event();
            callbacks.iter().for_each(|callback| _ = callback.try_send(note.clone()));
        }
    }

    /// Like [`dispatch`](Self::dispatch), for lines whose worker waits until `done` is called. None
    /// is dropped. The printer's thread handles them, because a logger may be slow.
    pub(crate) fn log(
        &self,
        lines: Vec<Note>,
        caller_span: impl Fn(TaskId) -> Option<Arc<CallerSpan>>,
        done: impl FnOnce() + Send + 'static,
    ) {
        let callbacks = self.current_callbacks();
        let spans = spans_of(&lines, caller_span);

        let log = move || {
            if callbacks.is_empty() {
                return log_in_spans(lines, spans);
            }
            for mut line in lines {
                line.take_event();
                callbacks.iter().for_each(|callback| _ = callback.send(line.clone()));
            }
        };

        let nothing = Piece {
            stream_id: 0,
            is_stderr: false,
            flushes_partial_line: false,
            bytes: Vec::new(),
        };
        self.print(nothing, move || {
            // The panic hook has reported a logger's panic. Tasks must not wait for ever.
            _ = catch_unwind(AssertUnwindSafe(log));
            done();
        });
    }

    /// Prints `note` if it carries a task's printed output, and returns `true` in that case.
    fn print_if_output(&self, note: &Note) -> bool {
        let (TaskMessage::Line(Line { text, .. }), Some(stream)) =
            (&note.said, note.field(PRINTED_FIELD).next())
        else {
            return false;
        };
        if note.field(PRINTED_FIELD).any(|value| value == TELLS_OF_LOSS) {
            fail_at_exit();
        }

        if !note.is_copy() && Arc::strong_count(&self.pending_prints) <= QUEUED_NOTES_MAX {
            let is_stderr = stream == "stderr";
            let bytes = format!("{text}\n").into();
            let waits = Arc::clone(&self.pending_prints);
            self.print(
                Piece { stream_id: 0, is_stderr, flushes_partial_line: true, bytes },
                || drop(waits),
            );
        }
        true
    }

    /// Prints a task's output, and then calls `done`.
    pub(crate) fn print(&self, piece: Piece, done: impl FnOnce() + Send + 'static) {
        let mut printer = self.printer.lock();
        if printer.is_none() {
            *printer = Printer::start().ok();
        }
        match &*printer {
            Some(printer) => printer.print(piece, done),
            None => done(),
        }
    }

    /// Drops the callbacks, and waits until all queued output is printed.
    pub fn shut_down(&self) {
        self.dropped.lock().report();
        self.callbacks.lock().clear();
        drop(self.printer.lock().take());
    }
}

fn is_same_run(one: &Note, other: &Note) -> bool {
    (one.task, one.attempt) == (other.task, other.attempt)
}

/// The caller's span for each group of consecutive notes of one task.
fn spans_of(
    notes: &[Note],
    caller_span: impl Fn(TaskId) -> Option<Arc<CallerSpan>>,
) -> Vec<Option<Arc<CallerSpan>>> {
    notes.chunk_by(is_same_run).map(|of_task| caller_span(of_task[0].task)).collect()
}

fn log_in_spans(mut notes: Vec<Note>, spans: Vec<Option<Arc<CallerSpan>>>) {
    for (of_task, caller) in notes.chunk_by_mut(is_same_run).zip(spans) {
        CallerSpan::enter(caller.as_deref(), || log_notes(of_task));
    }
}

/// Logs the lines among consecutive notes of one task.
fn log_notes(notes: &mut [Note]) {
    let mut spans = events::OpenSpans::default();
    for note in notes {
        let event = note.take_event().and_then(|field| Event::decode(&field));
        let TaskMessage::Line(line) = &note.said else { continue };
        if let Some(event) = event {
            spans.replay(note.task, event, line);
        } else {
            spans.close_all();
            emit_log_line(line, &format_args!("{}: {line}", note.task));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_after_a_report_are_added_up_for_the_next() {
        let mut dropped = DroppedLines::default();
        dropped.add(3);
        assert_eq!(dropped.unreported, 0);
        dropped.reported_at = Some(Instant::now() + Duration::from_secs(3600));
        dropped.add(1);
        dropped.add(4);
        assert_eq!(dropped.unreported, 5);
    }
}
