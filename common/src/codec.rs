//! Wraps bincode. Every message, log entry and snapshot is encoded through this module.
//!
//! bincode 2.0.1 is unmaintained (RUSTSEC-2025-0141). With its defaults, hostile bytes can abort or
//! spin the decoding process (measured, see `docs/decisions/`). Four rules prevent that: always set
//! a limit, use no recursive types, use no zero-sized element types, and refuse trailing bytes.
//! Bulk bytes never pass through the codec: see [`crate::bulk`].
//!
//! Integers have variable length, because messages consist mostly of small numbers.

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bincode::enc::write::{SizeWriter, Writer};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum memory that decoding one value may allocate, as bincode counts it. A frame's head is
/// at most 1 MiB on the wire, and a one-byte varint can grow to eight bytes in memory.
pub const DECODE_BYTES_MAX: usize = 16 << 20;

/// The allocation limit for decoding a snapshot of the replicated state. Snapshots are trusted and
/// checked against a digest, but bincode is never used without a limit.
pub const SNAPSHOT_BYTES_MAX: usize = 4 << 30;

/// A value that cannot be encoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot encode {what}: {reason}")]
pub struct EncodeError {
    what: &'static str,
    reason: String,
}

/// Bytes that do not decode. Retrying cannot help: the sender has another version, or the bytes
/// were damaged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode {what}: {reason}")]
pub struct DecodeError {
    what: &'static str,
    reason: String,
}

const fn config<const LIMIT: usize>() -> bincode::config::Configuration<
    bincode::config::LittleEndian,
    bincode::config::Varint,
    bincode::config::Limit<LIMIT>,
> {
    bincode::config::standard().with_limit::<LIMIT>()
}

/// Appends the encoding of `value` to `out`.
///
/// # Errors
/// When a `Serialize` of `T` fails.
pub fn encode<T: Serialize>(value: &T, out: &mut Vec<u8>) -> Result<(), EncodeError> {
    struct VecWriter<'a>(&'a mut Vec<u8>);
    impl Writer for VecWriter<'_> {
        fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
            self.0.extend_from_slice(bytes);
            Ok(())
        }
    }
    encode_into(value, VecWriter(out))
}

/// The length of the encoding of `value`.
///
/// # Errors
/// As [`encode`].
pub fn encoded_bytes<T: Serialize>(value: &T) -> Result<usize, EncodeError> {
    let mut counter = SizeWriter::default();
    encode_into(value, &mut counter).map(|()| counter.bytes_written)
}

fn encode_into<T: Serialize>(value: &T, writer: impl Writer) -> Result<(), EncodeError> {
    bincode::serde::encode_into_writer(value, writer, config::<DECODE_BYTES_MAX>()).map_err(
        |error| EncodeError { what: core::any::type_name::<T>(), reason: error.to_string() },
    )
}

/// Decodes a value that takes up all of `bytes`.
///
/// # Errors
/// When the bytes are not a `T`, need more than [`DECODE_BYTES_MAX`], or have trailing bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    decode_with_limit::<T, DECODE_BYTES_MAX>(bytes)
}

/// As [`decode`], for a value at the start of `bytes`. Also returns the rest.
///
/// # Errors
/// When the bytes do not begin with a `T`, or need more than [`DECODE_BYTES_MAX`].
pub fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), DecodeError> {
    let (value, consumed) =
        bincode::serde::decode_from_slice(bytes, config::<DECODE_BYTES_MAX>()).map_err(
            |error| DecodeError { what: core::any::type_name::<T>(), reason: error.to_string() },
        )?;
    Ok((value, &bytes[consumed..]))
}

/// As [`decode`], for a snapshot of the replicated state.
///
/// # Errors
/// As [`decode`], with [`SNAPSHOT_BYTES_MAX`].
pub fn decode_snapshot<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    decode_with_limit::<T, SNAPSHOT_BYTES_MAX>(bytes)
}

fn decode_with_limit<T: DeserializeOwned, const LIMIT: usize>(
    bytes: &[u8],
) -> Result<T, DecodeError> {
    let what = core::any::type_name::<T>();
    let (value, consumed) = bincode::serde::decode_from_slice(bytes, config::<LIMIT>())
        .map_err(|error| DecodeError { what, reason: error.to_string() })?;
    if consumed != bytes.len() {
        let reason =
            alloc::format!("{} unexpected bytes follow the encoded value", bytes.len() - consumed);
        return Err(DecodeError { what, reason });
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_round_trips() {
        let mut bytes = Vec::new();
        encode(&(7u64, Some("text".to_string())), &mut bytes).unwrap();
        assert_eq!(decode(&bytes), Ok((7u64, Some("text".to_string()))));
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        let mut bytes = Vec::new();
        let value = (1u8, 300u32, -1i64, true, "ab");
        encode(&value, &mut bytes).unwrap();
        assert_eq!(bytes, [1, 251, 44, 1, 1, 1, 2, b'a', b'b']);
        assert_eq!(encoded_bytes(&value), Ok(bytes.len()));
    }

    #[test]
    fn trailing_bytes_are_refused() {
        let error = decode::<u8>(&[1, 2]).unwrap_err();
        assert!(error.to_string().contains("1 unexpected bytes follow"), "{error}");
    }

    #[test]
    fn a_length_beyond_the_limit_is_refused_before_it_is_allocated() {
        let mut bytes = Vec::new();
        encode(&(1u64 << 40), &mut bytes).unwrap();
        assert!(decode::<Vec<u64>>(&bytes).is_err());
    }
}
