//! Limits the lookups that the tasks of one batch send through the leader. Beyond the limit, a folder stands for its files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use allhands_calls::lookups::{Kind, Lookup};

use super::Site;

/// So many lookups are sent one by one. They take about a megabyte.
const LOOKUPS_MAX: usize = 10_000;

/// After so many folders, the program's directory stands for all others.
const FOLDERS_MAX: usize = 1000;

#[derive(Debug, Default)]
pub(super) struct Budget {
    period: u64,
    lookups: usize,
    /// The folders for which a lookup beyond the limit was sent.
    folders: BTreeSet<(Kind, PathBuf)>,
}

impl Budget {
    /// Begins anew if the journal is in another period, which means another batch.
    pub(super) fn enter(&mut self, period: u64) {
        if period != self.period {
            *self = Self { period, ..Self::default() };
        }
    }

    /// What is sent for `lookup`, if anything. `probed` makes the lookup that stands for a folder's files.
    pub(super) fn admit(
        &mut self,
        site: &Site,
        lookup: Lookup,
        probed: impl FnOnce(&Path) -> Option<Lookup>,
    ) -> Option<Lookup> {
        self.lookups += 1;
        let kind = match lookup.kind {
            _ if self.lookups <= LOOKUPS_MAX => return Some(lookup),
            Kind::Unseen | Kind::Library | Kind::Variable | Kind::Probed => return Some(lookup),
            // The program's outputs fill while tasks run, so their folders always differ from the worker's.
            _ if site.is_output(&lookup.path) => return None,
            Kind::Missing | Kind::Searched => Kind::Probed,
            kind @ (Kind::Foreign | Kind::Relocated | Kind::Written) => kind,
        };
        let folder = match lookup.kind {
            _ if self.folders.len() >= FOLDERS_MAX => &site.directory,
            Kind::Searched => &lookup.path,
            _ => lookup.path.parent()?,
        };
        self.folders.insert((kind, folder.into())).then_some(())?;
        if kind == Kind::Probed { probed(folder) } else { Some(lookup) }
    }
}
