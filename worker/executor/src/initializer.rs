//! Runs the function that prepares a process for the tasks of a `Parallel`.
//!
//! The initializer's call is encoded in an environment variable of the batch. So a worker of any
//! release keeps tasks with different initializers in different processes, and nested calls inherit
//! the initializer.
//!
//! ```text
//! scope | module | offset | arguments | label        with spaces between them
//! ```
//! The scope only serves to give calls with different scopes different processes. The arguments are
//! a one-row segment in hexadecimal, or `@` and a reference to the blob that holds that segment.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use allhands_calls::arrays::mapping::{self, Mapping};
use allhands_calls::arrays::task;
use allhands_common::blob::BlobRef;
use allhands_common::failure::Cause;
use allhands_common::function::FunctionName;
use allhands_common::id::BatchId;
use allhands_common::segment::{ARITY_MAX, Segment};
use allhands_os::hex;
use allhands_os::sync::Mutex;
use allhands_variables::ALLHANDS_INITIALIZER;
use bytes::Bytes;

use crate::program::{self, CallStatus, Codec};
use crate::{last_error, panics, workspace};

/// The result of the initializer's last run, and the batch that it ran for. Other tasks wait for
/// this lock while it runs.
static LAST_RESULT: Mutex<Option<(BatchId, Result<(), Cause>)>> = Mutex::new(None);

static IS_RUNNING: AtomicBool = AtomicBool::new(false);

/// The segment with the arguments of an initializer.
#[derive(Debug, Clone, Copy)]
pub enum Arguments<'a> {
    Inline(&'a [u8]),
    Stored(BlobRef),
}

/// Builds the environment variable that makes executors call the function `name`, which is shown as
/// `label`. `scope` must contain no space.
pub fn encode_variable(
    scope: &str,
    name: FunctionName,
    arguments: Arguments<'_>,
    label: &str,
) -> (String, String) {
    let arguments = match arguments {
        Arguments::Inline(segment) => hex::encode(segment),
        Arguments::Stored(blob) => format!("@{}", hex::encode(&blob.to_bytes())),
    };
    (
        ALLHANDS_INITIALIZER.into(),
        format!("{scope} {} {} {arguments} {label}", name.module, name.offset),
    )
}

/// Whether a task's calls inherit this environment variable. Calls made by an initializer do not
/// inherit the initializer, because they would wait for it to finish.
pub(crate) fn is_inherited(variable: &str) -> bool {
    variable != ALLHANDS_INITIALIZER || !IS_RUNNING.load(Ordering::SeqCst)
}

/// Runs the initializer that the variable's `value` describes, unless it has succeeded, or has
/// failed for this `batch`.
///
/// # Errors
/// The initializer has failed.
pub(crate) fn run(value: &str, batch: BatchId) -> Result<(), Cause> {
    let mut ended = LAST_RESULT.lock();
    if let Some((_, how)) = ended.as_ref().filter(|(of, how)| how.is_ok() || *of == batch) {
        return how.clone();
    }
    let mut words = value.splitn(5, ' ').skip(1);
    let [module, offset, arguments, label] = [(); 4].map(|()| words.next().unwrap_or_default());
    IS_RUNNING.store(true, Ordering::SeqCst);
    let how = call(module, offset, arguments).map_err(|why| {
        let mut message = format!("the initializer {label} failed: {why}");
        // A half-finished first run may be the cause of this failure.
        if let Some((_, Err(Cause::Program { message: first }))) = &*ended
            && !first.starts_with(&message)
        {
            let first = first.lines().next().unwrap_or_default();
            message = format!("{first}\nrun again in the same process, it failed thus: {why}");
        }
        Cause::Program { message }
    });
    IS_RUNNING.store(false, Ordering::SeqCst);
    workspace::note_initialized();
    ended.insert((batch, how)).1.clone()
}

fn call(module: &str, offset: &str, arguments: &str) -> Result<(), String> {
    struct Mapped(Arc<Mapping>);
    impl AsRef<[u8]> for Mapped {
        fn as_ref(&self) -> &[u8] {
            self.0.mapped_bytes()
        }
    }
    let damaged =
        || format!("the variable {ALLHANDS_INITIALIZER} is damaged: leave it to allhands");
    let (module, offset) = module.parse().ok().zip(offset.parse().ok()).ok_or_else(damaged)?;
    let function = program::find(FunctionName { module, offset })?.entry_point();
    let bytes = hex::decode(arguments.trim_start_matches('@')).ok_or_else(damaged)?;
    let bytes = match arguments.starts_with('@') {
        true => {
            Bytes::from_owner(Mapped(mapping::map_encoded_reference(&bytes).map_err(cause_text)?))
        }
        false => bytes.into(),
    };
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
        CallStatus::Done | CallStatus::Stored | CallStatus::Forwarded(_) | CallStatus::Again => {
            Ok(())
        }
    }
}

fn cause_text(cause: Cause) -> String {
    cause.to_string()
}
