//! Parses an encoded value without knowing its type. Counts that exceed the remaining bytes are
//! rejected.

use smallvec::SmallVec;

use super::depth::DepthBudget;
use super::error::{Error, Result};
use super::{
    BYTES, CHAR, COMPACT_AND_READABLE, DATA_VARIANT, ERR, EXTENDED_LAYOUT, FALSE, FIRST_LAYOUT_TAG,
    GAP, MAP, NAME_BYTES_MAX, NONE, OK, ROW_TAG_OFFSET, SEQUENCE, SOME, STRUCT_WITH_GAPS, TEXT,
    TRUE, TUPLE, TUPLE_ROW_TAG_OFFSET, Tag, UNIT, UNIT_VARIANT, number_width,
};

/// A pseudo-tag which says that the current value is the field or variant name in
/// [`Parser::current_name`]. It never occurs in encoded bytes.
pub(super) const NAME_TAG: Tag = Tag::MAX;

/// The unread part of a byte slice. Each read consumes bytes from the front.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cursor<'de>(pub(super) &'de [u8]);

impl<'de> Cursor<'de> {
    #[inline]
    pub(super) fn take(&mut self, count: usize) -> Result<&'de [u8]> {
        self.0.split_off(..count).ok_or_else(Error::malformed)
    }

    #[inline]
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (array, rest) = self.0.split_first_chunk().ok_or_else(Error::malformed)?;
        self.0 = rest;
        Ok(*array)
    }

    #[inline(always)]
    fn read_varint(&mut self) -> Result<usize> {
        match self.array()? {
            [small @ ..0x80] => Ok(small.into()),
            [first] => self.multibyte_varint(first),
        }
    }

    #[inline(never)]
    fn multibyte_varint(&mut self, first: u8) -> Result<usize> {
        let mut number = usize::from(first & 0x7f);
        for shift in (7..56).step_by(7) {
            let [byte] = self.array()?;
            number |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(Error::malformed())
    }

    /// Reads the count of the elements that follow. Each takes at least one byte, which bounds the
    /// count.
    #[inline]
    pub(super) fn read_count(&mut self) -> Result<usize> {
        let count = self.read_varint()?;
        if count <= self.0.len() { Ok(count) } else { Err(Error::malformed()) }
    }

    /// Reads a length-prefixed byte string.
    #[inline]
    pub(super) fn read_string(&mut self) -> Result<&'de [u8]> {
        let count = self.read_varint()?;
        self.take(count)
    }

    /// Reads the next field or variant name of a layout.
    #[inline]
    pub(super) fn read_name(&mut self) -> Result<&'de [u8]> {
        let name = self.read_string()?;
        if name.len() <= NAME_BYTES_MAX { Ok(name) } else { Err(Error::malformed()) }
    }
}

/// The names of a struct's fields, or the name of a variant.
#[derive(Debug, Clone, Copy)]
pub(super) struct Layout<'de> {
    pub(super) kind: u8,
    /// The count of fields, or the index of the variant.
    pub(super) count_or_index: u32,
    pub(super) names: Cursor<'de>,
    /// Caches the list of fields, from the type being deserialised, that was last found to match
    /// `names`.
    pub(super) matched_fields: Option<&'static [&'static str]>,
}

impl Layout<'_> {
    const fn variant(count_or_index: u32, name: &'static [u8]) -> Self {
        Self { kind: DATA_VARIANT, count_or_index, names: Cursor(name), matched_fields: None }
    }

    #[inline]
    pub(super) const fn is_struct(&self) -> bool {
        self.kind <= STRUCT_WITH_GAPS
    }
}

/// Describes the unread elements of a sequence or tuple.
#[derive(Debug, Clone, Copy)]
pub(super) struct SequenceHeader {
    pub(super) count: usize,
    /// For a packed sequence of numbers (a row), the tag that all elements share. `None` if each
    /// element has its own tag.
    pub(super) element_tag: Option<Tag>,
    pub(super) is_tuple: bool,
}

/// The outermost level of a value. Any nested values are still unread.
#[derive(Debug, Clone, Copy)]
pub(super) enum ValueHeader<'de> {
    /// A scalar or a string: its tag, and its bytes without a length prefix.
    Leaf(Tag, &'de [u8]),
    Some,
    Sequence(SequenceHeader),
    Map(usize),
    StructOrVariant(Layout<'de>),
    CompactAndReadable,
}

impl ValueHeader<'_> {
    /// How many values are directly inside.
    pub(super) const fn child_count(&self) -> usize {
        match *self {
            Self::Leaf(..) | Self::StructOrVariant(Layout { kind: UNIT_VARIANT, .. }) => 0,
            Self::Some | Self::StructOrVariant(Layout { kind: DATA_VARIANT, .. }) => 1,
            Self::StructOrVariant(Layout { count_or_index, .. }) => count_or_index as usize,
            Self::Sequence(items) => items.count,
            Self::Map(count) => 2 * count,
            Self::CompactAndReadable => 2,
        }
    }
}

#[derive(Debug)]
pub(super) struct Parser<'de> {
    /// The unread bytes. They include the trailing table of layouts until that table has been
    /// parsed.
    pub(super) rest: Cursor<'de>,
    pub(super) depth_budget: DepthBudget,
    /// The name of a field or variant that is being read as a value.
    pub(super) current_name: &'de [u8],
    layouts: SmallVec<[Layout<'de>; 4]>,
}

impl<'de> Parser<'de> {
    #[inline]
    pub(super) fn new(bytes: &'de [u8], depth_budget: DepthBudget) -> Self {
        Self { rest: Cursor(bytes), depth_budget, current_name: &[], layouts: SmallVec::new() }
    }

    /// The tag of the next value.
    #[inline]
    pub(super) fn read_tag(&mut self) -> Result<Tag> {
        match self.rest.array()? {
            [tag] if Tag::from(tag) != EXTENDED_LAYOUT => Ok(tag.into()),
            _ => self.read_extended_tag(),
        }
    }

    #[cold]
    fn read_extended_tag(&mut self) -> Result<Tag> {
        let tag = Tag::try_from(self.rest.read_varint()? + FIRST_LAYOUT_TAG as usize);
        tag.ok().filter(|tag| *tag != NAME_TAG).ok_or_else(Error::malformed)
    }

    /// The tag of the next value inside `part`.
    fn read_child_tag(&mut self, part: &ValueHeader<'_>) -> Result<Tag> {
        match part {
            ValueHeader::Sequence(SequenceHeader { element_tag: Some(tag), .. }) => Ok(*tag),
            _ => self.read_tag(),
        }
    }

    /// Returns the layout that `tag` refers to. `tag` must be at least [`FIRST_LAYOUT_TAG`].
    #[inline]
    pub(super) fn layout(&mut self, tag: Tag) -> Result<&mut Layout<'de>> {
        if self.layouts.is_empty() {
            self.read_table()?;
        }
        self.layouts.get_mut((tag - FIRST_LAYOUT_TAG) as usize).ok_or_else(Error::malformed)
    }

    fn read_table(&mut self) -> Result<()> {
        let rest = &mut self.rest.0;
        let mut bytes = usize::from(*rest.split_off_last().ok_or_else(Error::malformed)?);
        if bytes == usize::from(u8::MAX) {
            let (front, long) = rest.split_last_chunk().ok_or_else(Error::malformed)?;
            *rest = front;
            bytes = u32::from_le_bytes(*long) as usize;
        }
        let start = rest.len().checked_sub(bytes).ok_or_else(Error::malformed)?;
        let mut table = Cursor(&rest[start..]);
        *rest = &rest[..start];
        while let Some(&kind) = table.0.split_off_first() {
            let count_or_index =
                u32::try_from(table.read_varint()?).map_err(|_| Error::malformed())?;
            let names = Cursor(table.read_string()?);
            if kind > DATA_VARIANT
                || kind <= STRUCT_WITH_GAPS && count_or_index as usize > names.0.len()
            {
                return Err(Error::malformed());
            }
            self.layouts.push(Layout { kind, count_or_index, names, matched_fields: None });
        }
        Ok(())
    }

    /// Returns the layout if `tag` denotes a struct or a variant, and `None` otherwise.
    #[inline]
    pub(super) fn try_layout(&mut self, tag: Tag) -> Result<Option<Layout<'de>>> {
        Ok(match tag {
            OK => Some(Layout::variant(0, b"\x02Ok")),
            ERR => Some(Layout::variant(1, b"\x03Err")),
            ..FIRST_LAYOUT_TAG | NAME_TAG => None,
            _ => Some(*self.layout(tag)?),
        })
    }

    /// Reads the element count if `tag` denotes a sequence, a tuple or a packed row of numbers.
    /// Returns `None` otherwise.
    #[inline]
    pub(super) fn read_sequence_header(&mut self, tag: Tag) -> Result<Option<SequenceHeader>> {
        let (element_tag, is_tuple) = match tag {
            SEQUENCE | TUPLE => (None, tag == TUPLE),
            _ if number_width(tag.wrapping_sub(ROW_TAG_OFFSET)).is_some() => {
                (Some(tag - ROW_TAG_OFFSET), false)
            }
            _ if number_width(tag.wrapping_sub(TUPLE_ROW_TAG_OFFSET)).is_some() => {
                (Some(tag - TUPLE_ROW_TAG_OFFSET), true)
            }
            _ => return Ok(None),
        };
        Ok(Some(SequenceHeader { count: self.rest.read_count()?, element_tag, is_tuple }))
    }

    /// Reads the bytes of all elements at once, if they are packed numbers.
    #[inline]
    pub(super) fn read_packed_numbers(
        &mut self,
        items: SequenceHeader,
    ) -> Result<Option<&'de [u8]>> {
        items
            .element_tag
            .and_then(number_width)
            .map(|width| self.rest.take(items.count * width))
            .transpose()
    }

    /// Reads the outermost level of the value with this tag, and leaves nested values unread.
    pub(super) fn read_header(&mut self, tag: Tag) -> Result<ValueHeader<'de>> {
        Ok(match tag {
            UNIT | FALSE | TRUE | NONE | GAP => ValueHeader::Leaf(tag, &[]),
            CHAR => ValueHeader::Leaf(tag, self.rest.take(size_of::<char>())?),
            TEXT | BYTES => ValueHeader::Leaf(tag, self.rest.read_string()?),
            NAME_TAG => ValueHeader::Leaf(TEXT, self.current_name),
            SOME => ValueHeader::Some,
            MAP => ValueHeader::Map(self.rest.read_count()?),
            COMPACT_AND_READABLE => ValueHeader::CompactAndReadable,
            _ if let Some(width) = number_width(tag) => {
                ValueHeader::Leaf(tag, self.rest.take(width)?)
            }
            _ if let Some(items) = self.read_sequence_header(tag)? => ValueHeader::Sequence(items),
            _ => ValueHeader::StructOrVariant(self.try_layout(tag)?.ok_or_else(Error::malformed)?),
        })
    }

    /// Reads the value with this tag, and calls `visit` for it and for every nested value, except
    /// for packed numbers.
    pub(super) fn walk(
        &mut self,
        tag: Tag,
        visit: &mut dyn FnMut(&ValueHeader<'de>),
    ) -> Result<()> {
        let part = self.read_header(tag)?;
        visit(&part);
        if let ValueHeader::Sequence(items) = part
            && self.read_packed_numbers(items)?.is_some()
        {
            return Ok(());
        }
        self.read_children(&part, &mut |parser, tag| parser.walk(tag, visit))
    }

    /// Calls `read` for each value directly inside `part`.
    pub(super) fn read_children(
        &mut self,
        part: &ValueHeader<'_>,
        read: &mut dyn FnMut(&mut Self, Tag) -> Result<()>,
    ) -> Result<()> {
        if part.child_count() == 0 {
            return Ok(());
        }
        self.depth_budget.enter()?;
        for _ in 0..part.child_count() {
            let tag = self.read_child_tag(part)?;
            read(self, tag)?;
        }
        self.depth_budget.leave();
        Ok(())
    }

    /// Passes over the next value.
    pub(super) fn skip(&mut self) -> Result<()> {
        let tag = self.read_tag()?;
        self.walk(tag, &mut |_| ())
    }

    /// Rewinds to the position `earlier`. If the table of layouts was parsed in the meantime, its
    /// bytes stay excluded.
    pub(super) fn rewind(&mut self, earlier: Cursor<'de>) -> Result<()> {
        let length = self.rest.0.as_ptr_range().end.addr() - earlier.0.as_ptr().addr();
        self.rest = Cursor({ earlier }.take(length)?);
        Ok(())
    }

    /// Checks that all bytes were read.
    #[inline]
    pub(super) fn finish(&mut self) -> Result<()> {
        if !self.rest.0.is_empty() && self.layouts.is_empty() {
            // The remaining bytes may be a table of layouts that nothing refers to. That happens if
            // the writer discarded the only nested value that used a layout.
            self.layout(FIRST_LAYOUT_TAG)?;
        }
        if self.rest.0.is_empty() { Ok(()) } else { Err(Error::malformed()) }
    }
}
