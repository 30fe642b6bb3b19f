//! Structs whose fields are encoded with their names, so that a release can add or remove a field
//! without a new protocol.
//!
//! Such a struct is encoded as a map from each name to the encoding of its value. A field that has
//! its default is left out. A reader takes the default for a field that is missing or cannot be
//! decoded. It skips the names that it does not know, or keeps them to pass them on.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec;

/// What may be a field of such a struct: an `Option`, a `Vec`, a `bool`, or another such struct.
pub trait Field: Clone + Default + PartialEq {
    fn encode(&self) -> Vec<u8>;

    fn decode(bytes: &[u8]) -> Option<Self>;

    /// Calls `visit` with the encoded length of each plain field that is set.
    fn measure(&self, visit: &mut dyn FnMut(usize));

    /// Takes from `other` each plain field that is not set here.
    fn fill_from(&mut self, other: &Self) {
        if !self.is_set() {
            self.clone_from(other);
        }
    }

    fn is_set(&self) -> bool {
        *self != Self::default()
    }
}

/// What a plain field holds.
pub trait Value: Clone + PartialEq + Serialize + DeserializeOwned {}

impl<T: Clone + PartialEq + Serialize + DeserializeOwned> Value for T {}

impl<T: Value> Field for Option<T> {
    fn encode(&self) -> Vec<u8> {
        self.as_ref().map(encode_value).unwrap_or_default()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode(bytes).ok().map(Some)
    }

    fn measure(&self, visit: &mut dyn FnMut(usize)) {
        if let Some(value) = self {
            visit(codec::encoded_bytes(value).unwrap_or_default());
        }
    }
}

impl<T: Value> Field for Vec<T> {
    fn encode(&self) -> Vec<u8> {
        encode_value(self)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode(bytes).ok()
    }

    fn measure(&self, visit: &mut dyn FnMut(usize)) {
        if !self.is_empty() {
            visit(codec::encoded_bytes(self).unwrap_or_default());
        }
    }
}

/// The name alone says that the field is `true`.
impl Field for bool {
    fn encode(&self) -> Vec<u8> {
        Vec::new()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        bytes.is_empty().then_some(true)
    }

    fn measure(&self, visit: &mut dyn FnMut(usize)) {
        if *self {
            visit(0);
        }
    }
}

fn encode_value(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    // Only a handwritten `Serialize` can fail, and the types of our messages have none that does.
    _ = codec::encode(value, &mut bytes);
    bytes
}

/// The encoded values of a struct's fields, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldMap(BTreeMap<String, Vec<u8>>);

impl FieldMap {
    pub(crate) fn insert(&mut self, name: &str, field: &impl Field) {
        if field.is_set() {
            self.0.insert(name.into(), field.encode());
        }
    }

    /// A value that cannot be decoded stays in the map, since a later release may understand it.
    pub(crate) fn take<T: Field>(&mut self, name: &str) -> T {
        let field = self.0.get(name).and_then(|bytes| T::decode(bytes));
        if field.is_some() {
            self.0.remove(name);
        }
        field.unwrap_or_default()
    }
}

impl Field for FieldMap {
    fn encode(&self) -> Vec<u8> {
        encode_value(self)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode(bytes).ok()
    }

    fn measure(&self, visit: &mut dyn FnMut(usize)) {
        self.0.iter().for_each(|(name, value)| visit(name.len() + value.len()));
    }

    fn fill_from(&mut self, other: &Self) {
        for (name, value) in &other.0 {
            self.0.entry(name.clone()).or_insert_with(|| value.clone());
        }
    }
}

/// Declares a struct that is encoded as a [`FieldMap`]. The names of its fields are then a format.
///
/// A struct that ends with `..unknown` keeps the fields of later releases in a field of that name.
/// It is a [`Field`] of another struct. A struct without that ending is a part of a message.
macro_rules! named_fields {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident {
            $($(#[$field_attribute:meta])* $field_visibility:vis $field:ident: $type:ty,)+
        }
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        $visibility struct $name {
            $($(#[$field_attribute])* $field_visibility $field: $type,)+
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let mut fields = $crate::named_fields::FieldMap::default();
                $(fields.insert(stringify!($field), &self.$field);)+
                serde::Serialize::serialize(&fields, serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let mut fields: $crate::named_fields::FieldMap =
                    serde::Deserialize::deserialize(deserializer)?;
                Ok(Self { $($field: fields.take(stringify!($field)),)+ })
            }
        }
    };
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident {
            $($(#[$field_attribute:meta])* pub $field:ident: $type:ty,)+
            ..$unknown:ident
        }
    ) => {
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        $(#[$attribute])*
        $visibility struct $name {
            $($(#[$field_attribute])* pub $field: $type,)+
            /// The fields of later releases, which are passed on.
            pub $unknown: $crate::named_fields::FieldMap,
        }

        impl $crate::named_fields::Field for $name {
            fn encode(&self) -> alloc::vec::Vec<u8> {
                let mut fields = self.$unknown.clone();
                $(fields.insert(stringify!($field), &self.$field);)+
                $crate::named_fields::Field::encode(&fields)
            }

            fn decode(bytes: &[u8]) -> Option<Self> {
                let mut fields: $crate::named_fields::FieldMap =
                    $crate::named_fields::Field::decode(bytes)?;
                Some(Self { $($field: fields.take(stringify!($field)),)+ $unknown: fields })
            }

            fn measure(&self, visit: &mut dyn FnMut(usize)) {
                $($crate::named_fields::Field::measure(&self.$field, visit);)+
                $crate::named_fields::Field::measure(&self.$unknown, visit);
            }

            fn fill_from(&mut self, other: &Self) {
                $($crate::named_fields::Field::fill_from(&mut self.$field, &other.$field);)+
                $crate::named_fields::Field::fill_from(&mut self.$unknown, &other.$unknown);
            }
        }
    };
}

pub(crate) use named_fields;

#[cfg(test)]
mod tests {
    use super::*;

    named_fields! {
        struct Old {
            slots: Option<u32>,
        }
    }

    named_fields! {
        struct New {
            rack: Option<String>,
            slots: Option<u32>,
        }
    }

    fn transmit<T: DeserializeOwned>(sent: &impl Serialize) -> T {
        let mut bytes = Vec::new();
        codec::encode(sent, &mut bytes).unwrap();
        codec::decode(&bytes).unwrap()
    }

    #[test]
    fn unknown_field_is_skipped_without_disturbing_what_follows() {
        let sent = New { rack: Some("north".into()), slots: Some(300) };
        assert_eq!(transmit::<(Old, u8)>(&(sent, 7u8)), (Old { slots: Some(300) }, 7));
    }

    #[test]
    fn missing_field_is_none() {
        assert_eq!(transmit::<New>(&Old { slots: Some(4) }), New { rack: None, slots: Some(4) });
        assert_eq!(transmit::<New>(&Old::default()), New::default());
    }

    #[test]
    fn field_that_cannot_be_decoded_is_none() {
        let mut sent = FieldMap::default();
        sent.insert("rack", &Some(9u8));
        sent.insert("slots", &Some(4u32));
        assert_eq!(transmit::<New>(&sent), New { rack: None, slots: Some(4) });
    }
}
