//! Vectors of numbers ("rows"), whose memory is also their encoding. A long row that a call owns is encoded only when
//! the call is sent, so never on a cache hit.

use std::any::Any;

use allhands_store::room::room_for;
use serde::Serialize;

use super::{Codec, encode};

/// A vector of numbers.
pub(super) trait Row: Send + Sync {
    /// Encodes the vector, which takes `length` bytes.
    fn write(&self, length: usize) -> Vec<u8>;
}

impl<T: Serialize + Send + Sync> Row for Vec<T> {
    fn write(&self, length: usize) -> Vec<u8> {
        let mut bytes = room_for(length);
        let written = encode(Codec::Bincode, self, &mut bytes);
        debug_assert!(written.is_ok() && bytes.len() == length, "numbers can always be written");
        bytes
    }
}

/// If the value is a vector of numbers, returns `$found(vector, name of the number type)`.
macro_rules! rows {
    ($value:ident.$downcast:ident, $found:ident) => {
        rows!($value.$downcast, $found; u8 => "u8", u16 => "u16", u32 => "u32", u64 => "u64", usize => "u64",
            i8 => "i8", i16 => "i16", i32 => "i32", i64 => "i64", isize => "i64", f32 => "f32", f64 => "f64")
    };
    ($value:ident.$downcast:ident, $found:ident; $($number:ty => $name:literal),*) => {$(
        if let Some(row) = $value.$downcast::<Vec<$number>>() {
            return Some($found(row, $name));
        }
    )*};
}

/// Whether numbers have the same layout in memory as in bincode.
const AS_WRITTEN: bool = cfg!(all(target_endian = "little", target_pointer_width = "64"));

/// The element type's name and the bytes of `value`, if it is a vector of numbers.
#[inline]
pub(super) fn bytes_of<T: 'static>(value: &T) -> Option<(&'static str, &[u8])> {
    fn found<'a, N: bytemuck::NoUninit>(
        row: &'a [N],
        name: &'static str,
    ) -> (&'static str, &'a [u8]) {
        (name, bytemuck::cast_slice(row))
    }
    if !AS_WRITTEN {
        return None;
    }
    let value: &dyn Any = value;
    rows!(value.downcast_ref, found);
    None
}

/// Boxes `value`, if it is a vector of numbers.
pub(super) fn take<T: 'static>(value: T) -> Option<Box<dyn Row>> {
    fn found<N: Serialize + Send + Sync + 'static>(row: &mut Vec<N>, _: &str) -> Box<dyn Row> {
        Box::new(std::mem::take(row))
    }
    let mut value = value;
    let value: &mut dyn Any = &mut value;
    rows!(value.downcast_mut, found);
    None
}

/// The encoded length of a vector with these bytes.
pub(super) const fn written_length(bytes: &[u8]) -> usize {
    size_of::<u64>() + bytes.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_is_its_bytes_and_is_written_like_any_vector() {
        let row = vec![1.5f64, -2.0, f64::NAN];
        let (name, bytes) = bytes_of(&row).unwrap();
        assert_eq!((name, bytes.len()), ("f64", 24));
        let mut written = Vec::new();
        encode(Codec::Bincode, &row, &mut written).unwrap();
        assert_eq!(written.len(), written_length(bytes));
        assert_eq!(take(row).unwrap().write(written.len()), written);
        assert!(
            bytes_of(&vec![true]).is_none() && take("text").is_none() && bytes_of(&7u8).is_none()
        );
    }
}
