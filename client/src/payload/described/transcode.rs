//! Turns an encoding into the bytes that bincode would have written for the same value.

use super::depth::DepthBudget;
use super::error::{Error, Result};
use super::parse::{Cursor, Parser, ValueHeader};
use super::{BYTES, CHAR, FALSE, GAP, NONE, TEXT, TRUE, Tag};

/// Converts an encoded value to bincode. Fails if bincode cannot represent the value, as when a
/// field was skipped.
pub(super) fn to_bincode(bytes: &[u8], levels: DepthBudget) -> Result<Vec<u8>> {
    let mut parser = Parser::new(bytes, levels);
    let mut out = Vec::new();
    let tag = parser.read_tag()?;
    transcode(&mut parser, tag, &mut out)?;
    parser.finish().map(|()| out)
}

fn transcode(parser: &mut Parser<'_>, tag: Tag, out: &mut Vec<u8>) -> Result<()> {
    let part = parser.read_header(tag)?;
    let length = |count: usize| (count as u64).to_le_bytes();
    match part {
        ValueHeader::Leaf(GAP, _) => {
            return Err(Error::from_message(&"bincode cannot leave out a field"));
        }
        ValueHeader::Leaf(FALSE | NONE, _) => out.push(0),
        ValueHeader::Leaf(TRUE, _) | ValueHeader::Some => out.push(1),
        ValueHeader::Leaf(CHAR, bytes) => {
            let letter = char::from_u32(u32::from_le_bytes(Cursor(bytes).array()?));
            out.extend(letter.ok_or_else(Error::malformed)?.encode_utf8(&mut [0; 4]).bytes());
        }
        ValueHeader::Leaf(TEXT | BYTES, bytes) => {
            out.extend(length(bytes.len()).iter().chain(bytes))
        }
        ValueHeader::Leaf(_, number) => out.extend_from_slice(number),
        ValueHeader::Sequence(items) if !items.is_tuple => out.extend(length(items.count)),
        ValueHeader::Map(count) => out.extend(length(count)),
        ValueHeader::StructOrVariant(layout) if !layout.is_struct() => {
            out.extend(layout.count_or_index.to_le_bytes())
        }
        ValueHeader::Sequence(_)
        | ValueHeader::StructOrVariant(_)
        | ValueHeader::CompactAndReadable => {}
    }
    // If the value was written in both compact and readable form, keep only the compact form, which
    // comes first.
    let mut left =
        if matches!(part, ValueHeader::CompactAndReadable) { 1 } else { part.child_count() };
    parser.read_children(&part, &mut |parser, tag| match left.checked_sub(1) {
        Some(fewer) => {
            left = fewer;
            transcode(parser, tag, out)
        }
        None => parser.walk(tag, &mut |_| ()),
    })
}
