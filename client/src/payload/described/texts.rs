//! Finds the strings in an encoded value, which may be names of files.

use super::TEXT;
use super::depth::DepthBudget;
use super::parse::{Parser, ValueHeader};
use crate::backend::files::PATH_BYTES_MAX;

/// A value with more strings than this is data, and no list of files.
const TEXTS_MAX: usize = 10_000;

/// Adds the strings in `encoded` to `texts`. Those of a value that is nested too deeply are missed.
pub(crate) fn collect_texts(encoded: &[u8], texts: &mut Vec<Vec<u8>>) {
    let mut parser = Parser::new(encoded, DepthBudget::ON_CALLER_STACK);
    let mut collect = |part: &ValueHeader<'_>| {
        if let ValueHeader::Leaf(TEXT, text) = part
            && text.len() < PATH_BYTES_MAX
            && texts.len() < TEXTS_MAX
        {
            texts.push(text.to_vec());
        }
    };
    _ = parser.read_tag().and_then(|tag| parser.walk(tag, &mut collect));
}
