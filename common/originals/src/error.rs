//! The errors of a change that is refused or has failed.

use std::io;
use std::path::Path;

use allhands_os::disk::is_full;

/// Why a file is not replaced or removed.
pub const CHANGED: &str =
    "the program's file has changed since the call. Wait for the task before you change it";
pub const OPEN_FOR_WRITING: &str =
    "a process on the program's machine has it open for writing. Close it before the call";

/// What has kept a step from being done.
#[derive(Debug)]
pub(crate) enum Obstacle {
    /// The user has changed the path since the step was planned.
    Changed,
    OpenForWriting,
    Failed(io::Error),
}

impl From<io::Error> for Obstacle {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

impl Obstacle {
    pub(crate) fn at(self, path: &Path) -> io::Error {
        match self {
            Self::Changed => refusal(path, CHANGED),
            Self::OpenForWriting => refusal(path, OPEN_FOR_WRITING),
            Self::Failed(error) => failure(path, &error),
        }
    }
}

/// The error for a change that is not allowed.
pub fn refusal(path: &Path, problem: &str) -> io::Error {
    io::Error::other(format!(
        "a task has changed {}, but {problem}, or give the task a file of its own",
        path.display()
    ))
}

/// The error for a change that has failed.
pub fn failure(path: &Path, error: &io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::InvalidFilename {
        return bad_name(path, error);
    }
    let advice = match is_full(error) {
        true => ". Free some space; `allhands originals` shows how much the kept originals take",
        false => "",
    };
    io::Error::new(error.kind(), format!("cannot write {}: {error}{advice}", path.display()))
}

pub(crate) fn bad_name(path: &Path, error: &io::Error) -> io::Error {
    let advice = match error.kind() {
        io::ErrorKind::InvalidFilename => "it is too long",
        _ => r#"disks of Windows and memory cards refuse < > : " \ | ? * and more"#,
    };
    io::Error::other(format!(
        "cannot write {}: its disk cannot hold that name ({advice}). Choose another name",
        path.display()
    ))
}

/// The error for two names that a disk takes for one.
pub fn name_clash(path: &Path, other: &Path) -> io::Error {
    io::Error::other(format!(
        "cannot write {}: its disk cannot hold that name beside {}, since it ignores their \
         difference, such as that of upper and lower case. Choose another name",
        path.display(),
        other.display()
    ))
}
