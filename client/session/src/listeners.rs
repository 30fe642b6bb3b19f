//! Passes the notes of tasks to the program's callbacks. Each callback has its own thread, so a slow one blocks nothing else.
//! Without callbacks, log lines become `tracing` events. Forwarded output of tasks is printed.

use std::io::{self, Write};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use allhands_common::wire::note::{Level, Line, Note, PRINTED, TaskMessage};

/// Most notes queued for one callback. Further ones are dropped.
const WAITING_MAX: usize = 1024;

/// The callbacks of a session, and the thread that prints the tasks' output.
#[derive(Debug, Default)]
pub struct Listeners {
    callbacks: Mutex<Vec<SyncSender<Note>>>,
    printer: Mutex<Option<(SyncSender<Note>, JoinHandle<()>)>>,
}

impl Listeners {
    /// Calls `hear` with every note from now on, until the session ends.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn add(&self, hear: impl FnMut(Note) + Send + 'static) -> io::Result<()> {
        let (tell, _) = start("allhands-listen", hear)?;
        lock(&self.callbacks).push(tell);
        Ok(())
    }

    /// Distributes notes from tasks.
    pub fn tell(&self, mut notes: Vec<Note>) {
        for printed in notes.extract_if(.., |note| stream(note).is_some()) {
            self.print(printed);
        }
        let mut listeners = lock(&self.callbacks);
        if listeners.is_empty() {
            return notes.iter().for_each(trace);
        }
        for note in notes {
            listeners.retain(|listener| {
                // A callback that has panicked is removed.
                let told = listener.try_send(note.clone());
                !matches!(told, Err(TrySendError::Disconnected(_)))
            });
        }
    }

    /// Prints a task's output on a separate thread, because the reader may be slow.
    fn print(&self, note: Note) {
        let mut printer = lock(&self.printer);
        if printer.is_none() {
            *printer = start("allhands-print", |note| print(&note)).ok();
        }
        if let Some((tell, _)) = &*printer {
            // Dropped if the queue is full, as for callbacks.
            _ = tell.try_send(note);
        }
    }

    /// Drops the callbacks, and waits until all queued output is printed.
    pub fn end(&self) {
        lock(&self.callbacks).clear();
        if let Some((tell, printer)) = lock(&self.printer).take() {
            drop(tell);
            _ = printer.join();
        }
    }
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts a thread that calls `hear` for each note until the sender is dropped.
fn start(
    name: &str,
    mut hear: impl FnMut(Note) + Send + 'static,
) -> io::Result<(SyncSender<Note>, JoinHandle<()>)> {
    let (tell, told) = sync_channel::<Note>(WAITING_MAX);
    let listen = move || told.into_iter().for_each(&mut hear);
    Ok((tell, std::thread::Builder::new().name(name.into()).spawn(listen)?))
}

/// The name of the stream, if `note` is a printed line.
fn stream(note: &Note) -> Option<&str> {
    let TaskMessage::Line(line) = &note.said else { return None };
    let (_, stream) = line.fields.iter().find(|(name, _)| name == PRINTED)?;
    Some(stream)
}

fn print(note: &Note) {
    let TaskMessage::Line(line) = &note.said else { return };
    // A closed stream is no reason to stop.
    _ = match stream(note) {
        Some("stderr") => writeln!(io::stderr(), "{}", line.text),
        _ => writeln!(io::stdout(), "{}", line.text),
    };
}

fn trace(note: &Note) {
    let task = note.task;
    match &note.said {
        TaskMessage::Line(line) => event(line, &format_args!("{task}: {line}")),
        TaskMessage::Dropped(lines) => {
            tracing::warn!(
                target: "allhands::task",
                "execution {task}: {lines} log lines were dropped, because tasks log too fast"
            );
        }
        TaskMessage::Progress { .. } => {}
    }
}

/// Emits a task's log line as a `tracing` event.
pub fn event(line: &Line, text: &std::fmt::Arguments<'_>) {
    match line.level {
        Level::Error => tracing::error!(target: "allhands::task", "{text}"),
        Level::Warn => tracing::warn!(target: "allhands::task", "{text}"),
        Level::Info => tracing::info!(target: "allhands::task", "{text}"),
        Level::Debug => tracing::debug!(target: "allhands::task", "{text}"),
        Level::Trace => tracing::trace!(target: "allhands::task", "{text}"),
    }
}
