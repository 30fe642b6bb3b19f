//! Reads a value for a type that calls `deserialize_any`, or that requests another type than was
//! written.
//!
//! Such types are designed for serde_json, so they get what it would give them, except that `Some`
//! and the exact bits of floats are preserved.

use serde::de::{Deserializer, Error as _, Expected, Unexpected, Visitor};

use super::{Reader, Value, utf8};
use crate::payload::described::error::{Error, Result};
use crate::payload::described::parse::{Cursor, NAME, Parser, Part};
use crate::payload::described::{
    BYTES, CHAR, F32, F64, FALSE, I8, I128, MAP, NONE, SOME, TEXT, TRUE, TWO_FORMS, Tag, U8, U128,
    UNIT, UNIT_VARIANT, width,
};

/// A number in the widest type that every visitor takes.
#[derive(Debug, Clone, Copy)]
enum Number {
    Unsigned(u64),
    Negative(i64),
    Large(u128),
    LargeNegative(i128),
    Single(f32),
    Double(f64),
}

impl Number {
    fn from_bytes(tag: Tag, bytes: &[u8]) -> Option<Self> {
        let is_negative = (I8..=I128).contains(&tag) && *bytes.last()? >= 0x80;
        let mut wide = [if is_negative { 0xff } else { 0 }; 16];
        wide.get_mut(..bytes.len())?.copy_from_slice(bytes);
        let bits = u128::from_le_bytes(wide);
        Some(match tag {
            F32 => Self::Single(f32::from_bits(bits as u32)),
            F64 => Self::Double(f64::from_bits(bits as u64)),
            I8..=I128 if is_negative => Self::negative(bits.cast_signed()),
            U8..=U128 | I8..=I128 => u64::try_from(bits).map_or(Self::Large(bits), Self::Unsigned),
            _ => return None,
        })
    }

    fn negative(number: i128) -> Self {
        i64::try_from(number).map_or(Self::LargeNegative(number), Self::Negative)
    }

    fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        text.parse().map(Self::Unsigned).or_else(|_| text.parse().map(Self::negative)).ok()
    }
}

fn number(reader: &mut Reader<'_>, tag: Tag, expected: &dyn Expected) -> Result<Number> {
    let part = reader.parser.part(tag)?;
    let number = match part {
        Part::Leaf(TEXT, text) if reader.as_json && reader.is_key => Number::parse(text),
        Part::Leaf(tag, bytes) => Number::from_bytes(tag, bytes),
        _ => None,
    };
    number.ok_or_else(|| type_mismatch(&part, expected))
}

pub(super) fn decode_char(bytes: [u8; 4]) -> Result<char> {
    char::from_u32(u32::from_le_bytes(bytes)).ok_or_else(Error::damaged)
}

/// The string that serde_json writes for a value of another type: a `char`, a unit variant, or the
/// key of a map.
#[cold]
pub(super) fn as_text(reader: &mut Reader<'_>, tag: Tag) -> Result<String> {
    let part = reader.parser.part(tag)?;
    let text = match part {
        Part::Leaf(CHAR, bytes) => Some(decode_char(Cursor(bytes).array()?)?.to_string()),
        Part::Named(mut layout) if layout.kind == UNIT_VARIANT => {
            Some(utf8(layout.names.name()?)?.to_owned())
        }
        Part::Leaf(tag, bytes) if reader.as_json && reader.is_key => {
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

/// The error for the value with this tag, where a type has `expected` something else.
pub(super) fn unexpected(parser: &mut Parser<'_>, tag: Tag, expected: &dyn Expected) -> Error {
    parser.part(tag).map_or_else(|error| error, |part| type_mismatch(&part, expected))
}

fn type_mismatch(part: &Part<'_>, expected: &dyn Expected) -> Error {
    let found = match *part {
        Part::Leaf(TEXT | CHAR, _) => "a string",
        Part::Leaf(BYTES, _) => "bytes",
        Part::Leaf(FALSE | TRUE, _) => "a boolean",
        Part::Leaf(tag, _) if width(tag).is_some() => "a number",
        Part::Leaf(..) => "nothing",
        Part::Some | Part::TwoForms => "an option",
        Part::Items(_) => "a sequence",
        Part::Map(_) => "a map",
        Part::Named(layout) if layout.is_struct() => "a struct",
        Part::Named(_) => "a variant",
    };
    Error::invalid_type(Unexpected::Other(found), expected)
}

impl<'de> Value<'_, 'de> {
    #[inline(never)]
    pub(super) fn number<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match number(self.reader, self.tag, &visitor)? {
            Number::Unsigned(number) => visitor.visit_u64(number),
            Number::Negative(number) => visitor.visit_i64(number),
            Number::Large(number) => visitor.visit_u128(number),
            Number::LargeNegative(number) => visitor.visit_i128(number),
            Number::Single(number) => visitor.visit_f32(number),
            Number::Double(number) => visitor.visit_f64(number),
        }
    }

    pub(super) fn any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        let as_json = self.reader.as_json;
        // A caller that has not called `is_human_readable` is taken for serde's internal buffer,
        // which always reports itself as human-readable.
        let is_compact = self.queried_readable.get() || self.reader.is_compact;
        if as_json {
            self.peel()?;
        } else if self.tag == TWO_FORMS {
            self.tag = self.reader.select_form(self.tag, self.reader.is_readable || !is_compact)?;
        }
        match self.tag {
            UNIT => visitor.visit_unit(),
            NONE if as_json => visitor.visit_unit(),
            NONE | SOME => self.deserialize_option(visitor),
            FALSE | TRUE => self.deserialize_bool(visitor),
            CHAR if !as_json => self.deserialize_char(visitor),
            CHAR | TEXT | NAME => self.deserialize_str(visitor),
            // serde's buffer gets bytes as a sequence: an untagged enum would take them for a text.
            BYTES if is_compact => self.deserialize_bytes(visitor),
            MAP => self.deserialize_map(visitor),
            tag if width(tag).is_some() => self.number(visitor),
            tag => match self.reader.parser.layout_of(tag)? {
                Some(layout) if layout.kind == UNIT_VARIANT => self.deserialize_str(visitor),
                Some(_) => self.deserialize_map(visitor),
                None => self.deserialize_tuple(0, visitor),
            },
        }
    }
}
