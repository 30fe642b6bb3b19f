//! Whether two encodings hold the same value.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::Tag;
use super::depth;
use super::error::Result;
use super::parse::{Parser, Part};

/// Whether the values are the same, but for the order of collections: a `HashSet` has a new one
/// each time that it is read.
pub(crate) fn is_same(one: &[u8], other: &[u8]) -> bool {
    one == other
        || one.len() == other.len() && digest(one).is_some_and(|one| Some(one) == digest(other))
}

fn digest(bytes: &[u8]) -> Option<u64> {
    let mut found = None;
    let read = depth::with_enough_stack(&mut |levels| {
        let mut parser = Parser::new(bytes, levels);
        let tag = parser.tag()?;
        found = Some(digest_of(&mut parser, tag)?);
        Ok(())
    });
    read.ok().and(found)
}

fn digest_of(parser: &mut Parser<'_>, tag: Tag) -> Result<u64> {
    let part = parser.part(tag)?;
    let mut hasher = DefaultHasher::new();
    std::mem::discriminant(&part).hash(&mut hasher);
    // The number of values in each entry of an unordered collection, or 0 if order matters.
    let mut entry_size = 0;
    match part {
        Part::Leaf(tag, bytes) => (tag, bytes).hash(&mut hasher),
        Part::Named(mut layout) => {
            for _ in 0..if layout.is_struct() { layout.number } else { 1 } {
                layout.names.name()?.hash(&mut hasher);
            }
        }
        Part::Items(items) if !items.is_tuple => entry_size = 1,
        Part::Map(_) => entry_size = 2,
        Part::Items(_) | Part::Some | Part::TwoForms => {}
    }
    let mut entry = DefaultHasher::new();
    let mut values = 0;
    let mut entries = 0u64;
    parser.read_children(&part, &mut |parser, tag| {
        entry.write_u64(digest_of(parser, tag)?);
        values += 1;
        if values == entry_size {
            entries = entries.wrapping_add(std::mem::take(&mut entry).finish());
            values = 0;
        }
        Ok(())
    })?;
    (entry.finish(), entries).hash(&mut hasher);
    Ok(hasher.finish())
}
