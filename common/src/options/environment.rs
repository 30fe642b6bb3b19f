//! The variables in which a program describes its environment to workers, and those in which a
//! worker describes an executor's environment to it.
//!
//! The leader reads none of them.

/// The program's working directory at the time of the call.
pub const WORKING_DIRECTORY: &str = "ALLHANDS_DIRECTORY";

/// The working directory in hexadecimal, if its path is not UTF-8.
pub const WORKING_DIRECTORY_HEX: &str = "ALLHANDS_DIRECTORY_HEX";

/// A fingerprint of the working directory, so that a worker can tell whether it sees the same one.
/// A program that does not set it gets no workspace.
pub const DIRECTORY_FINGERPRINT: &str = "ALLHANDS_DIRECTORY_STAMP";

/// The other directories with modules of the program: a list of paths, in hexadecimal.
pub const MODULE_DIRECTORIES: &str = "ALLHANDS_MODULE_FOLDERS";

/// The `LD_LIBRARY_PATH` with which the program was started. It applies on workers that use the
/// program's libraries in place.
pub const LIBRARY_PATH: &str = "ALLHANDS_LIBRARY_PATH";

/// Names the program's session, so that an executor's output and files belong to one program. Only
/// a program that takes printed output on a [direct link](crate::wire::direct) sets it.
pub const SESSION: &str = "ALLHANDS_SESSION";

/// How often the program has removed directories that its tasks had created. Executors keep such
/// directories, so a changed count makes workers start new executors.
pub const DIRECTORY_REMOVAL_COUNT: &str = "ALLHANDS_REMOVALS";

/// The suffix of the value of [`SESSION`] if the job goes on without its program.
pub const DETACHED_SUFFIX: &str = " detached";

/// From the worker: the directory of the executor's workspace. Empty if the worker sees the
/// program's directory.
pub const WORKSPACE: &str = "ALLHANDS_WORKSPACE";

/// The subdirectory of the workspace that stands for `/`.
pub const WORKSPACE_ROOT: &str = "root";

/// A file in the workspace that lists the directories in which a task's new files would be lost.
/// Each path ends with a zero byte.
pub const PRIVATE_DIRECTORIES_LIST: &str = "private";

/// A file in the workspace that lists the worker's own files in the private directories.
pub const WORKER_FILES_LIST: &str = "foreign";

/// A file in the workspace that lists the copies of the program's files and directories.
pub const COPIED_FILES_LIST: &str = "copies";

/// Set by the worker to the directory that describes the mounts which put the program's files at
/// their original paths.
pub const MOUNT_SETUP_DIRECTORY: &str = "ALLHANDS_VIEW";

/// Set by the worker to the reason why the program's files are not at their original paths.
pub const RELOCATION_REASON: &str = "ALLHANDS_RELOCATES";

/// From the worker: the part of the executor's `LD_LIBRARY_PATH` that the commands of its tasks
/// need.
pub const SUBPROCESS_LIBRARY_PATH: &str = "ALLHANDS_COMMAND_LIBRARIES";

/// Set by the worker to the location of its own package directories, which the program's
/// environment hides.
pub const SHADOWED_PACKAGES: &str = "ALLHANDS_COVERED_PACKAGES";
