//! What programs, workers and executors agree on about a task's environment, besides [the names of
//! its variables](allhands_variables).

use allhands_variables::{
    ALLHANDS_DIRECTORY_STAMP, ALLHANDS_FOLDER_TIME, ALLHANDS_GIVEN, ALLHANDS_LOG,
    ALLHANDS_REMOVALS, ALLHANDS_SESSION,
};

/// The variables that may differ between two calls that compute the same.
pub const INCIDENTAL: [&str; 6] = [
    ALLHANDS_DIRECTORY_STAMP,
    ALLHANDS_REMOVALS,
    ALLHANDS_FOLDER_TIME,
    ALLHANDS_GIVEN,
    ALLHANDS_LOG,
    ALLHANDS_SESSION,
];

/// Appended to the value of [`ALLHANDS_SESSION`] for a detached job, which outlives its program.
pub const DETACHED_SUFFIX: &str = " detached";

/// The subdirectory of the workspace that stands for `/`.
pub const WORKSPACE_ROOT: &str = "root";

/// The name of a file in the workspace. It lists the private directories, where a task's new files
/// never reach the program. Each path ends with a zero byte.
pub const PRIVATE_DIRECTORIES_LIST: &str = "private";

/// The name of a file in the workspace. It lists the files in the private directories that come
/// from the worker's machine and not from the program.
pub const WORKER_FILES_LIST: &str = "foreign";

/// The name of a file in the workspace. It lists the files and directories that were copied from
/// the program.
pub const COPIED_FILES_LIST: &str = "copies";

/// The name of a file in a mounted workspace. It lists the named files and directories.
pub const MOUNTED_FILES_LIST: &str = "mounted";
