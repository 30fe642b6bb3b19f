//! Names of the environment variables that pass settings from a program to workers, and from a
//! worker to its executors.
//!
//! The leader interprets none of these variables.

/// The program's working directory at the time of the call.
pub const WORKING_DIRECTORY: &str = "ALLHANDS_DIRECTORY";

/// The working directory in hexadecimal, if its path is not UTF-8.
pub const WORKING_DIRECTORY_HEX: &str = "ALLHANDS_DIRECTORY_HEX";

/// A fingerprint of the working directory, so that a worker can tell whether it sees the same
/// directory. If not, tasks run in a private directory, the *workspace*. Without this variable, no
/// workspace is made.
pub const DIRECTORY_FINGERPRINT: &str = "ALLHANDS_DIRECTORY_STAMP";

/// Further directories that contain the program's Python modules, as a hex-encoded list of paths.
pub const MODULE_DIRECTORIES: &str = "ALLHANDS_MODULE_FOLDERS";

/// The `LD_LIBRARY_PATH` with which the program was started. It applies on workers that use the
/// program's libraries in place.
pub const LIBRARY_PATH: &str = "ALLHANDS_LIBRARY_PATH";

/// The program's session id, which ties an executor's printed output and files to one program. It
/// is set only by programs that receive printed output over a [direct link](crate::wire::direct).
pub const SESSION: &str = "ALLHANDS_SESSION";

/// How often the program has removed directories that its tasks had created. Executors remember such
/// directories, so a changed count makes workers start new executors.
pub const DIRECTORY_REMOVAL_COUNT: &str = "ALLHANDS_REMOVALS";

/// Calls with the same value may share a process although their files differ, because the worker
/// can show each call its own version of the program's folder.
pub const FOLDER_EPOCH: &str = "ALLHANDS_FOLDER_EPOCH";

/// The paths of the option `share`, as a hex-encoded list.
pub const SHARED_PATHS: &str = "ALLHANDS_SHARED_PATHS";

/// The program's umask in octal, which tasks with outputs use in a workspace.
pub const UMASK: &str = "ALLHANDS_UMASK";

/// The named paths that tasks also find in their worker's home, as a hex-encoded list. Each has two
/// items: its path relative to the program's home, and its real path.
pub const HOME_PATHS: &str = "ALLHANDS_HOME_PATHS";

/// The most verbose log level that tasks forward to the program.
pub const LOG_LEVEL: &str = "ALLHANDS_LOG";

/// A digest of a call's variables, files and initializer, for the cache keys of its own calls.
pub const INPUTS_DIGEST: &str = "ALLHANDS_GIVEN";

/// When the shared folder had last changed, in nanoseconds since 1970. A program that gets files
/// from a call that it has not made itself spares newer ones.
pub const FOLDER_TIME: &str = "ALLHANDS_FOLDER_TIME";

/// What an interpreter's template imports before it forks. That only makes new processes start
/// sooner, so calls that differ in it share their processes.
pub const TEMPLATE_IMPORTS: &str = "ALLHANDS_TEMPLATE_IMPORTS";

/// The variables that may differ between two calls that compute the same.
pub const INCIDENTAL: [&str; 6] = [
    DIRECTORY_FINGERPRINT,
    DIRECTORY_REMOVAL_COUNT,
    FOLDER_TIME,
    INPUTS_DIGEST,
    LOG_LEVEL,
    SESSION,
];

/// Appended to the value of [`SESSION`] for a detached job, which outlives its program.
pub const DETACHED_SUFFIX: &str = " detached";

/// Set by the worker to the executor's workspace, the private directory in which tasks run. Empty
/// if the worker sees the program's own directory.
pub const WORKSPACE: &str = "ALLHANDS_WORKSPACE";

/// Set by the worker to a socket for [requests about the folder](crate::wire::folder).
pub const FOLDER_SOCKET: &str = "ALLHANDS_FOLDER_SOCKET";

/// Set by a worker that tells the attributes of files on that socket. Executors of 0.1.4 ask for
/// them only then.
pub const FOLDER_ATTRIBUTES: &str = "ALLHANDS_FOLDER_ATTRIBUTES";

/// Set by the worker if the workspace is mounted. The value is the id of the process in whose
/// namespaces the mount is.
pub const MOUNT_HOLDER: &str = "ALLHANDS_MOUNT_HOLDER";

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

/// Set by the worker to a directory with a list of bind mounts. The executor applies the mounts to
/// see the program's files at their original paths.
pub const MOUNT_SETUP_DIRECTORY: &str = "ALLHANDS_VIEW";

/// Set by the worker to the reason why the program's files are not at their original paths.
pub const RELOCATION_REASON: &str = "ALLHANDS_RELOCATES";

/// Set by the worker to the part of `LD_LIBRARY_PATH` that subprocesses of tasks need.
pub const SUBPROCESS_LIBRARY_PATH: &str = "ALLHANDS_COMMAND_LIBRARIES";

/// Set by the worker to where its own Python packages can still be found, after the program's
/// Python environment is mounted over them.
pub const SHADOWED_PACKAGES: &str = "ALLHANDS_COVERED_PACKAGES";
