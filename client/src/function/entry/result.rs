//! A type-erased description of a function's result type, and how an executor encodes a result.

use std::any::{TypeId, type_name};

use allhands_calls::arrays::handles;
use allhands_calls::promise::referenced;
use allhands_calls::running::last_error;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{CallStatus, Entry};
use crate::function::registry::state_of;
use crate::payload::shape::{self, Shape};
use crate::payload::{
    Codec, Echo, EncodeFn, call_status_of, decodes_losslessly, echo, encoder, error_text,
    register_echo,
};

/// The type of a function's result.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResultType {
    pub(crate) name: fn() -> &'static str,
    pub(super) type_id: fn() -> TypeId,
    pub(crate) shape: fn() -> Shape,
    pub(crate) echo: Echo,
    /// Whether an encoded value still matches this type.
    pub(crate) accepts_value: fn(Codec, &[u8]) -> bool,
}

impl ResultType {
    pub(super) const fn of<R: Serialize + DeserializeOwned>() -> Self {
        Self {
            name: type_name::<R>,
            type_id: typeid::of::<R>,
            shape: shape::of::<R>,
            echo: echo::<R>,
            accepts_value: decodes_losslessly::<R>,
        }
    }

    /// Registers the function that decodes and re-encodes this type (its echo), so that code with
    /// only a `Deserialize` bound can use it.
    pub(crate) fn register_echo(&self) {
        register_echo((self.type_id)(), self.echo);
    }
}

/// Appends an encoded result to `out`. If the result will be cached, `cached` is the function's
/// entry.
#[inline]
pub(crate) fn write<R: Serialize>(
    cached: Option<&'static Entry>,
    codec: Codec,
    value: &R,
    out: &mut Vec<u8>,
) -> CallStatus {
    let start = out.len();
    if let Err(message) = append_encoded(codec, &encoder(value), out) {
        return CallStatus::BadResult { message };
    }
    let status = call_status_of(value);
    match (&status, cached) {
        (CallStatus::Failed, _) => last_error::record(|| error_text(codec, value, &out[start..])),
        (CallStatus::Done, Some(entry)) => normalize_for_cache(entry, start, out),
        _ => {}
    }
    status
}

/// Appends a result to `out`. On an error, `out` is left unchanged.
#[inline]
fn append_encoded(codec: Codec, encode: EncodeFn<'_>, out: &mut Vec<u8>) -> Result<(), String> {
    let start = out.len();
    // Collect the executions and arrays that the result refers to: the executor reports them with
    // the outcome.
    referenced::recording(0, || handles::recording(|| encode(codec, out))).map_err(|error| {
        out.truncate(start);
        error.to_string()
    })
}

/// Decodes and re-encodes a result that will later be checked for staleness. Otherwise a field with
/// `skip_deserializing` would be mistaken for a change of the type.
#[cold]
fn normalize_for_cache(entry: &'static Entry, start: usize, out: &mut Vec<u8>) {
    if state_of(entry).may_have_stale_results(entry)
        && let Some(again) = (entry.result_type.echo)(&out[start..], None)
    {
        out.truncate(start);
        out.extend_from_slice(&again);
    }
}
