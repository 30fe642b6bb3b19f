//! The canonical form of maps and sets. The order of entries is part of the key, unless the type is
//! known to be unordered.

use std::any::type_name;

use serde::ser::{Serialize, SerializeMap};

use super::{CanonicalSerializer, Kind, Refused, hash_full_page, write_nested};

/// Collection types whose order is arbitrary, or determined by their contents. A type matches only
/// if it also comes from one of `COLLECTION_CRATES`.
const UNORDERED_TYPES: [&str; 4] = ["HashMap", "HashSet", "BTreeMap", "BTreeSet"];
const COLLECTION_CRATES: [&str; 6] = ["std", "alloc", "hashbrown", "im", "im_rc", "imbl"];

/// The size of `serde_json::Value` when its objects keep their keys sorted. The feature
/// `preserve_order` makes the type larger, so the size reveals that feature.
const SORTED_JSON_VALUE_SIZE: usize = 32;

/// Whether the iteration order of this type carries no meaning. Unknown types count as ordered: at
/// worst, a result is computed twice.
pub(super) fn is_unordered_collection(type_name: &str) -> bool {
    let path = type_name.trim_start_matches('&').split('<').next().unwrap_or_default();
    let mut from_front = path.split("::");
    let mut from_back = path.rsplit("::");
    from_front.next().is_some_and(|krate| COLLECTION_CRATES.contains(&krate))
        && from_back.next().is_some_and(|name| UNORDERED_TYPES.contains(&name))
}

/// Collects the entries of a map or set.
pub(super) struct EntryCollector<'a> {
    out: &'a mut Vec<u8>,
    start_offset: usize,
    /// The offset at which each entry (key, then value) ends.
    entry_ends: Vec<usize>,
}

impl<'a> EntryCollector<'a> {
    pub(super) fn new(kind: Kind, out: &'a mut Vec<u8>) -> Self {
        CanonicalSerializer(out).kind(kind);
        Self { start_offset: out.len(), out, entry_ends: Vec::new() }
    }

    pub(super) fn add_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Refused> {
        write_nested(key, self.out)
    }

    /// Adds an element of a set, or the value that completes an entry of a map.
    pub(super) fn add<T: Serialize + ?Sized>(&mut self, element: &T) -> Result<(), Refused> {
        write_nested(element, self.out)?;
        self.entry_ends.push(self.out.len());
        Ok(())
    }

    /// Finishes the collection, with its entries sorted by their bytes.
    pub(super) fn finish_sorted(self) {
        self.finish(|entries| {
            entries.sort_unstable();
            None
        });
    }

    /// Finishes the collection. `arrange` may reorder the entries, or return another tag for the
    /// collection.
    fn finish(self, arrange: impl FnOnce(&mut [&[u8]]) -> Option<Kind>) {
        let Self { out, start_offset, entry_ends } = self;
        let bytes = out.split_off(start_offset);
        let mut begin = 0;
        let mut entries: Vec<&[u8]> = Vec::with_capacity(entry_ends.len());
        for end in entry_ends {
            entries.push(&bytes[begin..end - start_offset]);
            begin = end - start_offset;
        }
        if let Some(kind) = arrange(&mut entries) {
            out[start_offset - 1] = kind as u8;
        }
        let mut page = start_offset;
        for entry in entries {
            out.extend_from_slice(entry);
            page = hash_full_page(out, page);
        }
        CanonicalSerializer(out).kind(Kind::End);
    }
}

/// Serialises a map that serde passes entry by entry. The map's type is then unknown, and so is
/// whether its order matters.
///
/// Releases up to 0.1.1 ignored the order of all such maps. The cache keys of those releases stay
/// valid where only one order is possible: for a single entry, and for serde_json's sorted objects.
pub(super) struct UntypedMapSerializer<'a> {
    entries: EntryCollector<'a>,
    may_be_sorted_json: bool,
}

impl<'a> UntypedMapSerializer<'a> {
    pub(super) fn new(out: &'a mut Vec<u8>) -> Self {
        Self { entries: EntryCollector::new(Kind::Map, out), may_be_sorted_json: true }
    }
}

/// The key of an entry, if it is a short text.
fn text_key(entry: &[u8]) -> Option<&[u8]> {
    let (length, rest) = entry.strip_prefix(&[Kind::Text as u8])?.split_first_chunk()?;
    let length = usize::try_from(u64::from_le_bytes(*length)).ok()?;
    rest.get(..length).filter(|_| length <= super::UNHASHED_TEXT_BYTES_MAX)
}

impl SerializeMap for UntypedMapSerializer<'_> {
    type Ok = ();
    type Error = Refused;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Refused> {
        self.entries.add_key(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Refused> {
        self.may_be_sorted_json &= type_name::<T>() == "serde_json::value::Value"
            && size_of_val(value) == SORTED_JSON_VALUE_SIZE;
        self.entries.add(value)
    }

    fn end(self) -> Result<(), Refused> {
        self.entries.finish(|entries| {
            let ascend = |one: &&[u8], next: &&[u8]| {
                text_key(one).zip(text_key(next)).is_some_and(|(one, next)| one < next)
            };
            if entries.len() > 1 && !(self.may_be_sorted_json && entries.is_sorted_by(ascend)) {
                return Some(Kind::OrderedMap);
            }
            entries.sort_unstable();
            None
        });
        Ok(())
    }
}
