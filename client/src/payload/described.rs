//! The encoding of users' values. It describes itself, has all of serde's data model, and knows fields and variants by name.
//!
//! ```text
//! encoding  value | table, if the value has a struct or a variant other than `Ok` and `Err`
//! value     tag u8 | what the tag says
//! table     layout... | their length: u8, or from 255 bytes on u32 and `ff`
//! layout    kind u8 | count of fields, or index of the variant | count of bytes | name...
//! name      count of bytes | UTF-8
//! ```
//! Numbers are little-endian, and counts are LEB128. A newtype is written as its content. A struct or variant has the number of
//! its layout for a tag, so each name is written once. Cached results keep these bytes: only add tags.
//!
//! * `write` and `read` are the serializer and the deserializer. `names` builds the table, and `parse` takes bytes apart.
//! * `rows` moves vectors of numbers in bulk. `depth` finds a stack for deeply nested values.
//! * `reading` decides how to read a type whose `Serialize` and `Deserialize` are no mirror images. `compare`, `transcode`
//!   and `positional` serve it.
//!
//! `docs/decisions/0029-one-encoding-for-values.md` says why this is not a library.

mod compare;
mod depth;
mod error;
mod names;
mod parse;
mod positional;
mod read;
mod fallback;
pub(super) mod rows;
mod transcode;
mod write;

pub(super) use compare::is_same;
pub(super) use depth::with_stack;
pub(super) use positional::decode as decode_bincode;
pub(crate) use fallback::{Echo, decode, echo, skip_fallbacks, compact_form_is_lossy, register_echo};
pub(super) use write::encode;

/// A tag. Beyond a byte there are layouts with high numbers, and what the reader makes up.
type Tag = u32;

const UNIT: Tag = 0x00;
const FALSE: Tag = 0x01;
const TRUE: Tag = 0x02;
const NONE: Tag = 0x03;
/// A value follows.
const SOME: Tag = 0x04;
/// A `u32` follows.
const CHAR: Tag = 0x05;
/// A count follows, and so many bytes.
const TEXT: Tag = 0x06;
const BYTES: Tag = 0x07;
/// A count follows, and so many values.
const SEQUENCE: Tag = 0x08;
const TUPLE: Tag = 0x09;
/// A count follows, and so many keys and values in turn.
const MAP: Tag = 0x0a;
/// A value follows. These two variants are so common that they need no table.
const OK: Tag = 0x0b;
const ERR: Tag = 0x0c;
/// Stands for a field that `skip_serializing_if` has left out.
const GAP: Tag = 0x0d;
/// Two values follow: what a type that asks `is_human_readable` writes for `false`, and for `true`.
const TWO_FORMS: Tag = 0x0e;
/// The number of a layout follows, as a count.
const FAR_LAYOUT: Tag = 0x0f;

/// The number follows.
const U8: Tag = 0x10;
const U16: Tag = 0x11;
const U32: Tag = 0x12;
const U64: Tag = 0x13;
const U128: Tag = 0x14;
const I8: Tag = 0x15;
const I16: Tag = 0x16;
const I32: Tag = 0x17;
const I64: Tag = 0x18;
const I128: Tag = 0x19;
const F32: Tag = 0x1a;
const F64: Tag = 0x1b;

/// Added to the tag of a number: a *row*. A count follows, and so many numbers without tags.
const ROW: Tag = 0x10;
const TUPLE_ROW: Tag = 0x20;

/// Added to the number of a layout. The values of the fields follow, or the content of the variant.
const LAYOUT: Tag = 0x40;

/// The kinds of layout.
const STRUCT: u8 = 0;
const STRUCT_WITH_GAPS: u8 = 1;
const UNIT_VARIANT: u8 = 2;
const VARIANT: u8 = 3;

/// The longest name. One byte can stand for a name, so this bounds how far a value grows when it is read.
const NAME_BYTES_MAX: usize = 1 << 10;

/// The size of the number with this tag, if it is one.
#[inline]
const fn width(tag: Tag) -> Option<usize> {
    match tag {
        U8 | I8 => Some(1),
        U16 | I16 => Some(2),
        U32 | I32 | F32 => Some(4),
        U64 | I64 | F64 => Some(8),
        U128 | I128 => Some(16),
        _ => None,
    }
}

#[inline]
fn put_count(out: &mut Vec<u8>, mut count: usize) {
    while count >= 0x80 {
        out.push(count as u8 | 0x80);
        count >>= 7;
    }
    out.push(count as u8);
}

#[cfg(test)]
mod tests;
