//! Encodes and decodes vectors and slices of numbers ("rows") with a single memory copy, wherever
//! they are in a value.
//!
//! serde passes the numbers one by one, and stable Rust has no specialisation. But the serializer
//! and the deserializer do see the collection's type, so they recognise rows by their `TypeId`.
#![expect(unsafe_code, reason = "casts a generic type to the type that it was found to be")]

use std::any::{Any, TypeId, type_name};

use allhands_calls::platform::allocate_buffer;
use bytemuck::Pod;

use super::{
    F32, F64, I8, I16, I32, I64, I128, ROW_TAG_OFFSET, Tag, U8, U16, U32, U64, U128, write_varint,
};

const _: () = assert!(cfg!(target_endian = "little"), "numbers are copied as they are in memory");

/// Expands `$then!(type, tag)` for each type of number.
macro_rules! each_number {
    ($then:ident) => {
        each_number!($then: u8 U8, f64 F64, f32 F32, u64 U64, usize U64, i64 I64, isize I64, u32 U32, i32 I32,
            u16 U16, i16 I16, i8 I8, u128 U128, i128 I128)
    };
    ($then:ident: $($number:ident $tag:ident),*) => {{ $($then!($number, $tag);)* }};
}

/// The maximum size of a row's header, which is a tag and a count.
const HEADER_BYTES_MAX: usize = 11;

/// A vector or slice of numbers, borrowed as bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NumberRow<'a> {
    tag: Tag,
    count: usize,
    /// The name of the element type.
    pub(crate) number: &'static str,
    pub(crate) bytes: &'a [u8],
}

impl<'a> NumberRow<'a> {
    /// Borrows the numbers of `collection`. Returns `None` unless it is a `Vec`, a `&Vec` or a
    /// slice of a primitive number type.
    #[inline]
    pub(super) fn from_collection<C>(collection: &'a C) -> Option<Self> {
        // SAFETY: the pointer and the type id both come from `collection`, which is borrowed for
        // `'a`.
        unsafe { Self::from_raw(std::ptr::from_ref(collection).cast(), typeid::of::<C>()) }
    }

    /// Like [`from_collection`](Self::from_collection), for a value whose type is erased.
    pub(crate) fn from_any(value: &'a dyn Any) -> Option<Self> {
        // SAFETY: the pointer and the type id both come from `value`, which is borrowed for `'a`.
        unsafe { Self::from_raw(std::ptr::from_ref(value).cast(), value.type_id()) }
    }

    /// # Safety
    /// `value` must point to a value that is borrowed for `'a`, and whose type id is `kind` when
    /// lifetimes are ignored.
    #[inline]
    unsafe fn from_raw(value: *const (), kind: TypeId) -> Option<Self> {
        macro_rules! find {
            ($number:ident, $tag:ident) => {
                find!($number, $tag: &Vec<$number>, &[$number], Vec<$number>)
            };
            ($number:ident, $tag:ident: $($collection:ty),*) => {$(
                if kind == TypeId::of::<$collection>() {
                    // SAFETY: the `TypeId` shows that `value` has this type. Its only lifetime is
                    // that of a shared reference, which outlives `'a`.
                    let numbers: &'a $collection = unsafe { &*value.cast() };
                    let count = numbers.len();
                    let bytes = bytemuck::cast_slice(numbers);
                    return Some(Self { tag: $tag, count, number: stringify!($number), bytes });
                }
            )*};
        }
        each_number!(find);
        None
    }

    pub(super) fn write(self, out: &mut Vec<u8>) {
        out.reserve(HEADER_BYTES_MAX + self.bytes.len());
        out.push((self.tag + ROW_TAG_OFFSET) as u8);
        write_varint(out, self.count);
        out.extend_from_slice(self.bytes);
    }

    /// Encodes this row as a complete value, in a new buffer.
    pub(crate) fn encoded(self) -> Vec<u8> {
        let mut out = allocate_buffer(HEADER_BYTES_MAX + self.bytes.len());
        self.write(&mut out);
        out
    }

    /// The length of [`encoded`](Self::encoded).
    pub(crate) fn encoded_length(self) -> usize {
        1 + (self.count.max(1).ilog2() as usize / 7 + 1) + self.bytes.len()
    }
}

/// If `value` is a vector of numbers, moves its contents into a box, and leaves it empty.
pub(crate) fn take_number_vec(value: &mut dyn Any) -> Option<Box<dyn Any + Send + Sync>> {
    macro_rules! find {
        ($number:ident, $tag:ident) => {
            if let Some(vector) = value.downcast_mut::<Vec<$number>>() {
                return Some(Box::new(std::mem::take(vector)));
            }
        };
    }
    each_number!(find);
    None
}

/// If `value` is a number, passes its encoding to `write` and returns `true`. An optimised build
/// resolves the type test at compile time.
#[inline(always)]
pub(crate) fn write_number(value: &dyn Any, write: impl FnOnce(&[u8])) -> bool {
    macro_rules! find {
        ($number:ident, $tag:ident) => {
            if let Some(number) = value.downcast_ref::<$number>() {
                let mut bytes = [$tag as u8; 1 + size_of::<$number>()];
                bytes[1..].copy_from_slice(&number.to_le_bytes());
                write(&bytes);
                return true;
            }
        };
    }
    each_number!(find);
    false
}

/// Whether `T` is a vector of the number type `tag`, and `V` is serde's own visitor for it. A
/// custom visitor must not be bypassed, because it may do more than collect the numbers.
#[inline]
pub(super) fn is_plain_vec_visitor<V, T>(tag: Tag) -> bool {
    is_number_vec(typeid::of::<T>(), tag) && is_serde_visitor(type_name::<V>())
}

#[inline]
fn is_number_vec(kind: TypeId, tag: Tag) -> bool {
    macro_rules! find {
        ($number:ident, $tag:ident) => {
            if kind == TypeId::of::<Vec<$number>>() {
                return tag == $tag;
            }
        };
    }
    each_number!(find);
    false
}

#[inline]
fn is_serde_visitor(visitor: &str) -> bool {
    visitor.starts_with("serde_core::") || visitor.starts_with("serde::")
}

/// Replaces the contents of `vector` by the numbers in `bytes`. `T` must have passed
/// [`is_plain_vec_visitor`].
#[inline]
pub(super) fn fill_number_vec<T>(vector: &mut T, bytes: &[u8]) {
    // SAFETY: the pointer and the type id both come from `vector`, which is borrowed mutably.
    unsafe { fill_raw_vec(std::ptr::from_mut(vector).cast(), typeid::of::<T>(), bytes) }
}

/// # Safety
/// `vector` must point to a mutably borrowed value whose type id is `kind` when lifetimes are
/// ignored.
unsafe fn fill_raw_vec(vector: *mut (), kind: TypeId, bytes: &[u8]) {
    macro_rules! find {
        ($number:ident, $tag:ident) => {
            if kind == TypeId::of::<Vec<$number>>() {
                // SAFETY: the `TypeId` shows that `vector` has this type, which has no lifetimes.
                let vector: &mut Vec<$number> = unsafe { &mut *vector.cast() };
                *vector = numbers(bytes);
                return;
            }
        };
    }
    each_number!(find);
}

/// Copies possibly unaligned `bytes` into a new vector of numbers. The loop compiles to a plain
/// copy, without zeroing the memory first.
fn numbers<N: Pod>(bytes: &[u8]) -> Vec<N> {
    bytes.chunks_exact(size_of::<N>()).map(bytemuck::pod_read_unaligned).collect()
}
