//! Where the lines and the progress of tasks go in the program: to a callback, or to `tracing`.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};

use allhands_common::log_level::Level;
use allhands_common::wire::note::{Line, Note};

/// The maximum number of notes queued for one callback, or for the printer. Further ones from
/// the leader are dropped. It has room for a burst that the leader lets through.
pub const QUEUED_NOTES_MAX: usize = 8192;

/// The target of the lines that have none of their own.
pub const TASK_TARGET: &str = "allhands::task";

/// Starts a thread that gives `callback` the notes that are sent to it.
///
/// # Errors
/// The thread cannot be started.
pub fn start_listener(callback: impl FnMut(Note) + Send + 'static) -> io::Result<SyncSender<Note>> {
    let (sender, receiver) = sync_channel(QUEUED_NOTES_MAX);
    let listen = move || receiver.into_iter().for_each(callback);
    std::thread::Builder::new().name("allhands-listen".into()).spawn(listen)?;
    Ok(sender)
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
