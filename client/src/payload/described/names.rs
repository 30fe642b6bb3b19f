//! Builds the table of layouts while a value is written.
//!
//! serde names a struct's fields only as it writes them. So the layouts form a tree with a step for each name, and a struct
//! that was seen before costs one comparison of addresses for each field.

use smallvec::SmallVec;

use super::error::{Error, Result};
use super::{NAME_BYTES_MAX, put_count};

/// A place in the tree: the names of a struct so far.
#[derive(Debug, Clone, Copy)]
pub(super) struct Path(u32);

impl Path {
    pub(super) const EMPTY: Self = Self(0);
}

/// Marks a missing link. The root is nobody's child or sibling.
const NO_STEP: u32 = 0;

#[derive(Debug, Clone, Copy)]
struct Step {
    name: &'static str,
    parent: u32,
    child: u32,
    sibling: u32,
    /// The latest layout that ends here, counted from 1.
    layout: u32,
}

#[derive(Debug, Clone, Copy)]
struct Layout {
    kind: u8,
    number: u32,
    path: Path,
    /// An earlier layout with the same names, counted from 1.
    twin: u32,
}

/// The layouts of one value. A few small structs need no allocation.
#[derive(Debug)]
pub(super) struct Names {
    steps: SmallVec<[Step; 16]>,
    layouts: SmallVec<[Layout; 4]>,
}

impl Names {
    #[inline]
    pub(super) fn new() -> Self {
        Self { steps: SmallVec::new(), layouts: SmallVec::new() }
    }

    /// `path` with one more name.
    #[inline]
    pub(super) fn step(&mut self, path: Path, name: &'static str) -> Path {
        let steps = &self.steps[..];
        if let Some(&Step { child, .. }) = steps.get(path.0 as usize)
            && child != NO_STEP
            && std::ptr::eq(steps[child as usize].name, name)
        {
            return Path(child);
        }
        self.find_or_add(path, name)
    }

    fn find_or_add(&mut self, Path(parent): Path, name: &'static str) -> Path {
        let new = Step { name, parent, child: NO_STEP, sibling: NO_STEP, layout: 0 };
        if self.steps.is_empty() {
            self.steps.push(new);
        }
        let steps = &mut self.steps[..];
        let first = steps[parent as usize].child;
        let mut at = first;
        while at != NO_STEP {
            let step = &steps[at as usize];
            if std::ptr::eq(step.name, name) || step.name == name {
                return Path(at);
            }
            at = step.sibling;
        }
        let added = steps.len() as u32;
        steps[parent as usize].child = added;
        self.steps.push(Step { sibling: first, ..new });
        Path(added)
    }

    /// The number of the layout with the names in `path`. `number` is their count, or the index of a variant.
    #[inline]
    pub(super) fn layout(&mut self, kind: u8, number: u32, path: Path) -> u32 {
        let latest = self.steps.get(path.0 as usize).map_or(0, |step| step.layout);
        let mut at = latest;
        while let Some(index) = at.checked_sub(1) {
            let layout = &self.layouts[index as usize];
            if layout.kind == kind && layout.number == number {
                return index;
            }
            at = layout.twin;
        }
        self.add_layout(Layout { kind, number, path, twin: latest })
    }

    fn add_layout(&mut self, layout: Layout) -> u32 {
        if self.steps.is_empty() {
            // A struct without fields ends at the root.
            self.find_or_add(Path::EMPTY, "");
        }
        self.layouts.push(layout);
        let count = self.layouts.len() as u32;
        self.steps[layout.path.0 as usize].layout = count;
        count - 1
    }

    /// Appends the table, if there are layouts.
    #[inline]
    pub(super) fn write(&self, out: &mut Vec<u8>) -> Result<()> {
        if self.layouts.is_empty() { Ok(()) } else { self.write_table(out) }
    }

    fn write_table(&self, out: &mut Vec<u8>) -> Result<()> {
        let start = out.len();
        for layout in &self.layouts {
            out.push(layout.kind);
            put_count(out, layout.number as usize);
            write_names(&self.steps, layout.path.0, out)?;
        }
        let bytes = out.len() - start;
        if bytes >= usize::from(u8::MAX) {
            out.extend_from_slice(&(bytes as u32).to_le_bytes());
        }
        out.push(u8::try_from(bytes).unwrap_or(u8::MAX));
        Ok(())
    }
}

/// Appends the names from the root to the step `last`.
fn write_names(steps: &[Step], last: u32, out: &mut Vec<u8>) -> Result<()> {
    let Step { name, parent, .. } = steps[last as usize];
    if last == NO_STEP {
        return Ok(());
    }
    write_names(steps, parent, out)?;
    if name.len() > NAME_BYTES_MAX {
        let what = format_args!("the name of a field or variant has over {NAME_BYTES_MAX} bytes");
        return Err(Error::of(&what));
    }
    put_count(out, name.len());
    out.extend_from_slice(name.as_bytes());
    Ok(())
}
