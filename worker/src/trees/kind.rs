//! The four trees that a batch may have.

use allhands_common::options::placement::{PlacedTree, PlacedTrees};
use allhands_common::options::{Tree, Trees};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TreeKind {
    Python,
    Files,
    Libraries,
    Glibc,
}

impl TreeKind {
    /// glibc comes last, since the other trees decide whether it is needed.
    pub(super) const ALL: [Self; 4] = [Self::Python, Self::Files, Self::Libraries, Self::Glibc];

    /// What messages call the tree.
    pub(super) const fn description(self) -> &'static str {
        match self {
            Self::Python => "Python environment",
            Self::Files => "files",
            Self::Libraries => "shared libraries",
            Self::Glibc => "C library",
        }
    }

    /// Whether an executor may try the worker's own files, if the tree cannot be copied.
    pub(super) const fn is_replaceable(self) -> bool {
        matches!(self, Self::Python | Self::Libraries)
    }

    pub(super) const fn of(self, trees: &Trees) -> &Tree {
        match self {
            Self::Python => &trees.python,
            Self::Files => &trees.files,
            Self::Libraries => &trees.libraries,
            Self::Glibc => &trees.glibc,
        }
    }

    pub(super) const fn placed_in(self, trees: &mut PlacedTrees) -> &mut PlacedTree {
        match self {
            Self::Python => &mut trees.python,
            Self::Files => &mut trees.files,
            Self::Libraries => &mut trees.libraries,
            Self::Glibc => &mut trees.glibc,
        }
    }
}
