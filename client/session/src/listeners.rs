//! Passes notes (tasks' log lines and progress reports) to the program's callbacks. Each callback
//! has its own thread, so a slow callback blocks nothing else. Without callbacks, log lines become
//! `tracing` events. This module also prints what tasks write to standard output and standard
//! error.

mod events;

use std::io;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use allhands_calls::caller_span::CallerSpan;
use allhands_calls::event::Event;
use allhands_common::id::TaskId;
use allhands_common::log_level::Level;
use allhands_common::wire::note::{Line, Note, PRINTED_FIELD, TaskMessage};
use allhands_os::printer::{Piece, Printer};
use allhands_os::sync::Mutex;

pub(crate) use self::events::is_wanted;

/// The maximum number of notes queued for one callback, or for the printer. Further ones are
/// dropped. It has room for a burst that the leader lets through.
const QUEUED_NOTES_MAX: usize = 8192;

/// The target of the lines that have none of their own.
const TASK_TARGET: &str = "allhands::task";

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
            tracing::warn!(
                target: TASK_TARGET,
                "{lines} log lines were dropped, because tasks log too fast"
            );
        }
    }
}

/// The queue of a callback's thread.
#[derive(Debug)]
struct Callback {
    sender: Sender<(Note, Arc<()>)>,
    /// Each note in the queue holds a clone.
    queued: Arc<()>,
}

impl Callback {
    /// Queues `note` if there is room for its level. Returns `false` if the callback has panicked.
    fn tell(&self, note: &Note) -> bool {
        Arc::strong_count(&self.queued) > note.level().share_of(QUEUED_NOTES_MAX)
            || self.sender.send((note.clone(), Arc::clone(&self.queued))).is_ok()
    }
}

impl Listeners {
    /// Calls `callback` with every note from now on, until the session ends.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn add(&self, mut callback: impl FnMut(Note) + Send + 'static) -> io::Result<()> {
        let (sender, receiver) = channel();
        let listen = move || {
            for (note, _queued) in receiver {
                callback(note);
            }
        };
        std::thread::Builder::new().name("allhands-listen".into()).spawn(listen)?;
        self.callbacks.lock().push(Callback { sender, queued: Arc::default() });
        Ok(())
    }

    /// From now on, passes notes to the callbacks of `other`, also to those that it gets later.
    pub fn share_callbacks_of(&self, other: &Self) {
        _ = self.shared_callbacks.set(Arc::clone(&other.callbacks));
    }

    /// Prints the notes that carry task output, and passes the rest to the callbacks, or to
    /// `tracing` if there are none.
    pub(crate) fn dispatch(
        &self,
        mut notes: Vec<Note>,
        caller_span: impl Fn(TaskId) -> Option<Arc<CallerSpan>>,
    ) {
        notes.retain(|note| !self.print_if_output(note));
        let mut callbacks = self.shared_callbacks.get().unwrap_or(&self.callbacks).lock();
        if callbacks.is_empty() {
            for of_task in notes.chunk_by_mut(|a, b| (a.task, a.attempt) == (b.task, b.attempt)) {
                let caller = caller_span(of_task[0].task);
                CallerSpan::enter(caller.as_deref(), || log_notes(of_task));
            }
            let dropped = notes.iter().map(|note| match note.said {
                TaskMessage::Dropped(lines) => u64::from(lines),
                TaskMessage::Line(_) | TaskMessage::Progress { .. } => 0,
            });
            self.dropped.lock().add(dropped.sum());
            return;
        }
        for mut note in notes {
            note.take_event();
            callbacks.retain(|callback| callback.tell(&note));
        }
    }

    /// Prints `note` if it carries a task's printed output, and returns `true` in that case.
    fn print_if_output(&self, note: &Note) -> bool {
        let (TaskMessage::Line(Line { text, .. }), Some(stream)) =
            (&note.said, note.field(PRINTED_FIELD).next())
        else {
            return false;
        };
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

/// Emits a task's log line as a `tracing` event.
pub fn emit_log_line(line: &Line, text: &std::fmt::Arguments<'_>) {
    match line.level {
        Level::Error => tracing::error!(target: TASK_TARGET, "{text}"),
        Level::Warn => tracing::warn!(target: TASK_TARGET, "{text}"),
        Level::Info => tracing::info!(target: TASK_TARGET, "{text}"),
        Level::Debug => tracing::debug!(target: TASK_TARGET, "{text}"),
        Level::Trace => tracing::trace!(target: TASK_TARGET, "{text}"),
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
