//! Catches panics of tasks, with their message, location and backtrace.
//!
//! Only the panic hook sees the location, so the hook stores it in a thread-local. Outside of
//! tasks, the previous hook is called. A panic that cannot unwind, as under `panic = "abort"`, is
//! printed as the fatal error of the process, which the task's error quotes.

use std::any::Any;
use std::backtrace::Backtrace;
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use allhands_common::failure::Cause;
use allhands_common::limit::STDERR_TAIL_BYTES_MAX;

use crate::platform::abort_message;

/// How many panics of one process get a backtrace. Resolving symbols takes a millisecond, and
/// repeats add nothing.
const BACKTRACES_MAX: u32 = 32;

/// Backtraces and panic messages are truncated to this many bytes.
const TEXT_BYTES_MAX: usize = 4 << 10;

const NON_STRING_PAYLOAD: &str = "the panic payload is not a string";

static BACKTRACE_COUNT: AtomicU32 = AtomicU32::new(0);

static IS_PROCESS_OF_TASKS: AtomicBool = AtomicBool::new(false);

thread_local! {
    static IN_TASK: Cell<bool> = const { Cell::new(false) };
    static PANIC_SITE: RefCell<Option<PanicSite>> = const { RefCell::new(None) };
}

struct PanicSite {
    location: String,
    backtrace: String,
}

/// Like [`install`], for a process all of whose threads work for tasks.
pub fn install_in_executor() {
    IS_PROCESS_OF_TASKS.store(true, Ordering::Relaxed);
    install();
}

/// Installs the panic hook, once per process.
pub fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            // Record the message for every thread of an executor, because a backtrace may push it
            // out of the tail of stderr that the task's error quotes.
            if IN_TASK.get() || IS_PROCESS_OF_TASKS.load(Ordering::Relaxed) {
                abort_message::record(&summary(info), STDERR_TAIL_BYTES_MAX);
            }

            let ends_program = cfg!(all(allhands_threads, panic = "abort"));
            if IN_TASK.get() && !ends_program { record_site(info) } else { before(info) }
        }));
    });
}

/// Calls `task`, and turns a panic into an error.
#[inline]
pub fn catch<T>(task: impl FnOnce() -> T) -> Result<T, Cause> {
    // A task may itself run tasks inline.
    let outer = IN_TASK.replace(true);
    // A panic can corrupt only the task's own state; the caller clears its buffer.
    let result = catch_unwind(AssertUnwindSafe(task)).map_err(cause_from_payload);
    IN_TASK.set(outer);
    result
}

/// The place and the message of a panic, short enough to be quoted whole.
fn summary(info: &PanicHookInfo<'_>) -> String {
    let location = info.location().map(ToString::to_string).unwrap_or_default();
    let message = info.payload_as_str().unwrap_or(NON_STRING_PAYLOAD);
    let message = &message[..message.floor_char_boundary(STDERR_TAIL_BYTES_MAX / 2)];
    format!("a task panicked at {location}: {message}\n")
}

fn record_site(info: &PanicHookInfo<'_>) {
    let location = info.location().map(ToString::to_string).unwrap_or_default();
    let backtrace = if BACKTRACE_COUNT.fetch_add(1, Ordering::Relaxed) < BACKTRACES_MAX {
        trim_backtrace(&Backtrace::force_capture().to_string())
    } else {
        String::new()
    };
    PANIC_SITE.set(Some(PanicSite { location, backtrace }));
}

/// The message of a panic with this payload.
pub fn message(payload: &(dyn Any + Send)) -> &str {
    let formatted = || payload.downcast_ref::<String>().map(String::as_str);
    payload.downcast_ref::<&str>().copied().or_else(formatted).unwrap_or(NON_STRING_PAYLOAD)
}

#[cold]
fn cause_from_payload(payload: Box<dyn Any + Send>) -> Cause {
    let text = message(&*payload).to_owned();
    // The payload's destructor is user code, and may panic too.
    _ = catch_unwind(AssertUnwindSafe(|| drop(payload)));
    abort_message::clear();
    let site = PANIC_SITE.take();
    let unknown = || {
        "an unknown place (on another thread, or the program has replaced the panic hook)"
            .to_owned()
    };
    let (location, backtrace) =
        site.map_or_else(|| (unknown(), String::new()), |site| (site.location, site.backtrace));
    Cause::Panicked { message: truncate(text), location, backtrace }
}

/// Keeps only the user's frames: those between the panic machinery and the executor.
fn trim_backtrace(full: &str) -> String {
    let frames = parse_frames(full);
    let begins = |frame: &String| frame.contains("begin_unwind") || frame.contains("begin_panic");
    let machinery = |frame: &&String| {
        begins(frame) || frame.starts_with("core::panicking::") || frame.starts_with("std::panic")
    };
    let first = frames.iter().position(begins).unwrap_or(0);
    format_user_frames(frames[first..].iter().skip_while(machinery))
}

/// The frames of a printed backtrace, each with its file if that is known.
pub fn parse_frames(full: &str) -> Vec<String> {
    let mut frames: Vec<String> = Vec::new();
    for line in full.lines() {
        match line.trim_start().split_once(": ") {
            Some((number, name)) if number.parse::<u32>().is_ok() => frames.push(name.to_owned()),
            _ => {
                if let Some(frame) = frames.last_mut() {
                    frame.push_str("\n    ");
                    frame.push_str(line.trim());
                }
            }
        }
    }
    frames
}

/// Formats `frames` up to the first that belongs to the executor.
pub fn format_user_frames<'a>(frames: impl Iterator<Item = &'a String>) -> String {
    // A release build names inlined frames without their path, but with their file.
    let ours = |frame: &&String| {
        let names = [
            "allhands_executor::",
            "allhands_calls::running::",
            "allhands::function::",
            "client/src/function.rs",
        ];
        names.iter().any(|name| frame.contains(name))
    };
    let users: Vec<&str> = frames.take_while(|frame| !ours(frame)).map(String::as_str).collect();
    truncate(users.join("\n"))
}

fn truncate(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backtrace_shows_only_frames_between_panic_and_executor() {
        let full = "   0: std::backtrace::Backtrace::create\n   1: rust_begin_unwind\n   1: core::panicking::panic_fmt\n   \
                    2: app::inner\n             at src/main.rs:7:5\n   3: app::task\n   4: \
                    allhands_executor::run::call::run\n   5: main\n";
        assert_eq!(trim_backtrace(full), "app::inner\n    at src/main.rs:7:5\napp::task");
    }

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        let text = truncate("ä".repeat(TEXT_BYTES_MAX));
        assert!(text.len() <= TEXT_BYTES_MAX + 3 && text.ends_with('…'));
    }
}
