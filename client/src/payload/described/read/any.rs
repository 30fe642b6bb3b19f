//! Reads a value for a type that calls `deserialize_any`, or that requests another type than was
//! written.
//!
//! Such types are usually designed for serde_json, so values are presented as serde_json would
//! present them. The exceptions are `Some` and the exact bits of floats, which are preserved.

use serde::de::{Deserializer, Error as _, Expected, Unexpected, Visitor};

use super::{Ambiguity, Reader, Value, parse_utf8};
use crate::payload::described::error::{Error, Result};
use crate::payload::described::parse::{Cursor, NAME_TAG, Parser, ValueHeader};
use crate::payload::described::{
    BYTES, CHAR, COMPACT_AND_READABLE, F32, F64, FALSE, I8, I128, MAP, NONE, SOME, TEXT, TRUE, Tag,
    U8, U128, UNIT, UNIT_VARIANT, number_width,
};

/// A decoded number. Integers are widened to 64 bits, which every visitor accepts, or to 128 bits
/// if they need more.
#[derive(Debug, Clone, Copy)]
enum Number {
    Unsigned(u64),
    Negative(i64),
    Unsigned128(u128),
    Negative128(i128),
    Float32(f32),
    Float64(f64),
}

impl Number {
    fn from_bytes(tag: Tag, bytes: &[u8]) -> Option<Self> {
        let is_negative = (I8..=I128).contains(&tag) && *bytes.last()? >= 0x80;
        let mut wide = [if is_negative { 0xff } else { 0 }; 16];
        wide.get_mut(..bytes.len())?.copy_from_slice(bytes);
        let bits = u128::from_le_bytes(wide);
        Some(match tag {
            F32 => Self::Float32(f32::from_bits(bits as u32)),
            F64 => Self::Float64(f64::from_bits(bits as u64)),
            I8..=I128 if is_negative => Self::negative(bits.cast_signed()),
            U8..=U128 | I8..=I128 => {
                u64::try_from(bits).map_or(Self::Unsigned128(bits), Self::Unsigned)
            }
            _ => return None,
        })
    }

    fn negative(number: i128) -> Self {
        i64::try_from(number).map_or(Self::Negative128(number), Self::Negative)
    }

    fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        text.parse().map(Self::Unsigned).or_else(|_| text.parse().map(Self::negative)).ok()
    }
}

fn read_number(reader: &mut Reader<'_>, tag: Tag, expected: &dyn Expected) -> Result<Number> {
    let part = reader.parser.read_header(tag)?;
    let number = match part {
        ValueHeader::Leaf(TEXT, text) if reader.as_json && reader.is_reading_map_key => {
            Number::parse(text)
        }
        ValueHeader::Leaf(tag, bytes) => Number::from_bytes(tag, bytes),
        _ => None,
    };
    number.ok_or_else(|| type_mismatch(&part, expected))
}

pub(super) fn decode_char(bytes: [u8; 4]) -> Result<char> {
    char::from_u32(u32::from_le_bytes(bytes)).ok_or_else(Error::malformed)
}

/// Reads a `char`, a unit variant or a map key, and converts it to the string that serde_json would
/// have written.
#[cold]
pub(super) fn read_as_string(reader: &mut Reader<'_>, tag: Tag) -> Result<String> {
    let part = reader.parser.read_header(tag)?;
    let text = match part {
        ValueHeader::Leaf(CHAR, bytes) => Some(decode_char(Cursor(bytes).array()?)?.to_string()),
        ValueHeader::StructOrVariant(mut layout) if layout.kind == UNIT_VARIANT => {
            Some(parse_utf8(layout.names.read_name()?)?.to_owned())
        }
        ValueHeader::Leaf(tag, bytes) if reader.as_json && reader.is_reading_map_key => {
            match Number::from_bytes(tag, bytes) {
                Some(Number::Unsigned(number)) => Some(number.to_string()),
                Some(Number::Negative(number)) => Some(number.to_string()),
                _ => matches!(tag, FALSE | TRUE).then(|| (tag == TRUE).to_string()),
            }
        }
        _ => None,
    };
    text.ok_or_else(|| type_mismatch(&part, &"a string"))
}

/// Builds the error for a value with this tag when the visitor has `expected` another type.
pub(super) fn unexpected_type_error(
    parser: &mut Parser<'_>,
    tag: Tag,
    expected: &dyn Expected,
) -> Error {
    parser.read_header(tag).map_or_else(|error| error, |part| type_mismatch(&part, expected))
}

fn type_mismatch(part: &ValueHeader<'_>, expected: &dyn Expected) -> Error {
    let found = match *part {
        ValueHeader::Leaf(TEXT | CHAR, _) => "a string",
        ValueHeader::Leaf(BYTES, _) => "bytes",
        ValueHeader::Leaf(FALSE | TRUE, _) => "a boolean",
        ValueHeader::Leaf(tag, _) if number_width(tag).is_some() => "a number",
        ValueHeader::Leaf(..) => "nothing",
        ValueHeader::Some | ValueHeader::CompactAndReadable => "an option",
        ValueHeader::Sequence(_) => "a sequence",
        ValueHeader::Map(_) => "a map",
        ValueHeader::StructOrVariant(layout) if layout.is_struct() => "a struct",
        ValueHeader::StructOrVariant(_) => "a variant",
    };
    Error::invalid_type(Unexpected::Other(found), expected)
}

impl<'de> Value<'_, 'de> {
    #[inline(never)]
    pub(super) fn number<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match read_number(self.reader, self.tag, &visitor)? {
            Number::Unsigned(number) => visitor.visit_u64(number),
            Number::Negative(number) => visitor.visit_i64(number),
            Number::Unsigned128(number) => visitor.visit_u128(number),
            Number::Negative128(number) => visitor.visit_i128(number),
            Number::Float32(number) => visitor.visit_f32(number),
            Number::Float64(number) => visitor.visit_f64(number),
        }
    }

    pub(super) fn visit_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        let as_json = self.reader.as_json;
        // If the caller has not called `is_human_readable`, assume that it is serde's internal
        // buffer. That buffer always claims to be human-readable, so it needs the readable form.
        let is_compact = self.asked_human_readable.get() || self.reader.forces_compact_form;
        if as_json {
            self.peel()?;
        } else if self.tag == COMPACT_AND_READABLE {
            self.tag = self
                .reader
                .select_form(self.tag, self.reader.forces_readable_form || !is_compact)?;
        }
        if matches!(self.tag, NONE | SOME | CHAR) {
            self.reader.ambiguity = self.reader.ambiguity.max(Ambiguity::UnlikeJson);
        }
        let next = self.reader.parser.rest.0.first().copied().map(Tag::from);
        if self.reader.has_bare_options
            && self.tag == SOME
            && !matches!(next, Some(NONE | SOME | UNIT | COMPACT_AND_READABLE))
        {
            self.tag = self.reader.parser.read_tag()?;
        }
        match self.tag {
            UNIT => visitor.visit_unit(),
            NONE if as_json => visitor.visit_unit(),
            NONE | SOME => self.deserialize_option(visitor),
            FALSE | TRUE => self.deserialize_bool(visitor),
            CHAR if !as_json => self.deserialize_char(visitor),
            CHAR | TEXT | NAME_TAG => self.deserialize_str(visitor),
            // serde's internal buffer skips this arm, and gets bytes as a sequence. Otherwise an
            // untagged enum would mistake the bytes for a string.
            BYTES if is_compact => self.deserialize_bytes(visitor),
            MAP => self.deserialize_map(visitor),
            tag if number_width(tag).is_some() => self.number(visitor),
            tag => match self.reader.parser.try_layout(tag)? {
                Some(layout) if layout.kind == UNIT_VARIANT => self.deserialize_str(visitor),
                Some(_) => self.deserialize_map(visitor),
                None => self.deserialize_tuple(0, visitor),
            },
        }
    }
}
