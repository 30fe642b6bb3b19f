//! The user's program as those who run tasks see it: functions that are found by name, and called
//! with bytes.

use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use allhands_common::function::FunctionName;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::segment::EXTENSION_CODEC;

/// The codec of a segment's values. It is stored as one byte of the segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Codec {
    /// bincode with integers of fixed size. Python's extension uses it, and releases up to 0.1.1
    /// stored Rust's values in it.
    Bincode = EXTENSION_CODEC,
    /// CBOR, in which releases up to 0.1.1 stored the values that bincode cannot hold.
    Cbor = 2,
    /// The canonical form of a value, for the cache key of a call. It is never sent and cannot be
    /// decoded.
    Canonical = 3,
    /// The self-describing encoding of Rust values.
    Described = 4,
}

impl Codec {
    /// The byte that identifies this codec in a segment.
    pub const fn byte(self) -> u8 {
        self as u8
    }

    /// The codec that a segment's byte identifies, if any.
    pub const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Bincode),
            2 => Some(Self::Cbor),
            4 => Some(Self::Described),
            _ => None,
        }
    }
}

/// Runs a function: reads one byte string per argument, calls it on this thread, appends its
/// encoded result to `out`. It does not catch panics.
pub type CallFn = fn(codec: Codec, args: &[&[u8]], out: &mut Vec<u8>) -> CallStatus;

/// Creates the future of a call that any thread may poll. It reads one byte string per argument and
/// does not poll. It does not catch panics.
pub type FutureConstructor = Arc<dyn Fn(Codec, &[&[u8]]) -> CallFuture + Send + Sync>;

/// The future of a call. It yields the status and the encoded result.
pub type CallFuture = Pin<Box<dyn Future<Output = (CallStatus, Vec<u8>)> + Send>>;

/// How a call ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallStatus {
    /// `out` holds the result.
    Done,
    /// The executor's `store_pieces` has put the result in the worker's blob store; `out`
    /// holds a reference to the blob.
    Stored,
    /// The function returned `Err`; `out` holds the whole `Result`.
    Failed,
    /// The function returned an execution, or an `Ok` of one; `out` holds the whole result. The
    /// outcome of the given task becomes the outcome of the call.
    Forwarded(TaskId),
    /// There is no result yet: the task must run again.
    Again,
    /// An argument could not be decoded; the function did not run.
    BadArgument {
        /// The argument's position, from 0.
        position: u8,
        /// The reason, including the type's name.
        message: String,
    },
    /// The function ran, and its result could not be encoded.
    BadResult {
        /// The reason, including the type's name.
        message: String,
    },
    /// The function ran, but has changed something that its program would never see.
    Refused {
        /// The thing and the cure.
        message: String,
    },
}

/// The user's program, in which an executor finds the functions that tasks call.
pub trait Program: fmt::Debug + Sync {
    /// The function of this name.
    ///
    /// # Errors
    /// A readable explanation, if there is no such function.
    fn find(&self, name: FunctionName) -> Result<&'static dyn Callable, String>;

    /// Drops cached arguments: `batch` has ended, so no task that shares them will follow soon.
    fn forget_arguments(&self, batch: BatchId);

    /// Calls `tasks`, which runs many short tasks in a row. An interpreter takes its lock once for
    /// all of them.
    fn run_many(&self, tasks: &mut dyn FnMut()) {
        tasks();
    }

    /// The directories of the interpreter and its packages. `None` if the program is no
    /// interpreter.
    fn interpreter_directories(&self) -> Option<Vec<PathBuf>> {
        None
    }
}

/// A function of the program.
pub trait Callable: fmt::Debug + Sync {
    /// The entry point that runs the function.
    fn entry_point(&self) -> CallFn;

    /// The constructor of the function's future, if that future may move between threads.
    fn future_constructor(&'static self) -> Option<FutureConstructor>;

    /// Formats a call's arguments for display, in parentheses. `stand_ins` has a bit set for each
    /// argument that is only a reference to a blob or to other tasks' results.
    fn format_arguments(&'static self, codec: Codec, args: &[&[u8]], stand_ins: u8) -> String;

    /// Adds the strings in one encoded argument to `texts`, if its codec tells them from other
    /// data.
    fn collect_texts(&self, codec: Codec, argument: &[u8], texts: &mut Vec<Vec<u8>>);
}

static PROGRAM: OnceLock<&'static dyn Program> = OnceLock::new();

/// Sets the program in which functions are looked up.
pub fn set(program: &'static dyn Program) {
    _ = PROGRAM.set(program);
}

/// The function of this name.
///
/// # Errors
/// A readable explanation, if there is no such function.
pub fn find(name: FunctionName) -> Result<&'static dyn Callable, String> {
    PROGRAM
        .get()
        .ok_or("this process is not set up to run tasks; this is a bug in allhands")?
        .find(name)
}

/// See [`Program::forget_arguments`].
pub fn forget_arguments(batch: BatchId) {
    if let Some(program) = PROGRAM.get() {
        program.forget_arguments(batch);
    }
}

/// See [`Program::run_many`].
pub fn run_many(tasks: &mut dyn FnMut()) {
    match PROGRAM.get() {
        Some(program) => program.run_many(tasks),
        None => tasks(),
    }
}
