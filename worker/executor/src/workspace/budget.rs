//! Limits how many lookups (reports of files that tasks tried to access) one batch sends through
//! the leader. Beyond the limit, only one lookup per directory is sent.

use std::path::{Path, PathBuf};

use allhands_calls::lookups::{Kind, Lookup};
use allhands_common::sorted::SortedSet;

use super::Layout;

/// The most lookups that are sent individually. They take about a megabyte.
const LOOKUPS_MAX: usize = 10_000;

/// The most directories that get a lookup of their own. Further lookups are counted under the
/// program's working directory.
const DIRECTORIES_MAX: usize = 1000;

#[derive(Debug, Default)]
pub(super) struct LookupBudget {
    period: u64,
    lookup_count: usize,
    /// The directories for which a lookup beyond the limit was sent.
    directories: SortedSet<(Kind, PathBuf)>,
}

impl LookupBudget {
    /// Resets the budget if the journal has entered a new period, which means a new batch.
    pub(super) fn enter_period(&mut self, period: u64) {
        if period != self.period {
            *self = Self { period, ..Self::default() };
        }
    }

    /// Returns the lookup to send in place of `lookup`, or `None` to drop it. `probed` builds the
    /// single lookup that summarises a directory.
    pub(super) fn admit(
        &mut self,
        layout: &Layout,
        lookup: Lookup,
        probed: impl FnOnce(&Path) -> Option<Lookup>,
    ) -> Option<Lookup> {
        self.lookup_count += usize::from(lookup.kind != Kind::WrittenInPlace);
        let kind = match lookup.kind {
            _ if self.lookup_count <= LOOKUPS_MAX => return Some(lookup),
            Kind::Unobservable
            | Kind::LibraryMismatch
            | Kind::UnsetVariable
            | Kind::WrittenInPlace
            | Kind::TooManyLookups => return Some(lookup),
            // The program's outputs fill while tasks run, so their directories always differ from
            // the worker's.
            _ if layout.is_output(&lookup.path) => return None,
            Kind::Missing | Kind::MissingInput | Kind::Searched => Kind::TooManyLookups,
            kind @ (Kind::WorkerLocalFile
            | Kind::Relocated
            | Kind::Written
            | Kind::Lost
            | Kind::Unwritable) => kind,
        };
        let directory = match lookup.kind {
            _ if self.directories.len() >= DIRECTORIES_MAX => &layout.program_directory,
            Kind::Searched => &lookup.path,
            _ => lookup.path.parent()?,
        };
        self.directories.insert((kind, directory.into())).then_some(())?;
        if kind == Kind::TooManyLookups { probed(directory) } else { Some(lookup) }
    }
}
