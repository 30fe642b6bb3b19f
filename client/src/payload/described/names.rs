//! Builds the table of layouts (the field names of structs, and the names of variants) while a
//! value is written.
//!
//! serde reveals a struct's field names one at a time, as it writes the fields. So the layouts are
//! stored in a trie, with a node for each name. Each thread reuses its trie for all values, so a
//! struct that was written before costs one pointer comparison for each field.

use std::cell::Cell;
use std::collections::HashMap;

use rustc_hash::FxBuildHasher;

use super::error::{Error, Result};
use super::{NAME_BYTES_MAX, write_varint};

/// A thread discards its trie once it has more nodes than this. Only a type that creates and leaks
/// names at run time can reach the limit.
const TRIE_NODES_MAX: usize = 1 << 16;

/// The index of a trie node. The node represents the sequence of field names that a struct has
/// written so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct NamePath(u32);

impl NamePath {
    pub(super) const EMPTY: Self = Self(0);
}

#[derive(Debug)]
struct TrieNode {
    /// The parent node, and the name that this node adds to it.
    parent: (NamePath, &'static str),
    /// The child that was visited last, with its name.
    last_child: Option<(&'static str, NamePath)>,
    /// Caches the most recent layout that ended at this node: its kind, its field count or variant
    /// index, and its index in [`LayoutTableBuilder::layouts`].
    last_layout: Option<(u8, u32, u32)>,
}

#[derive(Debug)]
struct Layout {
    /// The layout's encoded entry in a table.
    encoded_entry: Vec<u8>,
    /// The id of the last value that used this layout, and the layout's number in that value's
    /// table.
    last_use: (u64, u32),
}

/// The layouts that a thread has written, and the table of the current value.
#[derive(Debug, Default)]
pub(super) struct LayoutTableBuilder {
    nodes: Vec<TrieNode>,
    children: HashMap<(NamePath, &'static str), NamePath, FxBuildHasher>,
    layouts: Vec<Layout>,
    layout_index: HashMap<(NamePath, u8, u32), u32, FxBuildHasher>,
    /// The id of the value that is being written. It grows by one for each value.
    value_id: u64,
    table: Vec<u8>,
    table_entry_count: u32,
}

thread_local! {
    static THREAD_BUILDER: Cell<Option<Box<LayoutTableBuilder>>> = const { Cell::new(None) };
}

impl LayoutTableBuilder {
    /// Takes this thread's builder, with an empty table. A nested encoding that starts before the
    /// builder is put back gets a new builder.
    #[inline]
    pub(super) fn take() -> Box<Self> {
        let mut names =
            THREAD_BUILDER.try_with(Cell::take).ok().flatten().unwrap_or_else(Self::with_root);
        names.table.clear();
        names.value_id += 1;
        names.table_entry_count = 0;
        names
    }

    #[cold]
    fn with_root() -> Box<Self> {
        let root = TrieNode { parent: (NamePath::EMPTY, ""), last_child: None, last_layout: None };
        Box::new(Self { nodes: vec![root], ..Self::default() })
    }

    /// Appends the table, if there are layouts, and keeps the trie for the thread's next value.
    #[inline]
    pub(super) fn finish(self: Box<Self>, out: &mut Vec<u8>) {
        if !self.table.is_empty() {
            out.extend_from_slice(&self.table);
            let bytes = self.table.len();
            if bytes >= usize::from(u8::MAX) {
                out.extend_from_slice(&(bytes as u32).to_le_bytes());
            }
            out.push(u8::try_from(bytes).unwrap_or(u8::MAX));
        }
        if self.nodes.len() <= TRIE_NODES_MAX {
            // Ignore the error: thread-local storage is unavailable while the thread exits.
            _ = THREAD_BUILDER.try_with(|kept| kept.set(Some(self)));
        }
    }

    /// Returns the path that extends `path` by `name`.
    #[inline]
    pub(super) fn child(&mut self, path: NamePath, name: &'static str) -> NamePath {
        match self.nodes[path.0 as usize].last_child {
            Some((last, next)) if std::ptr::eq(last, name) => next,
            _ => self.find_child(path, name),
        }
    }

    #[inline(never)]
    fn find_child(&mut self, path: NamePath, name: &'static str) -> NamePath {
        let next = *self.children.entry((path, name)).or_insert_with(|| {
            self.nodes.push(TrieNode { parent: (path, name), last_child: None, last_layout: None });
            NamePath(self.nodes.len() as u32 - 1)
        });
        self.nodes[path.0 as usize].last_child = Some((name, next));
        next
    }

    /// Returns the table position of the layout whose names are `path`. `number` is the count of
    /// fields, or the index of a variant.
    #[inline]
    pub(super) fn intern_layout(&mut self, kind: u8, number: u32, path: NamePath) -> Result<u32> {
        let place = match self.nodes[path.0 as usize].last_layout {
            Some((of, with, place)) if (of, with) == (kind, number) => place,
            _ => self.find_layout(kind, number, path)?,
        };
        let layout = &mut self.layouts[place as usize];
        if layout.last_use.0 != self.value_id {
            layout.last_use = (self.value_id, self.table_entry_count);
            self.table_entry_count += 1;
            self.table.extend_from_slice(&layout.encoded_entry);
        }
        Ok(layout.last_use.1)
    }

    #[inline(never)]
    fn find_layout(&mut self, kind: u8, number: u32, path: NamePath) -> Result<u32> {
        let place = match self.layout_index.get(&(path, kind, number)) {
            Some(place) => *place,
            None => {
                let place = self.layouts.len() as u32;
                let encoded_entry = self.encode_entry(kind, number, path)?;
                self.layouts.push(Layout { encoded_entry, last_use: (0, 0) });
                self.layout_index.insert((path, kind, number), place);
                place
            }
        };
        self.nodes[path.0 as usize].last_layout = Some((kind, number, place));
        Ok(place)
    }

    /// Encodes a layout as an entry of the table.
    fn encode_entry(&self, kind: u8, number: u32, mut path: NamePath) -> Result<Vec<u8>> {
        let mut backwards = Vec::new();
        while path != NamePath::EMPTY {
            let (before, name) = self.nodes[path.0 as usize].parent;
            backwards.push(name);
            path = before;
        }
        let mut names = Vec::new();
        let mut entry = vec![kind];
        for name in backwards.into_iter().rev() {
            if name.len() > NAME_BYTES_MAX {
                let what =
                    format_args!("a field or variant has a name of over {NAME_BYTES_MAX} bytes");
                return Err(Error::from_message(&what));
            }
            write_varint(&mut names, name.len());
            names.extend_from_slice(name.as_bytes());
        }
        write_varint(&mut entry, number as usize);
        write_varint(&mut entry, names.len());
        entry.append(&mut names);
        Ok(entry)
    }
}
