//! The canonical form of a value: an encoding that is independent of the codec, from which cache
//! keys are computed.
//!
//! The canonical form is never decoded. Each value starts with a tag for its kind, so that equal
//! values of different types differ. Numbers are little-endian, and floats are written as their
//! bits. Names of types, fields and variants are included, so that a changed type gives different
//! keys. The entries of unordered maps and sets are sorted by their bytes.
//!
//! The form stays small for any value. Arrays of numbers ([`array`]) and texts above 1 KiB are
//! replaced by the id that they would have as a [blob](allhands_common::blob). In other sequences,
//! each 64 KiB are replaced by a hash.
//!
//! # The key
//!
//! The client computes the key, because only the client knows the types. The key has 32 bytes, and
//! is sent after the call's arguments. The key is empty if an argument is or contains an execution,
//! whose value is not known yet.
//!
//! ```text
//! function = blake3-derive-key("allhands 2026 cached function",
//!                text(namespace) | text(name) | text(version) | text(instance)
//!                | shape of the result, u128 LE)
//! key      = blake3-derive-key("allhands 2026 cached call", function | value | value | ...)
//! key      = blake3-derive-key("allhands 2026 call with more", key | more),
//!                for each of the things in `function/call/key.rs`
//! text     = length u64 LE | bytes
//! ```
//!
//! | | |
//! |---|---|
//! | namespace | `cache(namespace = "fx")`, `Memory::namespace`; else empty |
//! | name | the name of the `#[task]`, or the path of any other function |
//! | version | the digest of the task's source, with those that `depends_on` names, as 32 hexadecimal digits; or `version = n`, as a decimal number, with `+` and such a digest where there is a `depends_on`; or, with `key = "program"` and for functions without `#[task]`, the program's blake3, `+` and the function's place in it |
//! | instance | for a generic task, the function's type with its type arguments; for a task that shares its name with another in the program, its whole path; else empty |
//! | shape of the result | the [digest](super::shape) that releases up to 0.1.1 have put there, so that their results are found; and the byte `01` where those cannot be trusted |
//! | value | each argument, as below; one that `ignore` names is the byte `00` |
//!
//! The key does not depend on the call's codec, the iteration order of a `HashMap`, the machine or
//! the compiler. The exception is *instance*, a type name that the compiler formats. So a generic
//! task may be recomputed after a change of compiler.
//!
//! # Values
//!
//! Numbers are little-endian. A *name* is serde's name of a type, field or variant, followed by
//! `ff`.
//!
//! | value | bytes |
//! |---|---|
//! | `false`, `true` | `01`, `02` |
//! | `u8`, `u16`, `u32`, `u64` and `usize`, `u128` | `03`, `04`, `05`, `06`, `07`, then the number |
//! | `i8`, `i16`, `i32`, `i64` and `isize`, `i128` | `08`, `09`, `0a`, `0b`, `0c`, then the number |
//! | `f32`, `f64` | `0d`, `0e`, then its bits |
//! | `char` | `0f`, then a `u32` |
//! | text, bytes | `10`, `11`, then the length as a `u64`, then the bytes; beyond 1,024 of them their [blob id](allhands_common::blob) |
//! | `None`, `Some` | `12`; `13`, then the value |
//! | `()`, unit struct | `14`; `15`, its name |
//! | newtype struct | `16`, its name, the value |
//! | variants: unit, newtype | `17`, `18`, names of enum and variant, the value |
//! | sequence | `19`, elements, `ff` |
//! | tuple, and array of fixed length | `1b`, elements, `ff` |
//! | tuple struct, tuple variant | `1c`, `1d`, its name or names, elements, `ff` |
//! | struct, struct variant | `1f`, `20`, its name or names, for each field `21`, its name, its value; `ff` |
//! | set | `1a`, elements in the order of their bytes, `ff` |
//! | map without an order | `1e`, for each entry key and value, in the order of their bytes, `ff` |
//! | another map | from `collect_map`, a sequence of tuples; from `serialize_map`, `23`, keys and values, `ff` |
//! | numbers in a row (`Vec<f64>`, `&[u8]`) | the tuple struct `array` of the name of their type, the number of bytes as a `u64`, and the blob id of the bytes |
//! | `Shared<[T]>`, all of a blob, one axis, numbers | the same: it is what a `Vec` of them is |
//! | another `Shared<[T]>` | the tuple struct `part of a blob` of the type's name (or an element's bytes as a `u64`), the blob id, the first byte as a `u64`, and the shape as numbers in a row |
//!
//! When the elements of a value (or the entries of a map) reach 64 KiB, they are replaced by `22`
//! and their blake3. The size is checked after each element, so the hashed bytes are never all in
//! memory. A large array is copied a mebibyte at a time, or not at all.

pub(crate) mod array;
mod maps;
mod numbers;

use std::any::type_name;
use std::cell::Cell;
use std::fmt::{self, Display};

use allhands_common::blob::Manifest;
use serde::ser::{
    Serialize, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

use super::EncodeError;
use super::described::with_depth_limit;
use array::NumberType;
use maps::{EntryCollector, UntypedMapSerializer, is_unordered_collection};

/// A string above this size is replaced by its content hash, computed as for a blob id.
const UNHASHED_TEXT_BYTES_MAX: usize = 1 << 10;

/// When a sequence's elements reach this size, they are replaced by a hash.
const HASHED_PAGE_BYTES: usize = 64 << 10;

/// The tag before each value. Only add tags: changing one would invalidate cached results.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
enum Kind {
    /// An argument that is left out of the key.
    Ignored = 0x00,
    False = 0x01,
    True = 0x02,
    U8 = 0x03,
    U16 = 0x04,
    U32 = 0x05,
    U64 = 0x06,
    U128 = 0x07,
    I8 = 0x08,
    I16 = 0x09,
    I32 = 0x0a,
    I64 = 0x0b,
    I128 = 0x0c,
    F32 = 0x0d,
    F64 = 0x0e,
    Char = 0x0f,
    Text = 0x10,
    Bytes = 0x11,
    None = 0x12,
    Some = 0x13,
    Unit = 0x14,
    UnitStruct = 0x15,
    NewtypeStruct = 0x16,
    UnitVariant = 0x17,
    NewtypeVariant = 0x18,
    Sequence = 0x19,
    Set = 0x1a,
    Tuple = 0x1b,
    TupleStruct = 0x1c,
    TupleVariant = 0x1d,
    Map = 0x1e,
    Struct = 0x1f,
    StructVariant = 0x20,
    Field = 0x21,
    /// A hash that replaces `HASHED_PAGE_BYTES` or more of elements.
    HashedPage = 0x22,
    OrderedMap = 0x23,
    End = 0xff,
}

thread_local! {
    /// How many more levels of nesting the stack can hold. It is `None` unless a canonical form is
    /// being written, and negative once a value has exceeded the limit.
    static DEPTH_LEFT: Cell<Option<i64>> = const { Cell::new(None) };
}

/// Whether this thread is writing a canonical form. If so, a handle on a shared array serialises
/// the identity of its content instead of its location.
pub(crate) fn is_encoding_canonical() -> bool {
    DEPTH_LEFT.get().is_some()
}

/// Appends the canonical form of `value` to `out`.
///
/// # Errors
/// The value's `Serialize` fails, or it is nested too deeply.
#[inline(never)]
pub(super) fn encode<T: Serialize + ?Sized>(
    value: &T,
    out: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    encode_with(&|out| value.serialize(CanonicalSerializer(out)), out)
        .map_err(|why| EncodeError::new(type_name::<T>(), &why))
}

fn encode_with(
    write: &dyn Fn(&mut Vec<u8>) -> Result<(), Refused>,
    out: &mut Vec<u8>,
) -> Result<(), Refused> {
    /// Restores `DEPTH_LEFT` on drop, even if a user's `Serialize` panics.
    struct RestoreDepth(Option<i64>);
    impl Drop for RestoreDepth {
        fn drop(&mut self) {
            DEPTH_LEFT.set(self.0);
        }
    }
    let _restore = RestoreDepth(DEPTH_LEFT.get());
    let start = out.len();
    let mut written = Ok(());
    let is_shallow = with_depth_limit(&mut |levels| {
        out.truncate(start);
        DEPTH_LEFT.set(Some(levels.into()));
        written = write(out);
        DEPTH_LEFT.get() >= Some(0)
    });
    is_shallow.map_err(serde::ser::Error::custom).and(written)
}

/// Writes a nested value, and counts it against the depth limit.
#[inline]
fn write_nested<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) -> Result<(), Refused> {
    let levels = DEPTH_LEFT.get();
    DEPTH_LEFT.set(levels.map(|levels| levels - 1));
    if levels.is_some_and(|levels| levels <= 0) {
        return Err(Refused(String::new()));
    }
    value.serialize(CanonicalSerializer(out))?;
    DEPTH_LEFT.set(levels);
    Ok(())
}

/// Appends the canonical form of a vector of numbers, given as the name of their type and their
/// bytes.
pub(super) fn encode_number_array(
    number: &'static str,
    bytes: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    let refused = |Refused(why)| EncodeError::new(number, &why);
    let number =
        NumberType::from_type_name(number).ok_or_else(|| refused(Refused("no number".into())))?;
    array::hash_bytes(number, bytes)
        .and_then(|array| array.serialize(CanonicalSerializer(out)))
        .map_err(refused)
}

/// The canonical form of an ignored argument.
pub(super) const IGNORED_ARGUMENT_TAG: u8 = Kind::Ignored as u8;

/// Why a value cannot be written.
#[derive(Debug)]
pub(crate) struct Refused(String);

impl Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refused {}

impl serde::ser::Error for Refused {
    fn custom<T: Display>(why: T) -> Self {
        Self(why.to_string())
    }
}

/// The serializer that writes the canonical form of one value.
struct CanonicalSerializer<'a>(&'a mut Vec<u8>);

impl<'a> CanonicalSerializer<'a> {
    fn kind(&mut self, kind: Kind) {
        self.0.push(kind as u8);
    }

    /// Writes the name of a type, field or variant. The terminator `ff` cannot occur in UTF-8.
    fn write_name(&mut self, name: &str) {
        self.0.extend_from_slice(name.as_bytes());
        self.kind(Kind::End);
    }

    fn write_string(&mut self, kind: Kind, bytes: &[u8]) -> Result<(), Refused> {
        self.kind(kind);
        self.0.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
        if bytes.len() <= UNHASHED_TEXT_BYTES_MAX {
            self.0.extend_from_slice(bytes);
        } else {
            let manifest = Manifest::from_data(bytes).map_err(serde::ser::Error::custom)?;
            self.0.extend_from_slice(&manifest.id().0);
        }
        Ok(())
    }

    /// Starts a compound value with its tag and names.
    fn begin_compound(mut self, kind: Kind, names: &[&str]) -> Compound<'a> {
        self.kind(kind);
        for name in names {
            self.write_name(name);
        }
        Compound { page_start: self.0.len(), out: self.0 }
    }
}

macro_rules! numbers {
    ($($method:ident: $type:ty => $kind:ident,)*) => {$(
        #[inline]
        fn $method(mut self, v: $type) -> Result<(), Refused> {
            self.kind(Kind::$kind);
            self.0.extend_from_slice(&v.to_le_bytes());
            Ok(())
        }
    )*};
}

impl<'a> Serializer for CanonicalSerializer<'a> {
    type Ok = ();
    type Error = Refused;
    type SerializeSeq = Compound<'a>;
    type SerializeTuple = Compound<'a>;
    type SerializeTupleStruct = Compound<'a>;
    type SerializeTupleVariant = Compound<'a>;
    type SerializeMap = UntypedMapSerializer<'a>;
    type SerializeStruct = Compound<'a>;
    type SerializeStructVariant = Compound<'a>;

    numbers! {
        serialize_u8: u8 => U8, serialize_u16: u16 => U16, serialize_u32: u32 => U32,
        serialize_u64: u64 => U64, serialize_u128: u128 => U128,
        serialize_i8: i8 => I8, serialize_i16: i16 => I16, serialize_i32: i32 => I32,
        serialize_i64: i64 => I64, serialize_i128: i128 => I128,
        serialize_f32: f32 => F32, serialize_f64: f64 => F64,
    }

    fn serialize_bool(mut self, v: bool) -> Result<(), Refused> {
        self.kind(if v { Kind::True } else { Kind::False });
        Ok(())
    }

    fn serialize_char(mut self, v: char) -> Result<(), Refused> {
        self.kind(Kind::Char);
        self.0.extend_from_slice(&u32::from(v).to_le_bytes());
        Ok(())
    }

    fn serialize_str(mut self, v: &str) -> Result<(), Refused> {
        self.write_string(Kind::Text, v.as_bytes())
    }

    fn serialize_bytes(mut self, v: &[u8]) -> Result<(), Refused> {
        self.write_string(Kind::Bytes, v)
    }

    fn serialize_none(mut self) -> Result<(), Refused> {
        self.kind(Kind::None);
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(mut self, value: &T) -> Result<(), Refused> {
        self.kind(Kind::Some);
        write_nested(value, self.0)
    }

    fn serialize_unit(mut self) -> Result<(), Refused> {
        self.kind(Kind::Unit);
        Ok(())
    }

    fn serialize_unit_struct(mut self, name: &'static str) -> Result<(), Refused> {
        self.kind(Kind::UnitStruct);
        self.write_name(name);
        Ok(())
    }

    fn serialize_unit_variant(
        mut self,
        name: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<(), Refused> {
        self.kind(Kind::UnitVariant);
        self.write_name(name);
        self.write_name(variant);
        Ok(())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        mut self,
        name: &'static str,
        value: &T,
    ) -> Result<(), Refused> {
        self.kind(Kind::NewtypeStruct);
        self.write_name(name);
        write_nested(value, self.0)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        mut self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), Refused> {
        self.kind(Kind::NewtypeVariant);
        self.write_name(name);
        self.write_name(variant);
        write_nested(value, self.0)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Compound<'a>, Refused> {
        Ok(self.begin_compound(Kind::Sequence, &[]))
    }

    fn serialize_tuple(self, _: usize) -> Result<Compound<'a>, Refused> {
        Ok(self.begin_compound(Kind::Tuple, &[]))
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Compound<'a>, Refused> {
        Ok(self.begin_compound(Kind::TupleStruct, &[name]))
    }

    fn serialize_tuple_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound<'a>, Refused> {
        Ok(self.begin_compound(Kind::TupleVariant, &[name, variant]))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<UntypedMapSerializer<'a>, Refused> {
        Ok(UntypedMapSerializer::new(self.0))
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Compound<'a>, Refused> {
        Ok(self.begin_compound(Kind::Struct, &[name]))
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound<'a>, Refused> {
        Ok(self.begin_compound(Kind::StructVariant, &[name, variant]))
    }

    /// The collection's type is known here, so sets and arrays of numbers get their own forms.
    fn collect_seq<I>(self, iter: I) -> Result<(), Refused>
    where
        I: IntoIterator<Item: Serialize>,
    {
        if is_unordered_collection(type_name::<I>()) {
            let mut entries = EntryCollector::new(Kind::Set, self.0);
            iter.into_iter().try_for_each(|element| entries.add(&element))?;
            entries.finish_sorted();
            return Ok(());
        }
        if let Some(number) = NumberType::from_type_name(type_name::<I::Item>()) {
            return array::hash_numbers(number, iter.into_iter())?.serialize(self);
        }
        let mut parts = self.begin_compound(Kind::Sequence, &[]);
        iter.into_iter().try_for_each(|element| parts.add(&element))?;
        parts.finish();
        Ok(())
    }

    /// Sorts the entries of known unordered maps. Other maps keep their order.
    fn collect_map<K, V, I>(self, iter: I) -> Result<(), Refused>
    where
        K: Serialize,
        V: Serialize,
        I: IntoIterator<Item = (K, V)>,
    {
        let pairs = iter.into_iter();
        if is_unordered_collection(type_name::<I>()) {
            let mut entries = EntryCollector::new(Kind::Map, self.0);
            for (key, value) in pairs {
                entries.add_key(&key)?;
                entries.add(&value)?;
            }
            entries.finish_sorted();
            return Ok(());
        }
        let mut parts = self.begin_compound(Kind::Sequence, &[]);
        pairs.into_iter().try_for_each(|pair| parts.add(&pair))?;
        parts.finish();
        Ok(())
    }

    /// Asks types for their compact representation. If the compact form omits data,
    /// `function/call/key.rs` also mixes the human-readable form into the key.
    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Writes the elements or fields of a compound value.
struct Compound<'a> {
    out: &'a mut Vec<u8>,
    /// The offset of the first element that is not hashed yet.
    page_start: usize,
}

impl Compound<'_> {
    fn add<T: Serialize + ?Sized>(&mut self, part: &T) -> Result<(), Refused> {
        write_nested(part, self.out)?;
        self.page_start = hash_full_page(self.out, self.page_start);
        Ok(())
    }

    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), Refused> {
        let mut field = CanonicalSerializer(self.out);
        field.kind(Kind::Field);
        field.write_name(name);
        self.add(value)
    }

    fn finish(self) {
        CanonicalSerializer(self.out).kind(Kind::End);
    }
}

/// If at least `HASHED_PAGE_BYTES` follow the offset `page`, replaces them by their hash. Returns
/// the offset at which the unhashed bytes begin.
fn hash_full_page(out: &mut Vec<u8>, page: usize) -> usize {
    if out.len() - page < HASHED_PAGE_BYTES {
        return page;
    }
    let hash = blake3::hash(&out[page..]);
    out.truncate(page);
    out.push(Kind::HashedPage as u8);
    out.extend_from_slice(hash.as_bytes());
    out.len()
}

macro_rules! elements {
    ($($kind:ident.$method:ident,)*) => {$(
        impl $kind for Compound<'_> {
            type Ok = ();
            type Error = Refused;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Refused> {
                self.add(value)
            }

            fn end(self) -> Result<(), Refused> {
                self.finish();
                Ok(())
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

macro_rules! fields {
    ($($kind:ident,)*) => {$(
        impl $kind for Compound<'_> {
            type Ok = ();
            type Error = Refused;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                name: &'static str,
                value: &T,
            ) -> Result<(), Refused> {
                self.field(name, value)
            }

            fn end(self) -> Result<(), Refused> {
                self.finish();
                Ok(())
            }
        }
    )*};
}

fields! { SerializeStruct, SerializeStructVariant, }

#[cfg(test)]
mod tests;
