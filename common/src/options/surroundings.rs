//! The variables in which a program describes its surroundings to workers, and those in which a worker answers to an executor.
//!
//! The leader reads none of them.

/// The program's working directory at the time of the call.
pub const DIRECTORY: &str = "ALLHANDS_DIRECTORY";

/// The same in hexadecimal, if it is not UTF-8.
pub const DIRECTORY_HEX: &str = "ALLHANDS_DIRECTORY_HEX";

/// Identifies that directory, so that a worker can tell whether it sees the very same. A program without it gets no workspace.
pub const DIRECTORY_STAMP: &str = "ALLHANDS_DIRECTORY_STAMP";

/// The other folders with modules of the program: a list of paths, in hexadecimal.
pub const MODULE_FOLDERS: &str = "ALLHANDS_MODULE_FOLDERS";

/// The `LD_LIBRARY_PATH` with which the program was started. It serves where its libraries are used in place.
pub const LIBRARY_PATH: &str = "ALLHANDS_LIBRARY_PATH";

/// Names the program's session, so that an executor's output and files belong to one program. Only a program that takes
/// printed output on a [direct link](crate::wire::direct) sets it.
pub const SESSION: &str = "ALLHANDS_SESSION";

/// How often the program has removed folders that its tasks had made. Executors keep such folders, so it needs new ones then.
pub const REMOVALS: &str = "ALLHANDS_REMOVALS";

/// The end of [`SESSION`] if the job goes on without its program.
pub const DETACHED: &str = " detached";

/// From the worker: the folder of the executor's workspace. Empty if the worker sees the program's directory.
pub const WORKSPACE: &str = "ALLHANDS_WORKSPACE";

/// In that folder: what stands for `/`.
pub const WORKSPACE_ROOT: &str = "root";

/// In that folder: the paths of the folders in which a task's new files would be lost, each ended by a zero byte.
pub const WORKSPACE_PRIVATE: &str = "private";

/// Likewise what the worker itself has in those folders.
pub const WORKSPACE_FOREIGN: &str = "foreign";

/// Likewise the copies of the program's files and folders.
pub const WORKSPACE_COPIES: &str = "copies";

/// From the worker: the folder that describes the mounts by which the program's files get their own paths.
pub const VIEW: &str = "ALLHANDS_VIEW";

/// From the worker: why the program's files have other paths.
pub const RELOCATES: &str = "ALLHANDS_RELOCATES";

/// From the worker: the part of the executor's `LD_LIBRARY_PATH` that the commands of its tasks need.
pub const COMMAND_LIBRARIES: &str = "ALLHANDS_COMMAND_LIBRARIES";

/// From the worker: where its own folders of packages are, which the program's environment covers.
pub const COVERED_PACKAGES: &str = "ALLHANDS_COVERED_PACKAGES";
