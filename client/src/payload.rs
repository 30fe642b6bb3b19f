//! Encodes the user's arguments and results, one byte string each.
//!
//! * [`described`] is the current, self-describing format. [`released`] has the older formats, for
//!   data that earlier releases stored and for the Python extension.
//! * `arguments` holds the arguments of one call. [`arc_cache`] ensures that a large array behind
//!   an `Arc` is encoded only once.
//! * Cached calls are encoded a second time for their key, in a form that is never decoded:
//!   [`canonical`]. The key also has the [`shape`] of the result's type.
//! * [`locks`] and [`skipped`] notice what a value loses on its way.
//! * `detect_err` detects whether a result is an `Err`. `text` formats a value for messages.
//!
//! The cluster's own messages use `allhands_common::codec` instead.

mod arc_cache;
mod arg;
mod arguments;
pub(crate) mod canonical;
mod decoder;
mod described;
mod detect_err;
mod error;
pub(crate) mod handle;
pub(crate) mod locks;
mod released;
mod seen;
pub(crate) mod shape;
pub(crate) mod skipped;
mod text;

pub use allhands_calls::running::program::Codec;
pub(crate) use arc_cache::{clear_decoded, read as read_argument};
pub use arg::{Arg, to_borrow_use_allhands_borrowed_or_the_delayed_of_an_allhands_task};
pub use arguments::ArgWriter;
pub(crate) use arguments::Arguments;
pub(crate) use decoder::{Decoder, decoded_result};
pub(crate) use described::{
    Echo, collect_texts, compact_form_is_lossy, echo, register_echo, skip_fallbacks,
};
pub(crate) use detect_err::call_status_of;
pub use error::{ArgumentError, DecodeError, EncodeError};
pub(crate) use text::{
    arguments_text, array_display_text, error_text, format_with_stand_ins, is_decoded_for_display,
    value_text,
};

use std::any::type_name;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A closure that appends the encoding of one value, in any codec. A function that takes this
/// closure instead of the value is not generic, and so is compiled only once.
pub(crate) type EncodeFn<'a> = &'a dyn Fn(Codec, &mut Vec<u8>) -> Result<(), EncodeError>;

/// Wraps `value` in an [`EncodeFn`].
#[inline]
pub(crate) fn encoder<T: Serialize + ?Sized>(
    value: &T,
) -> impl Fn(Codec, &mut Vec<u8>) -> Result<(), EncodeError> {
    move |codec, out| encode(codec, value, out)
}

/// A closure that decodes one value, and stores it in a place that the closure's creator chose. It
/// is the counterpart of [`EncodeFn`].
pub(crate) type DecodeFn<'a> = &'a mut dyn FnMut(Codec, &[u8]) -> Result<(), DecodeError>;

/// Appends the encoding of `value` to `out`. After an error, `out` may end with a partial encoding.
///
/// # Errors
///
/// The value refuses to be serialised, or is nested too deeply.
#[inline]
pub(crate) fn encode<T: Serialize + ?Sized>(
    codec: Codec,
    value: &T,
    out: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    let written = match codec {
        Codec::Described => described::encode(value, out),
        Codec::Canonical => return canonical::encode(value, out),
        Codec::Bincode | Codec::Cbor => return released::encode(codec, value, out),
    };
    written.map_err(|cause| EncodeError::new(type_name::<T>(), &cause))
}

/// Decodes one value. Trailing bytes are an error.
///
/// # Errors
///
/// The bytes are not a `T`.
#[inline]
pub(crate) fn decode<T: DeserializeOwned>(codec: Codec, bytes: &[u8]) -> Result<T, DecodeError> {
    match codec {
        Codec::Described => decode_described(bytes, None),
        other => released::decode(other, bytes),
    }
}

/// [`decode`] for a type that also implements `Serialize`, so that the decoded value can be checked
/// by encoding it again.
#[inline]
pub(crate) fn decode_checked<T: Serialize + DeserializeOwned>(
    codec: Codec,
    bytes: &[u8],
) -> Result<T, DecodeError> {
    if codec == Codec::Described { decode_argument(codec, bytes) } else { decode(codec, bytes) }
}

/// Like [`decode`], for an argument. Arguments are always encoded by the same build that decodes
/// them.
#[inline]
pub(crate) fn decode_argument<T: Serialize + DeserializeOwned>(
    codec: Codec,
    bytes: &[u8],
) -> Result<T, DecodeError> {
    match codec {
        Codec::Described => decode_described(bytes, Some(echo::<T>)),
        _ => released::decode_bincode(bytes),
    }
}

#[inline]
fn decode_described<T: DeserializeOwned>(
    bytes: &[u8],
    echo: Option<Echo>,
) -> Result<T, DecodeError> {
    described::decode(bytes, echo).map_err(|cause| DecodeError::new(type_name::<T>(), &cause))
}

/// Like [`decode_argument`], for a value that is only shown, and so may lack a field.
pub(crate) fn decode_to_show<T: Serialize + DeserializeOwned>(
    codec: Codec,
    bytes: &[u8],
) -> Option<T> {
    match codec {
        Codec::Described => described::decode_lossily(bytes, Some(echo::<T>)).ok().map(|it| it.0),
        _ => released::decode_bincode(bytes).ok(),
    }
}

/// Whether a stored value still decodes as a `T`, without dropping or inventing any data.
pub(crate) fn decodes_losslessly<T: Serialize + DeserializeOwned>(
    codec: Codec,
    bytes: &[u8],
) -> bool {
    match codec {
        Codec::Described => {
            echo::<T>(bytes, None).is_some_and(|again| described::is_same_value(bytes, &again))
        }
        other => released::decodes_losslessly::<T>(other, bytes),
    }
}

#[cfg(test)]
mod tests;
