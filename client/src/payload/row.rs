//! Vectors of numbers ("rows"), whose memory is also their encoding. A long row that a call owns is encoded only when
//! the call is sent, so never on a cache hit.

use std::any::{Any, TypeId};

use allhands_store::room::room_for;
use bytemuck::NoUninit;

/// A vector of numbers.
pub(super) trait Row: Send + Sync {
    /// Encodes the vector as bincode does.
    fn write(&self) -> Vec<u8>;
}

impl<N: NoUninit + Send + Sync> Row for Vec<N> {
    fn write(&self) -> Vec<u8> {
        let numbers = bytemuck::cast_slice(self);
        let mut bytes = room_for(written_length(numbers));
        bytes.extend_from_slice(&(self.len() as u64).to_le_bytes());
        bytes.extend_from_slice(numbers);
        bytes
    }
}

/// If the value is a vector of numbers, returns `$found(vector, name of the number type)`.
macro_rules! rows {
    ($value:ident.$downcast:ident, $found:ident) => {
        rows!($value.$downcast, $found; u8 => "u8", u16 => "u16", u32 => "u32", u64 => "u64", usize => "u64",
            i8 => "i8", i16 => "i16", i32 => "i32", i64 => "i64", isize => "i64", f32 => "f32", f64 => "f64")
    };
    ($value:ident.$downcast:ident, $found:ident; $($number:ty => $name:literal),*) => {let kind = (*$value).type_id(); $(
        if kind == TypeId::of::<Vec<$number>>() {
            return Some($found($value.$downcast::<Vec<$number>>()?, $name));
        }
    )*};
}

/// Whether numbers have the same layout in memory as in bincode.
const AS_WRITTEN: bool = cfg!(all(target_endian = "little", target_pointer_width = "64"));

/// The element type's name and the bytes of `value`, if it is a vector of numbers.
pub(super) fn bytes_of(value: &dyn Any) -> Option<(&'static str, &[u8])> {
    fn found<'a, N: NoUninit>(row: &'a [N], name: &'static str) -> (&'static str, &'a [u8]) {
        (name, bytemuck::cast_slice(row))
    }
    if !AS_WRITTEN {
        return None;
    }
    rows!(value.downcast_ref, found);
    None
}

/// Takes the numbers out of `value`, if it is a vector of them.
pub(super) fn take(value: &mut dyn Any) -> Option<Box<dyn Row>> {
    fn found<N: NoUninit + Send + Sync>(row: &mut Vec<N>, _: &str) -> Box<dyn Row> {
        Box::new(std::mem::take(row))
    }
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
    use crate::payload::{Codec, encode};

    #[test]
    fn fast_path_for_numeric_vectors_writes_the_same_bytes_as_bincode() {
        let mut row = vec![1.5f64, -2.0, f64::NAN];
        let (name, bytes) = bytes_of(&row).unwrap();
        assert_eq!((name, bytes.len()), ("f64", 24));
        let mut written = Vec::new();
        encode(Codec::Bincode, &row, &mut written).unwrap();
        assert_eq!(written.len(), written_length(bytes));
        assert_eq!(take(&mut row).unwrap().write(), written);
        assert!(
            bytes_of(&vec![true]).is_none()
                && take(&mut "text").is_none()
                && bytes_of(&7u8).is_none()
        );
    }
}
