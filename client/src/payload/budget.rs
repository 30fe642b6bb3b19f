//! Reading results that came over the network.
//!
//! bincode reads a string by allocating the length that the bytes claim, so eight hostile bytes could ask for all
//! memory. bincode's limit prevents that, but it is a const generic. So there are three size classes, and the smallest
//! one that fits the received length is used. A limit is four times its class, because bincode counts a `char` as four
//! bytes. (Sequences need no limit: serde allocates at most 1 MiB ahead of the elements that are really there.)

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use bincode::error::DecodeError;
use serde::de::DeserializeOwned;

/// Most results are smaller than this. A finer class would save little.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// Results that travel inline.
const MEDIUM_BYTES_MAX: usize = 16 << 20;
/// The longest byte string: offsets are `u32`.
const LARGE_BYTES_MAX: usize = u32::MAX as usize;

const fn limited<const BYTES: usize>() -> Configuration<LittleEndian, Fixint, Limit<BYTES>> {
    super::config().with_limit::<BYTES>()
}

/// Reads a `T` from the front of `bytes`. Also returns the number of bytes read.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), DecodeError> {
    use bincode::serde::decode_from_slice as read;
    match bytes.len() {
        length if length <= SMALL_BYTES_MAX => read(bytes, limited::<{ 4 * SMALL_BYTES_MAX }>()),
        length if length <= MEDIUM_BYTES_MAX => read(bytes, limited::<{ 4 * MEDIUM_BYTES_MAX }>()),
        length if length <= LARGE_BYTES_MAX => read(bytes, limited::<{ 4 * LARGE_BYTES_MAX }>()),
        _ => Err(DecodeError::LimitExceeded),
    }
}

#[cfg(test)]
mod tests {
    use crate::payload::{Codec, decode_received, encode};

    #[test]
    fn forged_length_prefix_causes_no_large_allocation() {
        for claimed in [1u64 << 20, 1 << 40, 1 << 60, u64::MAX] {
            let bytes = claimed.to_le_bytes();
            decode_received::<String>(Codec::Bincode, &bytes).unwrap_err();
            decode_received::<Vec<u64>>(Codec::Bincode, &bytes).unwrap_err();
            decode_received::<Vec<String>>(Codec::Bincode, &bytes).unwrap_err();
        }
    }

    #[test]
    fn valid_values_of_any_size_decode_within_the_allocation_limit() {
        for length in [3usize, 63 << 10, 70 << 10, 17 << 20] {
            let value = "ä".repeat(length / 2);
            let mut bytes = Vec::new();
            encode(Codec::Bincode, &value, &mut bytes).unwrap();
            assert_eq!(decode_received::<String>(Codec::Bincode, &bytes).unwrap(), value);
        }
        let letters = vec!['x'; 60_000];
        let mut bytes = Vec::new();
        encode(Codec::Bincode, &letters, &mut bytes).unwrap();
        assert_eq!(decode_received::<Vec<char>>(Codec::Bincode, &bytes).unwrap(), letters);
    }
}
