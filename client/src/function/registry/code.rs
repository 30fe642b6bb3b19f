//! Identifies the code that a cached function can run.
//!
//! No attempt is made to find out which machine code a function reaches: anonymous data has no
//! size, so such a guess misses edits to tables. The unit is a whole library, or the whole build.

use allhands_common::options::surroundings::Surroundings;

use super::Task;
use crate::backend::process::{self, has_registries, this_build};
use crate::function::call::InputsDigest;

/// What all tasks of this program are told about it now. `is_remote` means that their executors are
/// not children of this process.
pub(crate) fn program_surroundings(is_remote: bool) -> Surroundings {
    let build = if InputsDigest::is_needed_by_tasks() { this_build() } else { None };
    Surroundings { build, ..process::surroundings_of_tasks(is_remote) }
}

/// The code that `task` can run and its id, if it is called without an initializer.
pub(super) fn id_of(task: &Task) -> Option<(Code, u128)> {
    let build = this_build()?;
    Some(match task.library.filter(|_| !has_registries()) {
        Some(library) => {
            // Cargo does not notice when a shared library is replaced.
            let both = blake3::keyed_hash(&build.shared_libraries, &library.to_bytes());
            (Code::Library, short(both.as_bytes()))
        }
        None => (Code::Build, short(&build.program.0)),
    })
}

/// What a function's results belong to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Code {
    Library,
    Build,
    /// The function's `version` stands for its code.
    Promised,
}

/// Comes before the number of a `version`. The results of releases up to 0.1.5 lack it.
pub(crate) const PROMISED_PREFIX: char = 'v';

/// The first half of a hash.
pub(crate) fn short(hash: &[u8; 32]) -> u128 {
    u128::from_le_bytes(std::array::from_fn(|at| hash[at]))
}
