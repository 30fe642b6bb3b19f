//! Builds an argument from the outcomes of other tasks, in the program's own process.

use allhands_common::codec;
use allhands_common::execution::DependencyKind;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::TaskId;
use allhands_common::segment::{DONE, ERROR, FAILED};

use super::panics;
use super::program::{CallFn, CallStatus, Codec};

/// Checks that the outcome of `root`, with this `tag` and these `bytes`, lets a task run that
/// depends on it. `describe` gives the failed call, and on a second line the `Err` it has returned.
///
/// # Errors
/// The cause with which the dependent task fails.
pub fn check_outcome(
    (root, kind): (TaskId, DependencyKind),
    tag: u16,
    bytes: &[u8],
    describe: impl FnOnce() -> Option<String>,
) -> Result<(), Cause> {
    let cause = match tag {
        _ if !kind.takes_value() => return Ok(()),
        DONE => return Ok(()),
        FAILED if kind == DependencyKind::ValueOrErr => return Ok(()),
        FAILED => None,
        ERROR => match codec::decode::<Failed>(bytes).map(|failed| failed.cause) {
            Ok(cause @ Cause::DependencyFailed { .. }) => return Err(cause),
            Ok(cause) => Some(cause.to_string()),
            Err(error) => Some(error.to_string()),
        },
        _ => Some("returned a result that this release of allhands cannot read".into()),
    };

    let description = describe().unwrap_or_default();
    let message = match (cause, description.split_once('\n')) {
        (Some(cause), _) if description.is_empty() => cause,
        (Some(cause), _) => format!("{cause}. That execution ran {description}"),
        (None, Some((call, error))) => format!("returned Err({error}). That execution ran {call}"),
        (None, None) => "returned an error".into(),
    };
    Err(Cause::DependencyFailed { root, message })
}

/// Encodes the argument at `position`. Each of the `outcomes` is a codec's byte, and then a value.
///
/// # Errors
/// The outcomes do not fit the argument's type.
pub fn build_argument(
    builder: CallFn,
    codec: Codec,
    outcomes: &[Vec<u8>],
    position: usize,
) -> Result<Vec<u8>, Cause> {
    let strings: Vec<&[u8]> = outcomes.iter().map(Vec::as_slice).collect();
    let mut argument = Vec::new();

    match panics::catch(|| builder(codec, &strings, &mut argument))? {
        CallStatus::BadArgument { message, .. } => {
            Err(Cause::BadArgument { position: u8::try_from(position).unwrap_or(u8::MAX), message })
        }
        _ => Ok(argument),
    }
}

/// The cause for a stand-in that names no dependency of its call.
pub fn damaged() -> Cause {
    let message = "an argument's reference to another task's result is invalid; this is a bug in \
                   allhands";
    Cause::Program { message: message.into() }
}
