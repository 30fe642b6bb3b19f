//! The slow path of encoding arguments. It chooses the codec on a function's first call, or when the codec fails.
//!
//! bincode is tried first: it must be able to write the arguments, to read them back, and to carry
//! the result's type. If it cannot, the function uses CBOR from then on. `#[task(codec = "...")]`
//! leaves no choice, but is read back as well.
//!
//! Every call of a cached function also takes this path, to get its key.

use std::fmt::Display;

use allhands_calls::promise::named;

use super::{Call, Extra, key};
use crate::function::entry::Entry;
use crate::function::registry::{FunctionState, state_of};
use crate::payload::{ArgWriter, ArgumentError, Arguments, Codec, EncodeError};

pub(crate) type Put<'a> = &'a dyn Fn(&mut ArgWriter<'_>) -> Result<(), EncodeError>;

/// Encodes the arguments in the function's codec, or in the first one that works, and appends the cache key if there is
/// one. An error is stored in `extra`. With `is_given`, the encoding of long arguments may be postponed.
#[cold]
pub(super) fn write(call: &mut Call, put: Put<'_>, is_given: bool) {
    let Call { entry, arguments, extra } = call;
    let (entry, state) = (*entry, state_of(entry));
    let usual = state.codec().filter(|_| state.cached().is_some());
    let written = match usual.map(|codec| encode_in(codec, entry, put, is_given)) {
        Some(Ok(written)) => Ok(written),
        Some(Err(_)) | None => choose(entry, state, put),
    };
    let keyed = written.and_then(|mut written| {
        if let Some(cached) = state.cached() {
            key::write(entry, cached, named::places(), put, &mut written)?;
        }
        Ok(written)
    });
    match keyed {
        Ok(written) => *arguments = written,
        Err(error) => {
            *arguments = Arguments::new(arguments.codec());
            *extra = Some(Box::new(Extra { error: Some(error), ..Extra::default() }));
        }
    }
}

/// Encodes the arguments in the first codec that works, and makes it the function's codec.
fn choose(
    entry: &'static Entry,
    state: &FunctionState,
    put: Put<'_>,
) -> Result<Arguments, ArgumentError> {
    let (last, others) = candidates(entry, state);
    let serves = others.iter().find_map(|codec| Some((*codec, write_in(*codec, entry, put).ok()?)));
    let (codec, written) = match serves {
        Some(serves) => serves,
        // Report the last codec's error: CBOR fails only if the value itself is at fault.
        None => (last, write_in(last, entry, put)?),
    };
    state.set_codec(codec);
    Ok(written)
}

/// The codec that is tried last, and those before it.
fn candidates(entry: &'static Entry, state: &FunctionState) -> (Codec, &'static [Codec]) {
    match state.task().and_then(|task| task.codec) {
        Some(codec) => (codec, &[]),
        None if state.codec() == Some(Codec::Cbor) || entry.result_needs_names() => {
            (Codec::Cbor, &[])
        }
        None => (Codec::Cbor, &[Codec::Bincode]),
    }
}

/// Encodes the arguments, and checks that they decode.
fn write_in(codec: Codec, entry: &'static Entry, put: Put<'_>) -> Result<Arguments, ArgumentError> {
    let arguments = encode_in(codec, entry, put, false)?;
    let stand_ins = arguments.stand_ins();
    match arguments.with_slices(|args| entry.check(codec, args, stand_ins, None)) {
        Ok(()) => Ok(arguments),
        Err(bad) => Err(refused(entry, bad.position, &bad.message)),
    }
}

fn encode_in(
    codec: Codec,
    entry: &'static Entry,
    put: Put<'_>,
    is_given: bool,
) -> Result<Arguments, ArgumentError> {
    let mut arguments = Arguments::new(codec);
    named::begin_anew();
    let mut writer = match is_given {
        true => ArgWriter::of_given(&mut arguments),
        false => ArgWriter::new(&mut arguments),
    };
    match put(&mut writer) {
        Ok(()) => Ok(arguments),
        Err(error) => Err(refused(entry, writer.position(), &error)),
    }
}

/// The error for an argument that cannot be encoded.
pub(super) fn refused(entry: &'static Entry, position: u8, cause: &dyn Display) -> ArgumentError {
    ArgumentError { function: entry.label(), position, cause: cause.to_string() }
}
