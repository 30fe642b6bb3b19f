//! Detects, from a type alone, whether it is `Execution<_>` or `Result<Execution<_>, _>`.
//!
//! When a task returns an execution, the cluster gives dependent tasks the inner execution's final
//! value. So an argument of these types cannot be built from an outcome, and must be passed as a
//! handle.

use std::fmt;

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, VariantAccess,
    Visitor, value::U32Deserializer,
};
use serde::forward_to_deserialize_any;

use crate::payload::handle;

/// Whether a type is or wraps an execution.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TypeKind {
    /// Any type that is neither an execution nor a `Result` of one.
    Value,
    /// An `Execution<_>`.
    Execution,
    /// A `Result<Execution<_>, _>`.
    ResultOfExecution,
}

pub(crate) fn classify<T: DeserializeOwned>() -> TypeKind {
    match T::deserialize(TypeKindProbe { is_inside_result: false }) {
        Err(DetectedKind(layers)) => layers,
        // The type deserialised without reading anything.
        Ok(_) => TypeKind::Value,
    }
}

/// Whether a type is a `Result`.
pub(super) fn is_result<T: DeserializeOwned>() -> bool {
    let mut is_result = false;
    _ = T::deserialize(IsResultProbe(&mut is_result));
    is_result
}

struct IsResultProbe<'a>(&'a mut bool);

impl<'de> Deserializer<'de> for IsResultProbe<'_> {
    type Error = DetectedKind;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, DetectedKind> {
        Err(PLAIN_VALUE)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, DetectedKind> {
        *self.0 = name == "Result" && variants == ["Ok", "Err"];
        Err(PLAIN_VALUE)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

struct TypeKindProbe {
    is_inside_result: bool,
}

/// The kind of type that a probe has detected. The probe returns it as an error, to stop the
/// deserialisation.
#[derive(Debug)]
struct DetectedKind(TypeKind);

const PLAIN_VALUE: DetectedKind = DetectedKind(TypeKind::Value);

impl fmt::Display for DetectedKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

impl std::error::Error for DetectedKind {}

impl serde::de::Error for DetectedKind {
    fn custom<T: fmt::Display>(_: T) -> Self {
        PLAIN_VALUE
    }
}

impl<'de> Deserializer<'de> for TypeKindProbe {
    type Error = DetectedKind;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, DetectedKind> {
        Err(PLAIN_VALUE)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: V,
    ) -> Result<V::Value, DetectedKind> {
        Err(match (name == handle::NEWTYPE_NAME, self.is_inside_result) {
            (false, _) => PLAIN_VALUE,
            (true, false) => DetectedKind(TypeKind::Execution),
            (true, true) => DetectedKind(TypeKind::ResultOfExecution),
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DetectedKind> {
        if name != "Result" || self.is_inside_result {
            return Err(PLAIN_VALUE);
        }
        visitor.visit_enum(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

impl<'de> EnumAccess<'de> for TypeKindProbe {
    type Error = DetectedKind;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(
        self,
        seed: V,
    ) -> Result<(V::Value, Self), DetectedKind> {
        let first: U32Deserializer<DetectedKind> = 0u32.into_deserializer();
        Ok((seed.deserialize(first)?, self))
    }
}

impl<'de> VariantAccess<'de> for TypeKindProbe {
    type Error = DetectedKind;

    fn unit_variant(self) -> Result<(), DetectedKind> {
        Err(PLAIN_VALUE)
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(
        self,
        seed: T,
    ) -> Result<T::Value, DetectedKind> {
        seed.deserialize(Self { is_inside_result: true })
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, _: V) -> Result<V::Value, DetectedKind> {
        Err(PLAIN_VALUE)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, DetectedKind> {
        Err(PLAIN_VALUE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Execution;

    #[test]
    fn std_result_is_told_apart_from_other_return_types() {
        assert!(is_result::<Result<u8, String>>() && is_result::<Result<Result<u8, u8>, u8>>());
        assert!(
            !is_result::<Option<u8>>() && !is_result::<()>() && !is_result::<Vec<Result<u8, u8>>>()
        );
    }

    #[test]
    fn return_type_counts_as_a_task_handle_only_if_the_handle_is_bare_or_wrapped_in_ok() {
        assert_eq!(classify::<Execution<u8>>(), TypeKind::Execution);
        assert_eq!(classify::<Execution<Execution<u8>>>(), TypeKind::Execution);
        assert_eq!(classify::<Result<Execution<u8>, String>>(), TypeKind::ResultOfExecution);
        for value in [
            classify::<u8>(),
            classify::<()>(),
            classify::<Option<Execution<u8>>>(),
            classify::<Vec<Execution<u8>>>(),
            classify::<Result<u8, Execution<u8>>>(),
            classify::<Result<Result<Execution<u8>, u8>, u8>>(),
            classify::<(Execution<u8>,)>(),
        ] {
            assert_eq!(value, TypeKind::Value);
        }
    }
}
