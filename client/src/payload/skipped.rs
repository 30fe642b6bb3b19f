//! Notices the fields that serde skips, of which a derived `Deserialize` says nothing.
//!
//! The reader knows the size of a struct, and of each field that it has read. If the struct is
//! larger than those explain, a field has not travelled. One that fits into the padding, or lies in
//! a variant, cannot be told from unused bytes. So a loop over mutable elements keeps such bytes.

use std::any::type_name;
use std::mem::MaybeUninit;
use std::ops::Range;

use allhands_portable::sync::RwLock;
use serde::Serialize;

use super::described::{Inspector, Part, inspect};
use super::seen::{SeenTypes, is_primitive};
use super::{EncodeFn, encoder};

/// The derived types that were read with bytes to spare, each with the bytes that were read.
static TYPES_WITH_SPARE_BYTES: RwLock<Vec<(&str, usize)>> = RwLock::new(Vec::new());

/// What is known of the fields that were read for one struct or variant.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FieldSizes {
    sum: usize,
    /// Where they would end under `repr(C)`.
    end_in_order: usize,
    has_niche: bool,
    /// Whether they are the tag and the content of an adjacently tagged enum, and no fields.
    has_tag: bool,
}

impl FieldSizes {
    #[inline(always)]
    pub(super) fn add<T>(&mut self) {
        self.sum = self.sum.wrapping_add(size_of::<T>());
        let start = self.end_in_order.wrapping_add(align_of::<T>() - 1) & !(align_of::<T>() - 1);
        self.end_in_order = start.wrapping_add(size_of::<T>());
        self.has_niche |= const { has_niche::<T>() };
        self.has_tag |= size_of::<T>() <= 2 && type_name::<T>().ends_with("::__Field");
    }
}

/// Whether some bit pattern is no `T`, as for a `bool` or a `Vec`.
const fn has_niche<T>() -> bool {
    size_of::<Option<T>>() == size_of::<T>()
}

/// The type that a visitor builds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Built {
    pub(super) type_name: &'static str,
    visitor_name: &'static str,
    bytes: usize,
    alignment: usize,
    has_niche: bool,
}

impl Built {
    #[inline(always)]
    pub(super) fn by<V, T>() -> Self {
        Self {
            type_name: type_name::<T>(),
            visitor_name: type_name::<V>(),
            bytes: size_of::<T>(),
            alignment: align_of::<T>(),
            has_niche: const { has_niche::<T>() },
        }
    }

    /// Whether it certainly has a further field. `has_all_sizes` is false for a variant, and if
    /// `skip_serializing_if` has left a field out.
    #[inline]
    pub(super) fn lacks_field(&self, read: FieldSizes, has_all_sizes: bool) -> bool {
        static SEEN: SeenTypes = SeenTypes::new();

        if read.sum == self.bytes || read.has_tag {
            return false;
        }
        SEEN.examine_once(self.visitor_name, read.sum, &|| self.note_spare_bytes(read.sum));

        let explains = |bytes: usize| bytes.next_multiple_of(self.alignment) == self.bytes;
        let is_explained = (explains(read.sum) || explains(read.end_in_order))
            && (read.has_niche || !self.has_niche);
        has_all_sizes && !is_explained && self.is_derived()
    }

    /// A `Deserialize` that is written by hand may compute its other fields.
    #[cold]
    fn is_derived(&self) -> bool {
        self.visitor_name.contains("Deserialize") && self.visitor_name.contains("::__Visitor")
    }

    #[cold]
    fn note_spare_bytes(&self, read_bytes: usize) {
        let mut types = TYPES_WITH_SPARE_BYTES.write();
        if self.is_derived() && !types.contains(&(self.type_name, read_bytes)) {
            types.push((self.type_name, read_bytes));
        }
    }
}

/// Replaces `own` by their `copies`, which have just been decoded, but keeps the fields that serde
/// skips. What an element holds behind a pointer is replaced whole.
pub(crate) fn write_back<T: Serialize>(own: &mut [T], copies: &mut [T]) {
    if !TYPES_WITH_SPARE_BYTES.read().is_empty() && !is_primitive(type_name::<T>()) {
        for (own, copy) in own.iter_mut().zip(&mut *copies) {
            let spare = spare_bytes(&encoder(own), &encoder(copy));
            swap_bytes(own, copy, &spare);
        }
    }
    own.swap_with_slice(copies);
}

#[expect(unsafe_code, reason = "a field that serde skips is known only by its place")]
fn swap_bytes<T>(one: &mut T, other: &mut T, places: &[Range<usize>]) {
    for place in places {
        assert!(place.end <= size_of::<T>());
        let [one, other] = [&mut *one, &mut *other]
            .map(|it| std::ptr::from_mut(it).cast::<MaybeUninit<u8>>().wrapping_add(place.start));

        // SAFETY: both places lie in their values, in a derived struct or in the same variant. They
        // hold padding, that variant's tag, or whole fields, of which each value has its own.
        unsafe { std::ptr::swap_nonoverlapping(one, other, place.len()) };
    }
}

/// The places in an element that no encoded field covers, in either `own` or its `copy`.
fn spare_bytes(own: EncodeFn<'_>, copy: EncodeFn<'_>) -> Vec<Range<usize>> {
    let of_copy = inspect(copy, Locator::default()).0.records;
    let known = TYPES_WITH_SPARE_BYTES.read();
    let of_copy: Vec<Record> = (of_copy.into_iter())
        .filter(|it| known.contains(&(it.type_name, it.fields.iter().map(Range::len).sum())))
        .collect();
    drop(known);
    if of_copy.is_empty() {
        return Vec::new();
    }

    let mut spare = Vec::new();
    for mut record in inspect(own, Locator::default()).0.records {
        let Some(twin) = of_copy.iter().find(|other| other.is_same_as(&record)) else { continue };

        // `skip_serializing_if` may have left out a field on one side.
        record.fields.extend_from_slice(&twin.fields);
        record.fields.push(record.place.end..record.place.end);
        record.fields.sort_unstable_by_key(|field| field.start);

        let mut covered = record.place.start;
        for field in record.fields {
            spare.extend((covered < field.start).then_some(covered..field.start));
            covered = covered.max(field.end);
        }
    }
    spare
}

/// A part of an element, with the parts directly in it. Places count from the element's start.
struct Record {
    type_name: &'static str,
    place: Range<usize>,
    variant: Option<u32>,
    fields: Vec<Range<usize>>,
    /// False if a field was encoded from somewhere else, as by `serialize_with`.
    is_located: bool,
}

impl Record {
    fn is_same_as(&self, other: &Self) -> bool {
        (self.type_name, &self.place, self.variant)
            == (other.type_name, &other.place, other.variant)
    }
}

/// Finds the parts that lie in an element's own bytes.
#[derive(Default)]
struct Locator {
    element_start: usize,
    entered: Vec<Record>,
    records: Vec<Record>,
}

impl Inspector for Locator {
    fn enter(&mut self, Part { type_name, start, bytes }: Part) -> bool {
        if self.entered.is_empty() {
            self.element_start = start.addr();
        }
        let offset = start.addr().wrapping_sub(self.element_start);
        let place = offset..offset.saturating_add(bytes);

        if let Some(outer) = self.entered.last_mut() {
            outer.is_located &= outer.place.start <= place.start && place.end <= outer.place.end;
            if !outer.is_located {
                return false;
            }
            outer.fields.push(place.clone());
        }

        // Only a type of the user's, or one that may wrap it, can have a field that serde skips.
        let is_leaf = !type_name.contains("::")
            || ["&", "alloc::", "allhands::", "std::collections::"]
                .iter()
                .any(|prefix| type_name.starts_with(prefix));
        if !is_leaf {
            let fields = Vec::new();
            self.entered.push(Record { type_name, place, variant: None, fields, is_located: true });
        }
        !is_leaf
    }

    fn leave(&mut self) {
        self.records.extend(self.entered.pop().filter(|record| record.is_located));
    }

    fn note_variant(&mut self, index: u32) {
        if let Some(record) = self.entered.last_mut() {
            record.variant = Some(index);
        }
    }
}
