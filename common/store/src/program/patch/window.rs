//! Chooses the part of the base in which a chunk is sought, its *window*.
//!
//! A linker keeps the order within a section, but it orders the sections themselves differently
//! for each program. So a chunk is sought at its own place in the base's section of the same name.
//! A patch names its window, so none of this is part of the protocol.

use std::fs::File;
use std::io;
use std::ops::Range;

use allhands_common::blob::CHUNK_BYTES;
use allhands_os::elf::sections::{self, Section};

use crate::program::offset_of;

/// How far bytes may have moved within a section, in addition to the difference of its sizes. The
/// time for a chunk is proportional to its window.
const MARGIN_BYTES: u64 = 512 << 10;

/// How much of the difference of a section's sizes counts.
const SHIFT_BYTES_MAX: u64 = 12 << 20;

/// The longest window that a patch may name. This limit is part of the protocol.
pub(super) const WINDOW_BYTES_MAX: u64 = 16 << 20;

/// Which parts of a program and its base correspond.
#[derive(Debug)]
pub(super) struct Windows {
    /// The last one is what follows all sections, such as data that was appended.
    sections: Vec<Counterparts>,
    /// For chunks that have no counterpart there.
    files: Counterparts,
}

#[derive(Debug)]
struct Counterparts {
    program: Range<u64>,
    base: Range<u64>,
}

impl Windows {
    pub(super) fn read(program: &File, base: &File) -> io::Result<Self> {
        let files =
            Counterparts { program: 0..program.metadata()?.len(), base: 0..base.metadata()?.len() };
        let [of_program, of_base] =
            [program, base].map(|it| sections::read(it).unwrap_or_default());
        let paired = of_program.iter().filter_map(|new| {
            let old = of_base.iter().find(|old| old.name == new.name)?;
            Some(Counterparts { program: new.place.clone(), base: old.place.clone() })
        });
        let rest = Counterparts {
            program: after_sections(&of_program, files.program.end),
            base: after_sections(&of_base, files.base.end),
        };
        Ok(Self { sections: paired.chain([rest]).collect(), files })
    }

    pub(super) fn of_chunk(&self, chunk: u32) -> Range<u64> {
        let chunk = offset_of(chunk)..offset_of(chunk) + u64::from(CHUNK_BYTES);
        let mut found: Vec<_> = self.sections.iter().filter_map(|it| it.seek(&chunk)).collect();
        // If a chunk's sections are far apart in the base, those with most of its bytes win.
        found.sort_by_key(|(bytes, _)| u64::MAX - bytes);
        let joined = found.into_iter().map(|(_, window)| window).reduce(|window, next| {
            let both = window.start.min(next.start)..window.end.max(next.end);
            if both.end - both.start <= WINDOW_BYTES_MAX { both } else { window }
        });
        joined.or_else(|| Some(self.files.seek(&chunk)?.1)).unwrap_or_default()
    }
}

fn after_sections(sections: &[Section], file_bytes: u64) -> Range<u64> {
    sections.iter().map(|it| it.place.end).max().unwrap_or(0).min(file_bytes)..file_bytes
}

impl Counterparts {
    /// How many bytes of `chunk` are in this part, and where in the base they can have come from.
    fn seek(&self, chunk: &Range<u64>) -> Option<(u64, Range<u64>)> {
        let Self { program, base } = self;
        let start = chunk.start.max(program.start) - program.start;
        let end = chunk.end.min(program.end).saturating_sub(program.start);
        let (new_bytes, old_bytes) = (program.end - program.start, base.end - base.start);
        let grown = new_bytes.saturating_sub(old_bytes).min(SHIFT_BYTES_MAX);
        let shrunk = old_bytes.saturating_sub(new_bytes).min(SHIFT_BYTES_MAX);
        let from = start.saturating_sub(grown + MARGIN_BYTES);
        let to = (end + shrunk + MARGIN_BYTES).min(old_bytes);
        (start < end && from < to).then(|| (end - start, base.start + from..base.start + to))
    }
}
