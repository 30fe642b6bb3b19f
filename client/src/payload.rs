//! Encodes the user's arguments and results, one byte string each.
//!
//! Two codecs. bincode (fixed-size integers) is the default: it is as fast as memory and needs no
//! names. It also has no way to say "this field is missing", so a type with `skip_serializing_if`
//! would be read back wrong *without an error*; and it cannot answer a type that asks "what comes
//! next?" (`flatten`, `untagged`, `serde_json::Value`). The first kind is refused while it is encoded
//! ([`guard`]), the second is found by reading back ([`check_round_trip`]) and by asking the type
//! ([`shape`]). A function that bincode cannot serve uses CBOR, which names its fields.
//!
//! A long array behind an `Arc` is encoded only [`once`]. Cached calls are encoded a second time for their key, in a
//! form that is never decoded: [`canonical`].
//!
//! The cluster's own messages use `allhands_common::codec` instead.

mod arg;
mod arguments;
mod budget;
pub(crate) mod canonical;
mod decoder;
mod error;
mod failed;
mod guard;
pub(crate) mod handle;
mod numbers;
mod once;
mod row;
mod shape;
mod text;

pub use allhands_executor::program::Codec;
pub use arg::{Arg, to_borrow_put_allhands_task_on_the_function_and_call_its_delayed};
pub use arguments::ArgWriter;
pub(crate) use arguments::Arguments;
pub(crate) use decoder::{Decoder, result_of};
pub use error::{ArgumentError, DecodeError, EncodeError};
pub(crate) use failed::kind_status;
pub(crate) use once::{forget_what_was_read, read as read_argument};
pub(crate) use shape::{digest as shape_digest, needs_names};
pub(crate) use text::{
    arguments_text, error_text, is_only_shown, shown_array, stand_ins_text, value_text,
};

use std::any::type_name;

use bincode::config::{Configuration, Fixint, LittleEndian, standard};
use bincode::enc::write::Writer;
use guard::Guarded;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Appends one value in any codec. Code that takes this in place of the value is compiled once, here, and not for each of
/// the user's types.
pub(crate) type Encode<'a> = &'a dyn Fn(Codec, &mut Vec<u8>) -> Result<(), EncodeError>;

/// The [`Encode`] of `value`.
#[inline]
pub(crate) fn encoder<T: Serialize + ?Sized>(
    value: &T,
) -> impl Fn(Codec, &mut Vec<u8>) -> Result<(), EncodeError> {
    move |codec, out| encode(codec, value, out)
}

/// Decodes one value, and keeps it where its caller finds it. The counterpart of [`Encode`].
pub(crate) type Decode<'a> = &'a mut dyn FnMut(Codec, &[u8]) -> Result<(), DecodeError>;

const fn config() -> Configuration<LittleEndian, Fixint> {
    standard().with_fixed_int_encoding()
}

/// Appends `value` to `out`. After an error, `out` ends in garbage.
///
/// # Errors
///
/// The value refuses to be serialised, or the codec cannot represent it.
#[inline]
pub(crate) fn encode<T: Serialize + ?Sized>(
    codec: Codec,
    value: &T,
    out: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    match codec {
        Codec::Bincode => encode_bincode(value, Growing(out)),
        Codec::Cbor => encode_cbor(value, out),
        Codec::Canonical => canonical::encode(value, out),
    }
}

#[inline]
fn encode_bincode<T: Serialize + ?Sized, W: Writer>(
    value: &T,
    writer: W,
) -> Result<(), EncodeError> {
    match bincode::serde::encode_into_writer(Guarded(value), writer, config()) {
        Ok(()) => Ok(()),
        Err(cause) => Err(EncodeError::bincode(type_name::<T>(), cause)),
    }
}

#[cold]
fn encode_cbor<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) -> Result<(), EncodeError> {
    ciborium::into_writer(value, out).map_err(|cause| EncodeError::cbor(type_name::<T>(), cause))
}

struct Growing<'a>(&'a mut Vec<u8>);

impl Writer for Growing<'_> {
    #[inline(always)]
    fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// Reads one value, which must take all of `bytes`. Use it only for bytes from this program's own processes: claimed
/// lengths are not limited, so a result may be 100 MiB, a tree, a `Vec<()>`.
///
/// # Errors
///
/// The bytes are not a `T`.
#[inline]
pub(crate) fn decode<T: DeserializeOwned>(codec: Codec, bytes: &[u8]) -> Result<T, DecodeError> {
    match codec {
        Codec::Bincode => whole(bytes, bincode::serde::decode_from_slice(bytes, config())),
        Codec::Cbor => decode_cbor(bytes),
        Codec::Canonical => Err(DecodeError::unreadable(type_name::<T>())),
    }
}

/// Reads one value that came over the network. Allocations are bounded by the number of bytes received (see
/// [`budget`]). Elements that take no bytes (`Vec<()>`) are read for as long as the length says.
///
/// # Errors
///
/// The bytes are not a `T`, or claim a length far beyond their own.
pub(crate) fn decode_received<T: DeserializeOwned>(
    codec: Codec,
    bytes: &[u8],
) -> Result<T, DecodeError> {
    match codec {
        Codec::Bincode => whole(bytes, budget::decode(bytes)),
        Codec::Cbor => decode_cbor(bytes),
        Codec::Canonical => Err(DecodeError::unreadable(type_name::<T>())),
    }
}

#[inline]
fn whole<T>(
    bytes: &[u8],
    read: Result<(T, usize), bincode::error::DecodeError>,
) -> Result<T, DecodeError> {
    match read {
        Ok((value, used)) if used == bytes.len() => Ok(value),
        Ok((_, used)) => Err(DecodeError::left_over(type_name::<T>(), bytes.len() - used)),
        Err(cause) => Err(DecodeError::bincode(type_name::<T>(), cause)),
    }
}

#[cold]
fn decode_cbor<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let mut rest = bytes;
    let value = ciborium::from_reader(&mut rest)
        .map_err(|cause| DecodeError::cbor(type_name::<T>(), cause))?;
    match rest.len() {
        0 => Ok(value),
        left => Err(DecodeError::left_over(type_name::<T>(), left)),
    }
}

/// Checks that `bytes`, just encoded from a `T`, can be decoded. This finds a type that only *encodes* before anything
/// is sent.
///
/// # Errors
///
/// The bytes do not decode as a `T`.
pub(crate) fn check_round_trip<T: DeserializeOwned>(
    codec: Codec,
    bytes: &[u8],
) -> Result<(), DecodeError> {
    decode::<T>(codec, bytes).map(drop)
}

#[cfg(test)]
mod tests;
