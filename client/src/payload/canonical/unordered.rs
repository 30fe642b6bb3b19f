//! Maps and sets, whose entries are written in the order of their own bytes.

use serde::ser::{Serialize, SerializeMap};

use super::{Canonical, Kind, Refused, fold};

/// Types whose order is arbitrary, or determined by their contents.
const WITHOUT_ORDER: [&str; 4] = ["HashMap", "HashSet", "BTreeMap", "BTreeSet"];

/// Whether the iteration order of this type carries no meaning. Unknown types count as ordered: at worst, a result is
/// computed twice.
pub(super) fn has_no_order(type_name: &str) -> bool {
    let path = type_name.split('<').next().unwrap_or_default();
    let name = path.rsplit(':').next().unwrap_or_default().trim_start_matches('&');
    WITHOUT_ORDER.contains(&name)
}

/// Collects entries, and sorts them at the end.
pub(super) struct Entries<'a> {
    out: &'a mut Vec<u8>,
    start: usize,
    /// The offset at which each entry (key, then value) ends.
    ends: Vec<usize>,
}

impl<'a> Entries<'a> {
    pub(super) fn new(out: &'a mut Vec<u8>) -> Self {
        Self { start: out.len(), out, ends: Vec::new() }
    }

    /// Adds an element of a set, or the value that completes an entry of a map.
    pub(super) fn add<T: Serialize + ?Sized>(&mut self, element: &T) -> Result<(), Refused> {
        element.serialize(Canonical(self.out))?;
        self.ends.push(self.out.len());
        Ok(())
    }

    pub(super) fn finish(self) {
        let Self { out, start, ends } = self;
        let bytes = out.split_off(start);
        let mut begin = 0;
        let mut entries: Vec<&[u8]> = Vec::with_capacity(ends.len());
        for end in ends {
            entries.push(&bytes[begin..end - start]);
            begin = end - start;
        }
        entries.sort_unstable();
        let mut page = start;
        for entry in entries {
            out.extend_from_slice(entry);
            page = fold(out, page);
        }
        Canonical(out).kind(Kind::End);
    }
}

impl SerializeMap for Entries<'_> {
    type Ok = ();
    type Error = Refused;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Refused> {
        key.serialize(Canonical(self.out))
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Refused> {
        self.add(value)
    }

    fn end(self) -> Result<(), Refused> {
        self.finish();
        Ok(())
    }
}
