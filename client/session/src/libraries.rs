//! The shared libraries of a Rust program. They are sent to workers with the executable, and count
//! towards the id of the program's build.

use std::path::{self, PathBuf};
use std::sync::{LazyLock, OnceLock};

use allhands_os::loaded;
use allhands_os::proc::OWN_EXECUTABLE;
use allhands_store::tree::libraries::needed_by;

static LOADED_LIBRARIES: OnceLock<Vec<PathBuf>> = OnceLock::new();

/// Records which shared libraries the dynamic loader has loaded. Call this before the program can
/// change its working directory, since the paths may be relative. Python programs skip this,
/// because their libraries are sent with the Python environment.
pub fn record_loaded() {
    LOADED_LIBRARIES.get_or_init(|| {
        loaded::libraries().iter().filter_map(|it| path::absolute(it).ok()).collect()
    });
}

/// The program's own libraries, without the system's.
pub(crate) fn non_system() -> &'static [PathBuf] {
    static NON_SYSTEM: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
        LOADED_LIBRARIES
            .get()
            .map(|loaded| needed_by(OWN_EXECUTABLE.as_ref(), loaded))
            .unwrap_or_default()
    });
    &NON_SYSTEM
}
