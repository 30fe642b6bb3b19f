//! A defensive deserializer for bincode's format, with fixed-size integers.
//!
//! The input may have been written for a different type. On such input, bincode's own decoder could
//! allocate any length that the bytes claim, count to 2^64 for a `Vec<()>`, or overflow the stack.

use serde::de::value::U32Deserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use super::depth::{self, DepthBudget};
use super::error::{Error, Result};
use super::parse::Cursor;

/// Decodes one value that bincode has written. Trailing bytes are an error.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let mut value = None;
    depth::with_enough_stack(&mut |levels| {
        let mut reader = BincodeReader::new(bytes, levels, u32::MAX as usize);
        let done = T::deserialize(&mut reader).map(|read| value = Some(read));
        reader.finish(done)
    })?;
    value.ok_or_else(Error::malformed)
}

#[derive(Debug)]
pub(super) struct BincodeReader<'de> {
    rest: Cursor<'de>,
    depth_budget: DepthBudget,
    /// How many more elements all collections together may have. The input's length is no limit,
    /// because an element may take no bytes.
    elements_left: usize,
}

impl<'de> BincodeReader<'de> {
    pub(super) const fn new(
        bytes: &'de [u8],
        depth_budget: DepthBudget,
        elements_left: usize,
    ) -> Self {
        Self { rest: Cursor(bytes), depth_budget, elements_left }
    }

    /// Returns the result `done`, or an error if the value was too deep or bytes are left over.
    pub(super) fn finish(&self, done: Result<()>) -> Result<()> {
        if self.depth_budget.is_exceeded() {
            return Err(Error::too_deep());
        }
        done.and_then(|()| if self.rest.0.is_empty() { Ok(()) } else { Err(Error::malformed()) })
    }

    fn read_length(&mut self) -> Result<usize> {
        self.rest.array().map(usize::from_le_bytes)
    }

    fn read_element_count(&mut self) -> Result<usize> {
        let count = self.read_length()?;
        self.elements_left = self.elements_left.checked_sub(count).ok_or_else(Error::malformed)?;
        Ok(count)
    }

    fn read_string(&mut self) -> Result<&'de [u8]> {
        let length = self.read_length()?;
        self.rest.take(length)
    }

    fn read_bool(&mut self) -> Result<bool> {
        match self.rest.array()? {
            [flag @ (0 | 1)] => Ok(flag == 1),
            _ => Err(Error::malformed()),
        }
    }

    fn read_char(&mut self) -> Result<char> {
        let front = &self.rest.0[..self.rest.0.len().min(size_of::<char>())];
        let letter = front.utf8_chunks().next().and_then(|chunk| chunk.valid().chars().next());
        let letter = letter.ok_or_else(Error::malformed)?;
        self.rest.take(letter.len_utf8()).map(|_| letter)
    }

    fn read_nested<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.depth_budget.enter()?;
        let value = read(self)?;
        self.depth_budget.leave();
        Ok(value)
    }
}

macro_rules! numbers {
    ($($method:ident, $visit:ident: $type:ident;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            visitor.$visit($type::from_le_bytes(self.rest.array()?))
        }
    )*};
}

/// Defines methods that ignore their extra arguments, and forward to another method.
macro_rules! forward_methods {
    ($($method:ident($($unused:ty),*) => $other:ident;)*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $unused,)* visitor: V) -> Result<V::Value> {
            self.$other(visitor)
        }
    )*};
}

type Name = &'static str;

impl<'de> Deserializer<'de> for &mut BincodeReader<'de> {
    type Error = Error;

    numbers! {
        deserialize_u8, visit_u8: u8; deserialize_u16, visit_u16: u16;
        deserialize_u32, visit_u32: u32; deserialize_u64, visit_u64: u64;
        deserialize_i8, visit_i8: i8; deserialize_i16, visit_i16: i16;
        deserialize_i32, visit_i32: i32; deserialize_i64, visit_i64: i64;
        deserialize_u128, visit_u128: u128; deserialize_i128, visit_i128: i128;
        deserialize_f32, visit_f32: f32; deserialize_f64, visit_f64: f64;
    }

    forward_methods! {
        deserialize_string() => deserialize_str;
        deserialize_byte_buf() => deserialize_bytes;
        deserialize_unit_struct(Name) => deserialize_unit;
        deserialize_identifier() => deserialize_any;
        deserialize_ignored_any() => deserialize_any;
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value> {
        Err(Error::from_message(&"the value is in bincode, and the type needs names"))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_bool(self.read_bool()?)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_char(self.read_char()?)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let text = std::str::from_utf8(self.read_string()?).map_err(|_| Error::malformed())?;
        visitor.visit_string(text.to_owned())
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_byte_buf(self.read_string()?.to_vec())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.read_bool()? {
            self.read_nested(|it| visitor.visit_some(it))
        } else {
            visitor.visit_none()
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: Name, visitor: V) -> Result<V::Value> {
        self.read_nested(|it| visitor.visit_newtype_struct(it))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let count = self.read_element_count()?;
        self.deserialize_tuple(count, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, remaining: usize, visitor: V) -> Result<V::Value> {
        self.read_nested(|reader| visitor.visit_seq(CountedAccess { reader, remaining }))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: Name,
        count: usize,
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_tuple(count, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let remaining = self.read_element_count()?;
        self.read_nested(|reader| visitor.visit_map(CountedAccess { reader, remaining }))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: Name,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: Name,
        _: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_enum(self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Gives a visitor a known number of sequence elements or map entries.
struct CountedAccess<'a, 'de> {
    reader: &'a mut BincodeReader<'de>,
    remaining: usize,
}

impl<'de> SeqAccess<'de> for CountedAccess<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        let Some(left) = self.remaining.checked_sub(1) else { return Ok(None) };
        self.remaining = left;
        seed.deserialize(&mut *self.reader).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.remaining.min(self.reader.rest.0.len()))
    }
}

impl<'de> MapAccess<'de> for CountedAccess<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.reader)
    }
}

impl<'de> EnumAccess<'de> for &mut BincodeReader<'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        let index = U32Deserializer::<Error>::new(u32::from_le_bytes(self.rest.array()?));
        Ok((seed.deserialize(index)?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut BincodeReader<'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        self.read_nested(|it| seed.deserialize(it))
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_tuple(count, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_tuple(fields.len(), visitor)
    }
}
