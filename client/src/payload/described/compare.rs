//! Whether two encodings hold the same value.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::Tag;
use super::depth;
use super::error::Result;
use super::parse::{Parser, ValueHeader};

/// Whether two encodings hold the same value, ignoring the order of collections. A `HashSet`, for
/// example, has a different order each time it is decoded.
pub(crate) fn is_same_value(one: &[u8], other: &[u8]) -> bool {
    one == other
        || one.len() == other.len()
            && unordered_digest(one).is_some_and(|one| Some(one) == unordered_digest(other))
}

fn unordered_digest(bytes: &[u8]) -> Option<u64> {
    let mut found = None;
    let read = depth::with_enough_stack(&mut |levels| {
        let mut parser = Parser::new(bytes, levels);
        let tag = parser.read_tag()?;
        found = Some(digest_next_value(&mut parser, tag)?);
        Ok(())
    });
    read.ok().and(found)
}

fn digest_next_value(parser: &mut Parser<'_>, tag: Tag) -> Result<u64> {
    let part = parser.read_header(tag)?;
    let mut hasher = DefaultHasher::new();
    std::mem::discriminant(&part).hash(&mut hasher);
    // The number of values in each entry of an unordered collection, or 0 if order matters.
    let mut entry_size = 0;
    match part {
        ValueHeader::Leaf(tag, bytes) => (tag, bytes).hash(&mut hasher),
        ValueHeader::StructOrVariant(mut layout) => {
            for _ in 0..if layout.is_struct() { layout.count_or_index } else { 1 } {
                layout.names.read_name()?.hash(&mut hasher);
            }
        }
        ValueHeader::Sequence(items) if !items.is_tuple => entry_size = 1,
        ValueHeader::Map(_) => entry_size = 2,
        ValueHeader::Sequence(_) | ValueHeader::Some | ValueHeader::CompactAndReadable => {}
    }
    let mut entry = DefaultHasher::new();
    let mut values = 0;
    let mut entries = 0u64;
    parser.read_children(&part, &mut |parser, tag| {
        entry.write_u64(digest_next_value(parser, tag)?);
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
