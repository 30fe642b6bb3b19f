//! Parses an encoded value without knowing its type. Counts that exceed the remaining bytes are
//! rejected.

use smallvec::SmallVec;

use super::depth::DepthBudget;
use super::error::{Error, Result};
use super::{
    BYTES, CHAR, ERR, FALSE, FAR_LAYOUT, GAP, LAYOUT, MAP, NAME_BYTES_MAX, NONE, OK, ROW, SEQUENCE,
    SOME, STRUCT_WITH_GAPS, TEXT, TRUE, TUPLE, TUPLE_ROW, TWO_FORMS, Tag, UNIT, UNIT_VARIANT,
    VARIANT, width,
};

/// The tag that the reader gives to [`Parser::name`]. It never occurs in encoded bytes.
pub(super) const NAME: Tag = Tag::MAX;

/// Bytes that are read from the front.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cursor<'de>(pub(super) &'de [u8]);

impl<'de> Cursor<'de> {
    #[inline]
    pub(super) fn take(&mut self, count: usize) -> Result<&'de [u8]> {
        self.0.split_off(..count).ok_or_else(Error::damaged)
    }

    #[inline]
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (array, rest) = self.0.split_first_chunk().ok_or_else(Error::damaged)?;
        self.0 = rest;
        Ok(*array)
    }

    #[inline(always)]
    fn varint(&mut self) -> Result<usize> {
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
        Err(Error::damaged())
    }

    /// Reads the count of the elements that follow. Each takes at least one byte, which bounds the
    /// count.
    #[inline]
    pub(super) fn count(&mut self) -> Result<usize> {
        let count = self.varint()?;
        if count <= self.0.len() { Ok(count) } else { Err(Error::damaged()) }
    }

    /// Reads a length-prefixed byte string.
    #[inline]
    pub(super) fn string(&mut self) -> Result<&'de [u8]> {
        let count = self.varint()?;
        self.take(count)
    }

    /// The next name of a layout.
    #[inline]
    pub(super) fn name(&mut self) -> Result<&'de [u8]> {
        let name = self.string()?;
        if name.len() <= NAME_BYTES_MAX { Ok(name) } else { Err(Error::damaged()) }
    }
}

/// The names of a struct's fields, or the name of a variant.
#[derive(Debug, Clone, Copy)]
pub(super) struct Layout<'de> {
    pub(super) kind: u8,
    /// The count of fields, or the index of the variant.
    pub(super) number: u32,
    pub(super) names: Cursor<'de>,
    /// A field list of the deserialised type that is already known to match these names.
    pub(super) matched_fields: Option<&'static [&'static str]>,
}

impl Layout<'_> {
    const fn variant(number: u32, name: &'static [u8]) -> Self {
        Self { kind: VARIANT, number, names: Cursor(name), matched_fields: None }
    }

    #[inline]
    pub(super) const fn is_struct(&self) -> bool {
        self.kind <= STRUCT_WITH_GAPS
    }
}

/// The elements of a sequence or tuple that are still to come.
#[derive(Debug, Clone, Copy)]
pub(super) struct Items {
    pub(super) count: usize,
    /// In a row, the tag of all elements.
    pub(super) row_tag: Option<Tag>,
    pub(super) is_tuple: bool,
}

/// One value, without the values inside of it.
#[derive(Debug, Clone, Copy)]
pub(super) enum Part<'de> {
    /// A value without others inside: its tag, and its bytes without a count.
    Leaf(Tag, &'de [u8]),
    Some,
    Items(Items),
    Map(usize),
    Named(Layout<'de>),
    TwoForms,
}

impl Part<'_> {
    /// How many values are directly inside.
    pub(super) const fn child_count(&self) -> usize {
        match *self {
            Self::Leaf(..) | Self::Named(Layout { kind: UNIT_VARIANT, .. }) => 0,
            Self::Some | Self::Named(Layout { kind: VARIANT, .. }) => 1,
            Self::Named(Layout { number, .. }) => number as usize,
            Self::Items(items) => items.count,
            Self::Map(count) => 2 * count,
            Self::TwoForms => 2,
        }
    }
}

#[derive(Debug)]
pub(super) struct Parser<'de> {
    /// The unread bytes of the value. They end in the table until that has been parsed.
    pub(super) rest: Cursor<'de>,
    pub(super) levels: DepthBudget,
    /// The name of a field or variant that is being read as a value.
    pub(super) name: &'de [u8],
    table: SmallVec<[Layout<'de>; 4]>,
}

impl<'de> Parser<'de> {
    #[inline]
    pub(super) fn new(bytes: &'de [u8], levels: DepthBudget) -> Self {
        Self { rest: Cursor(bytes), levels, name: &[], table: SmallVec::new() }
    }

    /// The tag of the next value.
    #[inline]
    pub(super) fn tag(&mut self) -> Result<Tag> {
        match self.rest.array()? {
            [tag] if Tag::from(tag) != FAR_LAYOUT => Ok(tag.into()),
            _ => self.far_tag(),
        }
    }

    #[cold]
    fn far_tag(&mut self) -> Result<Tag> {
        let tag = Tag::try_from(self.rest.varint()? + LAYOUT as usize);
        tag.ok().filter(|tag| *tag != NAME).ok_or_else(Error::damaged)
    }

    /// The tag of the next value inside `part`.
    fn tag_in(&mut self, part: &Part<'_>) -> Result<Tag> {
        match part {
            Part::Items(Items { row_tag: Some(tag), .. }) => Ok(*tag),
            _ => self.tag(),
        }
    }

    /// The layout that a tag from [`LAYOUT`] on stands for.
    #[inline]
    pub(super) fn layout(&mut self, tag: Tag) -> Result<&mut Layout<'de>> {
        if self.table.is_empty() {
            self.read_table()?;
        }
        self.table.get_mut((tag - LAYOUT) as usize).ok_or_else(Error::damaged)
    }

    fn read_table(&mut self) -> Result<()> {
        let rest = &mut self.rest.0;
        let mut bytes = usize::from(*rest.split_off_last().ok_or_else(Error::damaged)?);
        if bytes == usize::from(u8::MAX) {
            let (front, long) = rest.split_last_chunk().ok_or_else(Error::damaged)?;
            *rest = front;
            bytes = u32::from_le_bytes(*long) as usize;
        }
        let start = rest.len().checked_sub(bytes).ok_or_else(Error::damaged)?;
        let mut table = Cursor(&rest[start..]);
        *rest = &rest[..start];
        while let Some(&kind) = table.0.split_off_first() {
            let number = u32::try_from(table.varint()?).map_err(|_| Error::damaged())?;
            let names = Cursor(table.string()?);
            if kind > VARIANT || kind <= STRUCT_WITH_GAPS && number as usize > names.0.len() {
                return Err(Error::damaged());
            }
            self.table.push(Layout { kind, number, names, matched_fields: None });
        }
        Ok(())
    }

    /// The layout of a struct or variant with this tag, if it is one.
    #[inline]
    pub(super) fn layout_of(&mut self, tag: Tag) -> Result<Option<Layout<'de>>> {
        Ok(match tag {
            OK => Some(Layout::variant(0, b"\x02Ok")),
            ERR => Some(Layout::variant(1, b"\x03Err")),
            ..LAYOUT | NAME => None,
            _ => Some(*self.layout(tag)?),
        })
    }

    /// The elements of a sequence, tuple or row with this tag, if it is one.
    #[inline]
    pub(super) fn items(&mut self, tag: Tag) -> Result<Option<Items>> {
        let (row_tag, is_tuple) = match tag {
            SEQUENCE | TUPLE => (None, tag == TUPLE),
            _ if width(tag.wrapping_sub(ROW)).is_some() => (Some(tag - ROW), false),
            _ if width(tag.wrapping_sub(TUPLE_ROW)).is_some() => (Some(tag - TUPLE_ROW), true),
            _ => return Ok(None),
        };
        Ok(Some(Items { count: self.rest.count()?, row_tag, is_tuple }))
    }

    /// The bytes of all `items`, if they are a row.
    #[inline]
    pub(super) fn row(&mut self, items: Items) -> Result<Option<&'de [u8]>> {
        items.row_tag.and_then(width).map(|width| self.rest.take(items.count * width)).transpose()
    }

    /// Reads the value with this tag, up to the values inside of it.
    pub(super) fn part(&mut self, tag: Tag) -> Result<Part<'de>> {
        Ok(match tag {
            UNIT | FALSE | TRUE | NONE | GAP => Part::Leaf(tag, &[]),
            CHAR => Part::Leaf(tag, self.rest.take(size_of::<char>())?),
            TEXT | BYTES => Part::Leaf(tag, self.rest.string()?),
            NAME => Part::Leaf(TEXT, self.name),
            SOME => Part::Some,
            MAP => Part::Map(self.rest.count()?),
            TWO_FORMS => Part::TwoForms,
            _ if let Some(width) = width(tag) => Part::Leaf(tag, self.rest.take(width)?),
            _ if let Some(items) = self.items(tag)? => Part::Items(items),
            _ => Part::Named(self.layout_of(tag)?.ok_or_else(Error::damaged)?),
        })
    }

    /// Reads the value with this tag, and calls `visit` for each of its parts, except for the
    /// numbers in rows.
    pub(super) fn walk(&mut self, tag: Tag, visit: &mut dyn FnMut(&Part<'de>)) -> Result<()> {
        let part = self.part(tag)?;
        visit(&part);
        if let Part::Items(items) = part
            && self.row(items)?.is_some()
        {
            return Ok(());
        }
        self.read_children(&part, &mut |parser, tag| parser.walk(tag, visit))
    }

    /// Calls `read` for each value directly inside `part`.
    pub(super) fn read_children(
        &mut self,
        part: &Part<'_>,
        read: &mut dyn FnMut(&mut Self, Tag) -> Result<()>,
    ) -> Result<()> {
        if part.child_count() == 0 {
            return Ok(());
        }
        self.levels.enter()?;
        for _ in 0..part.child_count() {
            let tag = self.tag_in(part)?;
            read(self, tag)?;
        }
        self.levels.leave();
        Ok(())
    }

    /// Passes over the next value.
    pub(super) fn skip(&mut self) -> Result<()> {
        let tag = self.tag()?;
        self.walk(tag, &mut |_| ())
    }

    /// Rewinds to the position `earlier`. That cursor may still include the table, so it is
    /// shortened to the current end.
    pub(super) fn rewind(&mut self, earlier: Cursor<'de>) -> Result<()> {
        let length = self.rest.0.as_ptr_range().end.addr() - earlier.0.as_ptr().addr();
        self.rest = Cursor({ earlier }.take(length)?);
        Ok(())
    }

    /// Checks that all bytes were read.
    #[inline]
    pub(super) fn finish(&mut self) -> Result<()> {
        if !self.rest.0.is_empty() && self.table.is_empty() {
            // The remaining bytes may be an unused table, if the writer has discarded the only part
            // that had a layout.
            self.layout(LAYOUT)?;
        }
        if self.rest.0.is_empty() { Ok(()) } else { Err(Error::damaged()) }
    }
}
