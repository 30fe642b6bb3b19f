//! Rejects, during encoding, values that bincode would read back as something else.
//!
//! [`Guarded`] wraps a value and each value inside it. Scalars go straight to the inner serializer, so they cost
//! nothing. Two things are rejected: a skipped field (`skip_serializing_if`, which the derive reports to the
//! serializer), and a sequence or map whose length is not known in advance (`flatten`).

use std::any::type_name;

use serde::ser::{
    Error as _, Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant,
    SerializeTuple, SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

use super::canonical::array::Number;
use super::numbers::{Fill, filler};

/// Shorter arrays of numbers are written element by element.
const ROW_MIN: usize = 64;

/// The buffer through which numbers are copied. A loop that only copies can be vectorised.
const ROOM_BYTES: usize = 4096;

/// A value that serialises itself through the guard.
pub(super) struct Guarded<'a, T: ?Sized>(pub(super) &'a T);

impl<T: Serialize + ?Sized> Serialize for Guarded<'_, T> {
    #[inline(always)]
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Guard(serializer))
    }
}

struct Guard<S>(S);

/// A compound value being written. `of` names the struct or variant for the error.
struct GuardedCompound<S> {
    inner: S,
    of: &'static str,
}

#[cold]
fn unknown_length<E: serde::ser::Error>(what: &str) -> E {
    E::custom(format_args!(
        "the value has a {what} of unknown length (`#[serde(flatten)]`, or an iterator), which \
         bincode cannot represent: put #[task(codec = \"cbor\")] on the function"
    ))
}

#[cold]
fn left_out<E: serde::ser::Error>(of: &str, field: &str) -> E {
    E::custom(format_args!(
        "field `{field}` of `{of}` is left out (`#[serde(skip_serializing_if)]`), and bincode would \
         read the next field in its place: put #[task(codec = \"cbor\")] on the function"
    ))
}

macro_rules! scalars {
    ($($method:ident: $type:ty,)*) => {$(
        #[inline(always)]
        fn $method(self, v: $type) -> Result<S::Ok, S::Error> {
            self.0.$method(v)
        }
    )*};
}

impl<S: Serializer> Serializer for Guard<S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeSeq = GuardedCompound<S::SerializeSeq>;
    type SerializeTuple = GuardedCompound<S::SerializeTuple>;
    type SerializeTupleStruct = GuardedCompound<S::SerializeTupleStruct>;
    type SerializeTupleVariant = GuardedCompound<S::SerializeTupleVariant>;
    type SerializeMap = GuardedCompound<S::SerializeMap>;
    type SerializeStruct = GuardedCompound<S::SerializeStruct>;
    type SerializeStructVariant = GuardedCompound<S::SerializeStructVariant>;

    scalars! {
        serialize_bool: bool, serialize_char: char, serialize_str: &str, serialize_bytes: &[u8],
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64,
        serialize_i128: i128, serialize_u8: u8, serialize_u16: u16, serialize_u32: u32,
        serialize_u64: u64, serialize_u128: u128, serialize_f32: f32, serialize_f64: f64,
        serialize_unit_struct: &'static str,
    }

    #[inline(always)]
    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        self.0.serialize_none()
    }

    #[inline(always)]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.0.serialize_some(&Guarded(value))
    }

    #[inline(always)]
    fn serialize_unit(self) -> Result<S::Ok, S::Error> {
        self.0.serialize_unit()
    }

    #[inline(always)]
    fn serialize_unit_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
    ) -> Result<S::Ok, S::Error> {
        self.0.serialize_unit_variant(name, index, variant)
    }

    #[inline(always)]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.0.serialize_newtype_struct(name, &Guarded(value))
    }

    #[inline(always)]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.0.serialize_newtype_variant(name, index, variant, &Guarded(value))
    }

    #[inline(always)]
    fn serialize_seq(self, len: Option<usize>) -> Result<Self::SerializeSeq, S::Error> {
        if len.is_none() {
            return Err(unknown_length("sequence"));
        }
        Ok(GuardedCompound { inner: self.0.serialize_seq(len)?, of: "" })
    }

    #[inline(always)]
    fn serialize_tuple(self, len: usize) -> Result<Self::SerializeTuple, S::Error> {
        Ok(GuardedCompound { inner: self.0.serialize_tuple(len)?, of: "" })
    }

    #[inline(always)]
    fn serialize_tuple_struct(
        self,
        name: &'static str,
        len: usize,
    ) -> Result<Self::SerializeTupleStruct, S::Error> {
        Ok(GuardedCompound { inner: self.0.serialize_tuple_struct(name, len)?, of: name })
    }

    #[inline(always)]
    fn serialize_tuple_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<Self::SerializeTupleVariant, S::Error> {
        let inner = self.0.serialize_tuple_variant(name, index, variant, len)?;
        Ok(GuardedCompound { inner, of: variant })
    }

    #[inline(always)]
    fn serialize_map(self, len: Option<usize>) -> Result<Self::SerializeMap, S::Error> {
        if len.is_none() {
            return Err(unknown_length("map"));
        }
        Ok(GuardedCompound { inner: self.0.serialize_map(len)?, of: "" })
    }

    #[inline(always)]
    fn serialize_struct(
        self,
        name: &'static str,
        len: usize,
    ) -> Result<Self::SerializeStruct, S::Error> {
        Ok(GuardedCompound { inner: self.0.serialize_struct(name, len)?, of: name })
    }

    #[inline(always)]
    fn serialize_struct_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<Self::SerializeStructVariant, S::Error> {
        let inner = self.0.serialize_struct_variant(name, index, variant, len)?;
        Ok(GuardedCompound { inner, of: variant })
    }

    /// Writes arrays of numbers sixteen bytes at a time, because the inner serializer has a cost per element.
    #[inline(always)]
    fn collect_seq<I>(self, elements: I) -> Result<S::Ok, S::Error>
    where
        I: IntoIterator<Item: Serialize>,
    {
        let mut elements = elements.into_iter();
        let (least, most) = elements.size_hint();
        let mut row = self.serialize_seq(most.filter(|most| *most == least))?;
        if least >= ROW_MIN
            && let Some(number) = Number::of(type_name::<I::Item>())
        {
            return write_words::<S>(row.inner, &mut filler(number.bytes(), elements));
        }
        elements.try_for_each(|element| row.serialize_element(&element))?;
        row.end()
    }

    fn collect_str<T: std::fmt::Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.0.collect_str(value)
    }

    #[inline(always)]
    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

/// Writes numbers as `u128` words. The bytes are the same: fixed-size integers have no separators.
fn write_words<S: Serializer>(mut row: S::SerializeSeq, fill: Fill<'_>) -> Result<S::Ok, S::Error> {
    let mut room = [0; ROOM_BYTES];
    loop {
        let filled = fill(&mut room).map_err(S::Error::custom)?;
        let (words, last) = room[..filled].as_chunks();
        words.iter().try_for_each(|word| row.serialize_element(&u128::from_le_bytes(*word)))?;
        if filled < room.len() {
            last.iter().try_for_each(|byte| row.serialize_element(byte))?;
            return row.end();
        }
    }
}

/// Implements the compound kinds whose elements have no names.
macro_rules! elements {
    ($($kind:ident.$method:ident,)*) => {$(
        impl<S: $kind> $kind for GuardedCompound<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            #[inline(always)]
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
                self.inner.$method(&Guarded(value))
            }

            #[inline(always)]
            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )*};
}

elements! {
    SerializeSeq.serialize_element,
    SerializeTuple.serialize_element,
    SerializeTupleStruct.serialize_field,
    SerializeTupleVariant.serialize_field,
}

impl<S: SerializeMap> SerializeMap for GuardedCompound<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    #[inline(always)]
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), S::Error> {
        self.inner.serialize_key(&Guarded(key))
    }

    #[inline(always)]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
        self.inner.serialize_value(&Guarded(value))
    }

    #[inline(always)]
    fn end(self) -> Result<S::Ok, S::Error> {
        self.inner.end()
    }
}

macro_rules! fields {
    ($($kind:ident,)*) => {$(
        impl<S: $kind> $kind for GuardedCompound<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            #[inline(always)]
            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                key: &'static str,
                value: &T,
            ) -> Result<(), S::Error> {
                self.inner.serialize_field(key, &Guarded(value))
            }

            fn skip_field(&mut self, key: &'static str) -> Result<(), S::Error> {
                Err(left_out(self.of, key))
            }

            #[inline(always)]
            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )*};
}

fields! { SerializeStruct, SerializeStructVariant, }
