//! Runs the function that prepares a process for the tasks of a `Parallel`.
//!
//! The initializer's call is part of the batch's surroundings. So tasks with different initializers
//! run in different processes, and nested calls inherit the initializer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::arrays::mapping::{self, Mapping};
use crate::arrays::task;
use allhands_common::failure::Cause;
use allhands_common::id::BatchId;
use allhands_common::options::surroundings::{Initializer, InitializerArguments};
use allhands_common::segment::{ARITY_MAX, Segment};
use allhands_portable::sync::Mutex;
use bytes::Bytes;

use super::program::{self, CallStatus, Codec};
use super::{last_error, panics};

/// Other tasks wait for this lock while the initializer runs.
static HISTORY: Mutex<History> = Mutex::new(History::NotRun);

static IS_RUNNING: AtomicBool = AtomicBool::new(false);

/// How the initializer has fared in this process.
enum History {
    NotRun,
    Succeeded,
    Failed(Failure),
}

struct Failure {
    label: String,
    /// The batch that it has last run for.
    batch: BatchId,
    reason: String,
    first_reason: String,
}

impl Failure {
    fn cause(&self) -> Cause {
        let Self { label, reason, first_reason, .. } = self;
        if reason == first_reason {
            return Cause::Program { message: format!("the initializer {label} failed: {reason}") };
        }

        // A half-finished first run may be the cause of this failure.
        let first = first_reason.lines().next().unwrap_or_default();
        let message = format!(
            "the initializer {label} failed: {first}\nrun again in the same process, it failed \
             thus: {reason}"
        );
        Cause::Program { message }
    }
}

/// Whether the initializer is running. Its own calls must not inherit it, because they would wait
/// for it to finish.
pub fn is_running() -> bool {
    IS_RUNNING.load(Ordering::SeqCst)
}

/// Runs the initializer, unless it has succeeded, or has failed for this `batch`.
///
/// # Errors
/// The initializer has failed.
pub fn run(initializer: &Initializer, batch: BatchId, after_run: fn()) -> Result<(), Cause> {
    let mut history = HISTORY.lock();
    match &*history {
        History::Succeeded => return Ok(()),
        History::Failed(failure) if failure.batch == batch => return Err(failure.cause()),
        History::Failed(_) | History::NotRun => {}
    }

    IS_RUNNING.store(true, Ordering::SeqCst);
    let result = call(initializer);
    IS_RUNNING.store(false, Ordering::SeqCst);
    after_run();

    let Err(reason) = result else {
        *history = History::Succeeded;
        return Ok(());
    };
    let first_reason = match &*history {
        History::Failed(earlier) => earlier.first_reason.clone(),
        History::NotRun | History::Succeeded => reason.clone(),
    };
    let failure = Failure { label: initializer.label.clone(), batch, reason, first_reason };
    let cause = failure.cause();
    *history = History::Failed(failure);
    Err(cause)
}

fn call(Initializer { function, arguments, .. }: &Initializer) -> Result<(), String> {
    struct Mapped(Arc<Mapping>);
    impl AsRef<[u8]> for Mapped {
        fn as_ref(&self) -> &[u8] {
            self.0.mapped_bytes()
        }
    }

    let function = program::find(*function)?.entry_point();
    let bytes = match arguments {
        InitializerArguments::Inline(bytes) => bytes.clone(),
        InitializerArguments::Stored(blob) => {
            Bytes::from_owner(Mapped(mapping::map_blob(*blob).map_err(cause_text)?))
        }
    };

    let damaged = || "its arguments are damaged; this is a bug in allhands".to_owned();
    let segment = Segment::parse(bytes).map_err(|_| damaged())?;
    let mut strings = [&[][..]; ARITY_MAX];
    let row = segment.row(0, &mut strings).zip(Codec::from_byte(segment.codec()));
    let ((_, arity), codec) = row.ok_or_else(damaged)?;

    last_error::set_should_format(true);
    let run = || panics::catch(|| function(codec, &strings[..arity], &mut Vec::new()));
    let is_refused = |ran: &_| matches!(ran, Ok(CallStatus::BadArgument { .. }));
    match task::run(Vec::new(), run, is_refused).flatten().map_err(cause_text)? {
        CallStatus::Failed => Err(format!("it returned {}", last_error::take())),
        CallStatus::BadArgument { position, message } => {
            Err(cause_text(Cause::BadArgument { position, message }))
        }
        CallStatus::BadResult { message } => Err(cause_text(Cause::BadResult { message })),
        CallStatus::Refused { message } => Err(message),
        CallStatus::Done | CallStatus::Stored | CallStatus::Forwarded(_) | CallStatus::Again => {
            Ok(())
        }
    }
}

fn cause_text(cause: Cause) -> String {
    cause.to_string()
}
