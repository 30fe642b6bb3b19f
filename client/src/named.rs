//! The files, outputs and variables that the shell names for a program that stays unchanged.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{self, PathBuf};
use std::sync::LazyLock;

/// What every call of the program gets.
#[derive(Debug, Default)]
pub struct Named {
    /// `ALLHANDS_FILES`, as absolute paths. They need not exist yet.
    pub files: Vec<PathBuf>,
    /// `ALLHANDS_OUTPUTS`, likewise.
    pub outputs: Vec<PathBuf>,
    /// `ALLHANDS_ENV`, with the values.
    pub env: Vec<(String, String)>,
}

impl Named {
    /// Reads the variables. Relative paths begin at the working directory.
    pub fn now() -> Self {
        let paths = |name| list(name).iter().filter_map(|it| path::absolute(it).ok()).collect();
        let variable = |name: &PathBuf| Some((name.to_str()?.into(), std::env::var(name).ok()?));
        Self {
            files: paths("ALLHANDS_FILES"),
            outputs: paths("ALLHANDS_OUTPUTS"),
            env: list("ALLHANDS_ENV").iter().filter_map(variable).collect(),
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.files.is_empty() && self.outputs.is_empty() && self.env.is_empty()
    }

    /// Those of the files that exist. A program may make one later.
    pub(crate) fn existing_files(&self) -> Vec<PathBuf> {
        self.files.iter().filter(|path| path.exists()).cloned().collect()
    }
}

/// The items of a variable, between colons or commas.
fn list(name: &str) -> Vec<PathBuf> {
    let all = std::env::var_os(name).unwrap_or_default();
    let items = all.as_bytes().split(|byte| b":,".contains(byte)).filter(|item| !item.is_empty());
    items.map(|item| OsStr::from_bytes(item).into()).collect()
}

/// What was named when a Rust program started. Nothing in a task, whose calls inherit it, and in an interpreter, which asks itself.
pub(crate) fn by_variables() -> &'static Named {
    static NAMED: LazyLock<Named> = LazyLock::new(|| {
        let is_interpreter = allhands_session::program::SCRIPT.get().is_some();
        if allhands_executor::is_executor() || is_interpreter {
            Named::default()
        } else {
            Named::now()
        }
    });
    &NAMED
}
