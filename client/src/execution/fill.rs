//! Builds a call's arguments from the outcomes of other tasks, by applying a [`Conversion`]. This
//! runs in an executor or, with `n_jobs(1)`, on the caller's thread.

use std::borrow::Cow;

use allhands_calls::promise::referenced::ReferencedExecution;
use allhands_calls::running::stand_ins::{self, damaged};
use allhands_common::execution::{ArgumentRecipe, Awaited, DependencyKind, StandIn};
use allhands_common::failure::Cause;
use allhands_common::sorted::SortedMap;

use super::UntypedExecution;
use super::convert::Conversion;
use crate::function::call::Call;
use crate::function::entry::{CallStatus, Entry};
use crate::payload::{Codec, decode_checked, encode};

/// Encodes the argument that `C` builds from outcomes. Each element of `strings` is one outcome: a
/// codec byte, then the value.
pub(crate) fn convert_outcomes<C: Conversion>(
    codec: Codec,
    strings: &[&[u8]],
    out: &mut Vec<u8>,
) -> CallStatus {
    let bad = |message: String| CallStatus::BadArgument { position: 0, message };
    let mut read = Vec::with_capacity(strings.len());
    for string in strings {
        let Some((first, bytes)) = string.split_first() else {
            return bad(
                "it is another task's result, and does not name its serialization format; this \
                 is a bug in allhands"
                    .into(),
            );
        };
        let Some(outcome_codec) = Codec::from_byte(*first) else {
            return bad(format!(
                "it is another task's result, in a serialization format (number {first}) that \
                 this release of allhands does not know"
            ));
        };
        if C::PLAIN && outcome_codec == codec && strings.len() == 1 {
            out.extend_from_slice(bytes);
            return CallStatus::Done;
        }
        match decode_checked::<C::Reads>(outcome_codec, bytes) {
            Ok(value) => read.push(value),
            Err(error) => return bad(error.to_string()),
        }
    }
    let written = C::convert(read)
        .and_then(|value| encode(codec, &value, out).map_err(|error| error.to_string()));
    match written {
        Ok(()) => CallStatus::Done,
        Err(message) => bad(message),
    }
}

/// Waits for the outcomes that a call depends on, and returns the call's arguments with each
/// placeholder replaced by its value.
///
/// # Errors
/// A dependency failed, or its value cannot be converted. The call must not run.
pub(crate) fn resolve_arguments<'a>(call: &'a Call) -> Result<Vec<Cow<'a, [u8]>>, Cause> {
    let stand_ins = call.arguments.stand_in_mask();
    let fill = |(place, string): (usize, &'a [u8])| match stand_ins & 1 << place {
        0 => Ok(string.into()),
        _ => resolve_stand_in(string, call.codec(), call.dependencies(), place).map(Cow::from),
    };
    for dependency in call
        .dependencies()
        .iter()
        .filter(|dependency| dependency.dependency_kind == DependencyKind::Completion)
    {
        UntypedExecution::from_promise(&dependency.promise).wait_end(None);
    }
    call.arguments.iter().take(call.arguments.arity()).enumerate().map(fill).collect()
}

fn resolve_stand_in(
    string: &[u8],
    codec: Codec,
    needs: &[ReferencedExecution],
    place: usize,
) -> Result<Vec<u8>, Cause> {
    let Some(StandIn::Outcomes(ArgumentRecipe { builder, tasks, .. })) =
        StandIn::from_bytes(string)
    else {
        return Err(damaged());
    };
    let entry = Entry::resolve(builder).map_err(|_| damaged())?;
    let of_argument = needs.iter().filter(|dependency| {
        usize::from(dependency.argument_index) == place && dependency.dependency_kind.takes_value()
    });
    let by_task: SortedMap<_, _> = of_argument.map(|it| (it.promise.awaited().task, it)).collect();
    let mut strings = Vec::with_capacity(tasks.len());
    for task in tasks {
        strings.push(wait_encoded_outcome(by_task.get(&task).ok_or_else(damaged)?)?);
    }
    stand_ins::build_argument(entry.call(), codec, &strings, place)
}

/// Waits for an execution, and returns its outcome as a conversion reads it: a codec byte, then the
/// value.
fn wait_encoded_outcome(dependency: &ReferencedExecution) -> Result<Vec<u8>, Cause> {
    let Awaited { task: root, .. } = dependency.promise.awaited();
    let failed = |message: String| Cause::DependencyFailed { root, message };
    let execution = UntypedExecution::for_final_outcome(&dependency.promise);
    let read = execution.wait_outcome(None).ok_or_else(|| {
        failed("the wait for its result ended too early; this is a bug in allhands".into())
    })?;
    let (tag, codec, value) = read.map_err(|why| failed(why.to_string()))?;
    let bytes = value.bytes();
    stand_ins::check_outcome((root, dependency.dependency_kind), tag, bytes, || None)?;
    Ok([&[codec][..], bytes].concat())
}
