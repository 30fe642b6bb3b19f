//! Structs whose fields are encoded with their names, so that a release can add or remove a field
//! without a new protocol.
//!
//! Such a struct is encoded as a map from each name to the encoding of its value. A field that is
//! `None` is left out. A reader skips the names that it does not know, and takes a field for `None`
//! if it is missing or cannot be decoded.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec::{self, EncodeError};

/// The encoded values of a struct's fields, by name.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct FieldMap(BTreeMap<String, Vec<u8>>);

impl FieldMap {
    pub(super) fn insert<T: Serialize>(
        &mut self,
        name: &str,
        value: &T,
    ) -> Result<(), EncodeError> {
        let mut bytes = Vec::new();
        codec::encode(value, &mut bytes)?;
        self.0.insert(name.into(), bytes);
        Ok(())
    }

    pub(super) fn get<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        codec::decode(self.0.get(name)?).ok()
    }
}

/// Declares a struct that is encoded as a [`FieldMap`]. Each field must be an `Option`.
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
                let mut fields = $crate::wire::named_fields::FieldMap::default();
                $(if let Some(value) = &self.$field {
                    fields.insert(stringify!($field), value).map_err(serde::ser::Error::custom)?;
                })+
                serde::Serialize::serialize(&fields, serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let fields: $crate::wire::named_fields::FieldMap =
                    serde::Deserialize::deserialize(deserializer)?;
                Ok(Self { $($field: fields.get(stringify!($field)),)+ })
            }
        }
    };
}

pub(super) use named_fields;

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
        sent.insert("rack", &9u8).unwrap();
        sent.insert("slots", &4u32).unwrap();
        assert_eq!(transmit::<New>(&sent), New { rack: None, slots: Some(4) });
    }
}
