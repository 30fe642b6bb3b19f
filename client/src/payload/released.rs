//! The codecs of releases up to 0.1.1: bincode, and CBOR for values that bincode cannot represent.
//! They are needed to read the cached results and detached jobs of those releases. The Python
//! extension also still uses bincode for its few types.

use std::any::type_name;

use bincode::config::{Configuration, Fixint, LittleEndian, standard};
use bincode::enc::write::Writer;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Codec, DecodeError, EncodeError, described};

const BINCODE_CONFIG: Configuration<LittleEndian, Fixint> = standard().with_fixed_int_encoding();

struct VecWriter<'a>(&'a mut Vec<u8>);

impl Writer for VecWriter<'_> {
    #[inline(always)]
    fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// Appends `value` in bincode. CBOR is only read: no new call uses it.
#[inline(never)]
pub(super) fn encode<T: Serialize + ?Sized>(
    codec: Codec,
    value: &T,
    out: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    debug_assert_eq!(codec, Codec::Bincode);
    bincode::serde::encode_into_writer(value, VecWriter(out), BINCODE_CONFIG)
        .map_err(|cause| bincode_encode_error(type_name::<T>(), cause))
}

#[inline(never)]
pub(super) fn decode<T: DeserializeOwned>(codec: Codec, bytes: &[u8]) -> Result<T, DecodeError> {
    if codec == Codec::Bincode {
        return decode_bincode(bytes);
    }
    let mut rest = bytes;
    let value = ciborium::from_reader(&mut rest);
    let value = value.map_err(|cause| cbor_decode_error(type_name::<T>(), cause))?;
    match rest.len() {
        0 => Ok(value),
        left => {
            Err(DecodeError::new(type_name::<T>(), &format_args!("{left} bytes are left over")))
        }
    }
}

#[inline(never)]
pub(super) fn decode_bincode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    described::decode_bincode(bytes).map_err(|cause| DecodeError::new(type_name::<T>(), &cause))
}

/// Whether decoding the value and encoding it again gives the same bytes. The order of the bytes is
/// ignored, because a `HashMap` has a different order each time it is decoded.
pub(super) fn decodes_losslessly<T: Serialize + DeserializeOwned>(
    codec: Codec,
    bytes: &[u8],
) -> bool {
    let Ok(value) = decode::<T>(codec, bytes) else { return false };
    let mut again = Vec::new();
    let is_written = match codec {
        Codec::Cbor => ciborium::into_writer(&value, &mut again).is_ok(),
        _ => encode(codec, &value, &mut again).is_ok(),
    };
    is_written && byte_histogram(bytes) == byte_histogram(&again)
}

fn byte_histogram(bytes: &[u8]) -> [usize; 256] {
    let mut counts = [0; 256];
    for byte in bytes {
        counts[usize::from(*byte)] += 1;
    }
    counts
}

// bincode and ciborium display their errors in `Debug` format, so these functions extract the plain
// message.

#[cold]
fn bincode_encode_error(
    type_name: &'static str,
    cause: bincode::error::EncodeError,
) -> EncodeError {
    match cause {
        bincode::error::EncodeError::OtherString(text) => EncodeError::new(type_name, &text),
        other => EncodeError::new(type_name, &other),
    }
}

#[cold]
fn cbor_decode_error(
    type_name: &'static str,
    cause: ciborium::de::Error<std::io::Error>,
) -> DecodeError {
    match cause {
        ciborium::de::Error::Semantic(_, text) => DecodeError::new(type_name, &text),
        other => DecodeError::new(type_name, &other),
    }
}
