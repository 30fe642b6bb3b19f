//! The *shape* of a type: the digest that tells result types apart in every cache key, and in the
//! detached jobs of releases up to 0.1.1.
//!
//! Stored results are found and checked by this digest, so it must not change. It
//! is computed in *walks*: each walk runs the type's `Deserialize` on dummy values (zero, "", one
//! element, each variant in turn), and records what the type requests. Some types, such as dates,
//! reject the dummy values, which hides the fields that follow. So this module also determines how
//! far the digest can be trusted.

use std::any::type_name;
use std::cell::Cell;
use std::fmt;
use std::panic::{self, AssertUnwindSafe, catch_unwind};

use allhands_common::sorted::SortedSet;
use serde::de::value::U32Deserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, MapAccess,
    SeqAccess, VariantAccess, Visitor,
};

use crate::source::Digest;

/// The maximum nesting depth that is explored. Without a limit, the walk of a recursive type would
/// never end.
const DEPTH_MAX: u8 = 12;
/// The maximum number of values that one walk visits. This stops the walk of a recursive type with
/// many branches.
const STEPS_PER_WALK_MAX: u32 = 4096;
/// The maximum number of times that one type is deserialised. Each walk chooses the next variant of
/// every enum.
const WALKS_MAX: u32 = 64;

/// The digest of a type, and how far it can be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shape {
    pub(crate) digest: Digest,
    /// Whether results that an old release stored under this digest are safe to use: each is either
    /// decoded correctly, or detected as incompatible.
    pub(crate) trusts_old_results: bool,
    /// Whether every change of the type changes the digest, so that a cached result need not be
    /// checked against the type.
    pub(crate) detects_all_changes: bool,
}

/// The shape of `T`.
#[cold]
pub(crate) fn of<T: DeserializeOwned>() -> Shape {
    probe_shape(&|probe| T::deserialize(probe).err())
}

fn probe_shape(deserialize: &dyn Fn(ShapeProbe<'_, '_>) -> Option<Stop>) -> Shape {
    let mut seen = Observations::default();
    let mut walks = 1;
    let mut walk = 0;
    let mut is_accepted = true;
    let _quiet = PanicSilencer::begin();
    while walk < walks {
        let mut state = Walk {
            variant_index: walk,
            steps: 0,
            max_variants: 1,
            is_inside_err: false,
            observations: &mut seen,
        };
        let probe = ShapeProbe { walk: &mut state, depth: 0, part: None };
        match catch_unwind(AssertUnwindSafe(|| deserialize(probe))) {
            Ok(None) => {}
            // The type needs a self-describing format. Old releases stored such results in CBOR,
            // which includes the field names.
            Ok(Some(Stop::NeedsSelfDescribing)) => {
                let trusts_old_results = !seen.has_null_in_option;
                return Shape {
                    digest: Digest(seen.digest),
                    trusts_old_results,
                    detects_all_changes: false,
                };
            }
            Ok(Some(Stop::Aborted)) | Err(_) => is_accepted &= state.is_inside_err,
        }
        walks = walks.max(state.max_variants).min(WALKS_MAX);
        walk += 1;
    }
    let trusts_old_results =
        seen.declared_parts.iter().all(|part| seen.visited_parts.contains(part));
    // With an enum, the digest can miss a change: `skip_deserializing` shifts the variants'
    // indices, which only a real value reveals.
    let detects_all_changes = trusts_old_results && is_accepted && !seen.has_enum;
    Shape { digest: Digest(seen.digest), trusts_old_results, detects_all_changes }
}

thread_local! {
    static SILENCE_PANICS: Cell<bool> = const { Cell::new(false) };
}

/// A guard that hides panics caused by dummy values from the program's panic hook.
struct PanicSilencer(bool);

impl PanicSilencer {
    fn begin() -> Self {
        // Install the hook each time, since the program may have replaced it. A hook cannot be set
        // while the thread is unwinding. With `panic = "abort"`, a panic ends the program, so its
        // message must not be hidden.
        if cfg!(panic = "unwind") && !std::thread::panicking() {
            let before = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                if !SILENCE_PANICS.get() {
                    before(info);
                }
            }));
        }
        Self(SILENCE_PANICS.replace(true))
    }
}

impl Drop for PanicSilencer {
    fn drop(&mut self) {
        SILENCE_PANICS.set(self.0);
    }
}

/// Identifies a field, element or variant by the type name of its parent's visitor, and its index
/// in the parent.
type PartId = (&'static str, usize);

/// What is known about the type, accumulated over all walks.
#[derive(Default)]
struct Observations {
    digest: u128,
    /// All fields, elements and variants that the type declares.
    declared_parts: SortedSet<PartId>,
    /// The parts that a walk has visited, and that the digest therefore covers.
    visited_parts: SortedSet<PartId>,
    /// Whether the type contains an enum other than `Result`.
    has_enum: bool,
    /// Whether the type has an `Option` whose content CBOR may write as null, just like `None`.
    has_null_in_option: bool,
}

struct Walk<'a> {
    /// The index of the variant that every enum takes in this walk.
    variant_index: u32,
    steps: u32,
    /// The largest number of variants in an enum so far.
    max_variants: u32,
    /// Whether this walk is inside the `Err` of a top-level `Result`. Errors are never cached, so
    /// their type need not be fully covered.
    is_inside_err: bool,
    observations: &'a mut Observations,
}

/// Why a walk ended early.
#[derive(Debug, PartialEq)]
enum Stop {
    NeedsSelfDescribing,
    /// The walk has exceeded `DEPTH_MAX` or `STEPS_PER_WALK_MAX`, or the type rejects the dummy
    /// values.
    Aborted,
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "cannot discover the type's fields by deserializing dummy data: the type rejects the \
             data, or is too complex",
        )
    }
}

impl std::error::Error for Stop {}

impl serde::de::Error for Stop {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::Aborted
    }
}

struct ShapeProbe<'a, 'w> {
    walk: &'a mut Walk<'w>,
    depth: u8,
    /// Which part of its parent this value is.
    part: Option<PartId>,
}

impl<'a, 'w> ShapeProbe<'a, 'w> {
    /// Mixes a requested value into the digest: its kind, its name, and the names of its fields or
    /// variants.
    fn saw(&mut self, kind: &str, name: &str, parts: &[&str]) {
        let seen = &mut *self.walk.observations;
        let own = Digest(seen.digest).bytes(kind.as_bytes()).bytes(name.as_bytes());
        seen.digest = parts.iter().fold(own, |seen, part| seen.bytes(part.as_bytes())).0;
        seen.visited_parts.extend(self.part);
    }

    /// Records that the value has `count` fields, elements or variants. `visitor_name` identifies
    /// the value's type.
    fn record_parts(&mut self, visitor_name: &'static str, count: usize) {
        // Skip this library's own types, such as the handle of a shared array, because their format
        // never changes.
        let is_ours = ["allhands_common::", "allhands::shared::handle::"]
            .map(|it| visitor_name.starts_with(it));
        if !self.walk.is_inside_err && !is_ours.contains(&true) {
            self.walk
                .observations
                .declared_parts
                .extend((0..count).map(|number| (visitor_name, number)));
        }
    }

    /// Notes that this value may be written as CBOR's null.
    fn record_nullable(&mut self) {
        let is_in_option =
            self.part.is_some_and(|(visitor_name, _)| visitor_name.contains("OptionVisitor<"));
        self.walk.observations.has_null_in_option |= is_in_option && !self.walk.is_inside_err;
    }

    /// Descends into the content of an option or a newtype. `visitor_name` identifies the outer
    /// type.
    fn enter(mut self, visitor_name: &'static str) -> Self {
        self.record_parts(visitor_name, 1);
        Self { depth: self.depth + 1, part: Some((visitor_name, 0)), ..self }
    }

    /// Starts a sequence or tuple with `count` dummy elements. `parts` is the number of elements
    /// that the type declares.
    fn begin_elements(
        mut self,
        visitor_name: &'static str,
        parts: usize,
        count: usize,
    ) -> Result<DummyElements<'a, 'w>, Stop> {
        self.record_parts(visitor_name, parts);
        self.step()?;
        self.saw("parts", "", &vec![""; count.min(usize::from(u8::MAX))]);
        Ok(DummyElements {
            walk: self.walk,
            depth: self.depth + 1,
            remaining: count,
            next_part: (visitor_name, 0),
        })
    }

    fn step(&mut self) -> Result<(), Stop> {
        self.walk.steps += 1;
        if self.walk.steps > STEPS_PER_WALK_MAX || self.depth > DEPTH_MAX {
            return Err(Stop::Aborted);
        }
        Ok(())
    }

    /// Whether to leave out optional values here, to end a recursion.
    fn is_near_depth_limit(&self) -> bool {
        self.depth + 4 > DEPTH_MAX
    }
}

macro_rules! dummy_values {
    ($($method:ident => $visit:ident($value:expr);)*) => {$(
        fn $method<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Stop> {
            self.step()?;
            self.saw(stringify!($visit), "", &[]);
            visitor.$visit($value)
        }
    )*};
}

impl<'de> Deserializer<'de> for ShapeProbe<'_, '_> {
    type Error = Stop;

    dummy_values! {
        deserialize_bool => visit_bool(false);
        deserialize_i8 => visit_i8(0);
        deserialize_i16 => visit_i16(0);
        deserialize_i32 => visit_i32(0);
        deserialize_i64 => visit_i64(0);
        deserialize_i128 => visit_i128(0);
        deserialize_u8 => visit_u8(0);
        deserialize_u16 => visit_u16(0);
        deserialize_u32 => visit_u32(0);
        deserialize_u64 => visit_u64(0);
        deserialize_u128 => visit_u128(0);
        deserialize_f32 => visit_f32(0.0);
        deserialize_f64 => visit_f64(0.0);
        deserialize_char => visit_char('0');
        deserialize_str => visit_str("");
        deserialize_string => visit_string(String::new());
        deserialize_bytes => visit_bytes(&[]);
        deserialize_byte_buf => visit_byte_buf(Vec::new());
    }

    fn deserialize_any<V: Visitor<'de>>(mut self, _: V) -> Result<V::Value, Stop> {
        if self
            .part
            .is_some_and(|(visitor_name, _)| visitor_name.contains("serde_json::value::Value>"))
        {
            self.record_nullable();
        }
        Err(Stop::NeedsSelfDescribing)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Stop> {
        Err(Stop::NeedsSelfDescribing)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Stop> {
        Err(Stop::NeedsSelfDescribing)
    }

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Stop> {
        self.step()?;
        self.saw("option", "", &[]);
        self.record_nullable();
        let is_deep = self.is_near_depth_limit();
        let inner = self.enter(type_name::<V>());
        if is_deep { visitor.visit_none() } else { visitor.visit_some(inner) }
    }

    fn deserialize_unit<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Stop> {
        self.saw("unit", "", &[]);
        self.record_nullable();
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.saw("unit struct", name, &[]);
        self.record_nullable();
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.step()?;
        self.saw("newtype struct", name, &[]);
        visitor.visit_newtype_struct(self.enter(type_name::<V>()))
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Stop> {
        self.saw("sequence", "", &[]);
        let count = usize::from(!self.is_near_depth_limit());
        visitor.visit_seq(self.begin_elements(type_name::<V>(), 1, count)?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Stop> {
        let visitor_name = type_name::<V>();
        let Self { walk, depth, part } = self;
        let elements =
            ShapeProbe { walk: &mut *walk, depth, part }.begin_elements(visitor_name, len, len)?;
        let value = visitor.visit_seq(elements)?;
        // serde lists aliases among a struct's fields. They are never visited, so count them as
        // reached.
        walk.observations.visited_parts.extend((0..len).map(|number| (visitor_name, number)));
        Ok(value)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.saw("tuple struct", name, &[]);
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Stop> {
        self.step()?;
        self.saw("map", "", &[]);
        let visitor_name = type_name::<V>();
        let remaining = usize::from(!self.is_near_depth_limit());
        self.record_parts(visitor_name, 2);
        visitor.visit_map(DummyElements {
            walk: self.walk,
            depth: self.depth + 1,
            remaining,
            next_part: (visitor_name, 0),
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.saw("struct", name, fields);
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.step()?;
        self.saw("enum", name, variants);
        self.record_parts(type_name::<V>(), variants.len());
        self.walk.observations.has_enum |= name != "Result" && !self.walk.is_inside_err;
        let count = u32::try_from(variants.len()).unwrap_or(u32::MAX);
        self.walk.max_variants = self.walk.max_variants.max(count);
        // All enums take the same variant index, so the enum with the most variants determines the
        // number of walks.
        let variant = self.walk.variant_index % count.max(1);
        let part = Some((type_name::<V>(), variant as usize));
        if (self.depth, name, variant) == (0, "Result", 1) {
            self.walk.is_inside_err = true;
            self.walk.observations.visited_parts.extend(part);
        }
        visitor.visit_enum(VariantChoice {
            probe: Self { depth: self.depth + 1, part, ..self },
            variant,
        })
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Supplies dummy values for the elements of a sequence, the fields of a struct, or the entries of
/// a map.
struct DummyElements<'a, 'w> {
    walk: &'a mut Walk<'w>,
    depth: u8,
    remaining: usize,
    next_part: PartId,
}

impl<'w> DummyElements<'_, 'w> {
    fn next(&mut self) -> Option<ShapeProbe<'_, 'w>> {
        self.remaining = self.remaining.checked_sub(1)?;
        Some(self.probe())
    }

    fn probe(&mut self) -> ShapeProbe<'_, 'w> {
        let part = Some(self.next_part);
        self.next_part.1 += 1;
        ShapeProbe { walk: self.walk, depth: self.depth, part }
    }
}

impl<'de> SeqAccess<'de> for DummyElements<'_, '_> {
    type Error = Stop;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Stop> {
        self.next().map(|probe| seed.deserialize(probe)).transpose()
    }
}

impl<'de> MapAccess<'de> for DummyElements<'_, '_> {
    type Error = Stop;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Stop> {
        self.next().map(|probe| seed.deserialize(probe)).transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Stop> {
        seed.deserialize(self.probe())
    }
}

struct VariantChoice<'a, 'w> {
    probe: ShapeProbe<'a, 'w>,
    variant: u32,
}

impl<'de, 'a, 'w> EnumAccess<'de> for VariantChoice<'a, 'w> {
    type Error = Stop;
    type Variant = ShapeProbe<'a, 'w>;

    fn variant_seed<V: DeserializeSeed<'de>>(
        self,
        seed: V,
    ) -> Result<(V::Value, Self::Variant), Stop> {
        let index: U32Deserializer<Stop> = self.variant.into_deserializer();
        let variant = seed.deserialize(index);
        if variant.is_err() {
            // serde lists aliases among the variants, so a rejected index belongs to an alias.
            // Count it as visited.
            self.probe.walk.observations.visited_parts.extend(self.probe.part);
        }
        Ok((variant?, self.probe))
    }
}

impl<'de> VariantAccess<'de> for ShapeProbe<'_, '_> {
    type Error = Stop;

    fn unit_variant(self) -> Result<(), Stop> {
        self.walk.observations.visited_parts.extend(self.part);
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Stop> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        mut self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.saw("struct variant", "", fields);
        self.deserialize_tuple(fields.len(), visitor)
    }
}

#[cfg(test)]
mod tests;
