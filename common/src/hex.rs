//! Bytes as hexadecimal text.

use alloc::string::String;
use alloc::vec::Vec;

use crate::path::PathBytes;

/// Encodes each byte as two hexadecimal digits.
pub fn encode(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect()
}

/// Reverses [`encode`]. Returns `None` if the digits are invalid.
pub fn decode(digits: &str) -> Option<Vec<u8>> {
    let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    (0..digits.len()).step_by(2).map(byte).collect()
}

/// Encodes a list of paths, separated by zero bytes, for the messages that have it as text.
pub fn encode_paths(paths: &[PathBytes]) -> String {
    encode(&paths.iter().map(PathBytes::as_bytes).collect::<Vec<_>>().join(&0))
}

/// Reverses [`encode_paths`]. Returns an empty list if the digits are invalid.
pub fn decode_paths(digits: &str) -> Vec<PathBytes> {
    let bytes = decode(digits).unwrap_or_default();
    let paths = bytes.split(|byte| *byte == 0).filter(|path| !path.is_empty());
    paths.map(PathBytes::from_bytes).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn bytes_that_are_not_utf8_round_trip() {
        let name = b"/old/caf\xe9\0";
        assert_eq!(super::decode(&super::encode(name)).as_deref(), Some(&name[..]));
    }
}
