//! The names of all our environment variables, also those that only Python or a script uses.
//!
//! A released name never changes: stored jobs and built programs have it. Prefer a typed message
//! for new data.
//!
//! The comments of the public variables are the rows of `docs/reference/variables.md`, so their
//! links start from that page. After changing one, run `just manual`.
#![cfg_attr(not(test), no_std)]
#![forbid(unsafe_code)]

#[cfg(test)]
mod tests;

/// What all the names begin with.
pub const PREFIX: &str = "ALLHANDS_";

/// Declares a constant for each name. Only the tests have the table as data, so programs carry no
/// descriptions.
macro_rules! table {
    ($($audience:ident { $($(#[doc = $line:literal])+ $name:ident,)+ })+) => {
        $($($(#[doc = $line])+ pub const $name: &str = stringify!($name);)+)+

        #[cfg(test)]
        const TABLE: &[tests::Variable] = &[$($(tests::Variable {
            name: $name,
            audience: tests::Audience::$audience,
            comment: &[$($line),+],
        },)+)+];
    };
}

table! {
    Shell {
        /// the cluster to use: its directory, its coordinators as `HOST:PORT,…`, or
        /// [`exec:COMMAND`](../operations/setup.md#finding-coordinators-with-a-command)
        ///
        /// Default: this machine
        ALLHANDS_CLUSTER,
        /// the directory with your certificate and key
        ///
        /// Default: `client/` in the cluster's directory; commands prefer `admin/`
        ALLHANDS_IDENTITY,
        /// [files and directories that tasks read and write](files.md)
        ALLHANDS_SHARE,
        /// [files and directories that tasks read](files.md)
        ALLHANDS_FILES,
        /// [files and directories that tasks write](files.md#outputs)
        ALLHANDS_OUTPUTS,
        /// the names of [variables to send to tasks](surroundings.md#variables)
        ALLHANDS_ENV,
        /// `0` leaves [what tasks print](surroundings.md#printed-output) on a cluster in the
        /// workers' logs
        ///
        /// Default: the program prints it
        ALLHANDS_ECHO,
        /// `0` [turns off the observer](files.md#turning-the-observer-off) that tells which files
        /// and variables tasks miss on a cluster
        ///
        /// Default: it is on
        ALLHANDS_OBSERVE,
        /// the directory for the [cache](../concepts/cache.md#where-results-are-stored) and the
        /// history of programs without a cluster. If you set it, it also holds
        /// [originals](originals.md#what-is-kept-and-for-how-long)
        ///
        /// Default: `allhands` in `XDG_CACHE_HOME` or `~/.cache`
        ALLHANDS_CACHE,
        /// how much the [originals of replaced files](originals.md#what-is-kept-and-for-how-long)
        /// may take
        ///
        /// Default: `10GB`
        ALLHANDS_ORIGINALS_BYTES,
        /// `0` turns off the
        /// [history of programs without a cluster](dashboard.md#without-a-cluster)
        ///
        /// Default: it is kept
        ALLHANDS_HISTORY,
        /// Python only: `0` uses
        /// [the workers' own Python](python/environment.md#a-workers-own-python)
        ///
        /// Default: yours is sent
        ALLHANDS_SEND_ENVIRONMENT,
        /// Python only: `0` makes each process
        /// [import its packages](python/processes.md#packages-are-imported-once) itself
        ///
        /// Default: a worker imports them once
        ALLHANDS_PRELOAD,
        /// Rust only: the default `n_jobs` of each `Parallel` in the program, but not in its tasks
        ///
        /// Default: all slots
        ALLHANDS_N_JOBS,
        /// Rust only: `any-build` lets a named run use
        /// [results of other builds](../guides/rust/resume.md#after-you-change-the-program), and
        /// `this-build` silences the notice about them
        ALLHANDS_RESUME,
    }

    OptionEnv {
        /// where workers install a script's
        /// [declared dependencies](python/environment.md#declared-dependencies)
        ///
        /// Default: `/var/tmp/allhands-python-UID`
        ALLHANDS_ENVIRONMENTS,
        /// how long a task's process may take to start
        ///
        /// Default: 30, or 900 with declared dependencies
        ALLHANDS_START_SECONDS,
    }

    Worker {
        /// `true` gives tasks all variables of `allhands worker`, as its flag `--inherit-env` does
        ///
        /// Default: `false`
        ALLHANDS_INHERIT_ENV,
        /// the new worker's name, which `allhands scale` gives the command that starts it
        ALLHANDS_WORKER_NAME,
    }

    // The options of a batch. Its executors get them as variables.
    Internal {
        /// `job` or `task`: which tasks may share an executor.
        ALLHANDS_ISOLATION,
        /// `1` if executors support the wide cell that many threads need.
        ALLHANDS_MANY_THREADS,
        /// Calls of one job with the same value go to the same worker.
        ALLHANDS_AFFINITY,
        /// The operation on the cache that the batch's tasks are.
        ALLHANDS_CACHE_STEP,
        /// `1` if a task that takes far longer than the others also starts on an idle worker.
        ALLHANDS_SPECULATE,
        /// How many workers keep each large result.
        ALLHANDS_RESULT_REPLICAS,
        /// `1` if the batch repeats a finished call, or was called by one that does.
        ALLHANDS_RERUN,
        /// In a rerun, the id that the first task had in its first run.
        ALLHANDS_FIRST_RUN,
        /// The paths that tasks send back to the program, as a hex-encoded list.
        ALLHANDS_OUTPUT_PATHS,
        /// `1` if the batch's task is a driver.
        ALLHANDS_DRIVER,
    }

    // What a program tells workers and executors. The leader interprets none of these.
    Internal {
        /// The program's working directory at the time of the call.
        ALLHANDS_DIRECTORY,
        /// The working directory in hexadecimal, if its path is not UTF-8.
        ALLHANDS_DIRECTORY_HEX,
        /// A fingerprint of the working directory, so that a worker can tell whether it sees the
        /// same directory. If not, tasks run in a private directory, the *workspace*. Without this
        /// variable, no workspace is made.
        ALLHANDS_DIRECTORY_STAMP,
        /// Further directories that contain the program's Python modules, as a hex-encoded list of
        /// paths.
        ALLHANDS_MODULE_FOLDERS,
        /// The `LD_LIBRARY_PATH` with which the program was started. It applies on workers that use
        /// the program's libraries in place.
        ALLHANDS_LIBRARY_PATH,
        /// The program's session id, which ties an executor's printed output and files to one
        /// program. Only programs that receive printed output over a direct link set it.
        ALLHANDS_SESSION,
        /// How often the program has removed directories that its tasks had created. Executors
        /// remember such directories, so a changed count makes workers start new executors.
        ALLHANDS_REMOVALS,
        /// Calls with the same value may share a process although their files differ, because the
        /// worker can show each call its own version of the program's folder.
        ALLHANDS_FOLDER_EPOCH,
        /// When the shared folder had last changed, in nanoseconds since 1970. A program that gets
        /// files from a call that it has not made itself spares newer ones.
        ALLHANDS_FOLDER_TIME,
        /// The paths of the option `share`, as a hex-encoded list.
        ALLHANDS_SHARED_PATHS,
        /// The program's umask in octal, which tasks with outputs use in a workspace.
        ALLHANDS_UMASK,
        /// The named paths that tasks also find in their worker's home, as a hex-encoded list. Each
        /// has two items: its path relative to the program's home, and its real path.
        ALLHANDS_HOME_PATHS,
        /// The most verbose levels that tasks log for the program, and the version of its filter.
        ALLHANDS_LOG,
        /// A digest of a call's variables, files and initializer, for the cache keys of its own
        /// calls.
        ALLHANDS_GIVEN,
        /// The program's command line in hexadecimal, or `@` and its length if it is appended to
        /// the executable.
        ALLHANDS_COMMAND_LINE,
        /// The id of the snapshot of the program's variables and directory that a batch has.
        ALLHANDS_MOMENT,
        /// The stack size of the program's main thread, in bytes.
        ALLHANDS_STACK,
        /// The initializer function and its arguments.
        ALLHANDS_INITIALIZER,
        /// Says that a program can act as a template, and lists the variables that it reads only
        /// after the fork, with commas between them. Executors that differ only in those share a
        /// template. In the template itself, the worker sets it to `serve`.
        ALLHANDS_TEMPLATE,
        /// What an interpreter's template imports before it forks. That only makes new processes
        /// start sooner, so calls that differ in it share their processes.
        ALLHANDS_TEMPLATE_IMPORTS,
        /// The plan by which a worker starts the tools that a batch needs. Workers before 0.1.5
        /// ignore it.
        ALLHANDS_TOOLS,
        /// Marks the tasks of `allhands parallel`, whose executor is the worker's own `allhands`.
        ALLHANDS_COMMANDS,
    }

    // What a worker tells its executors.
    Internal {
        /// `PID:PATH`, the worker's process id and socket. It applies only to a process whose
        /// parent has that id.
        ALLHANDS_EXECUTOR,
        /// The directory of the worker's store. A worker that sets it accepts the deposit of a
        /// read-only file from there.
        ALLHANDS_EXECUTOR_STORE,
        /// The directory of the cluster's cache.
        ALLHANDS_EXECUTOR_CACHE,
        /// The limit of open files that the worker was started with.
        ALLHANDS_OPEN_FILES,
        /// The path of the worker's executable. Executors search for Python in the same directory.
        /// One that runs as another user cannot read the path from `/proc`.
        ALLHANDS_WORKER_COMMAND,
        /// Repeats the `PATH` that the operator gives to tasks, so that Python can tell it from a
        /// program's.
        ALLHANDS_WORKER_PATH,
        /// Tells a template the numbers of the packages that it must not import.
        ALLHANDS_TEMPLATE_LEFT_OUT,
        /// The private directory in which the executor's tasks run. It is empty if the worker sees
        /// the program's own directory.
        ALLHANDS_WORKSPACE,
        /// A socket for requests about the folder.
        ALLHANDS_FOLDER_SOCKET,
        /// Set if the worker tells the attributes of files on that socket. Executors of 0.1.4 ask
        /// for them only then.
        ALLHANDS_FOLDER_ATTRIBUTES,
        /// If the workspace is mounted, the id of the process in whose namespaces the mount is.
        ALLHANDS_MOUNT_HOLDER,
        /// A directory with a list of bind mounts. The executor applies them to see the program's
        /// files at their original paths.
        ALLHANDS_VIEW,
        /// The reason why the program's files are not at their original paths.
        ALLHANDS_RELOCATES,
        /// The part of `LD_LIBRARY_PATH` that subprocesses of tasks need.
        ALLHANDS_COMMAND_LIBRARIES,
        /// Where the worker's own Python packages can still be found, after the program's Python
        /// environment is mounted over them.
        ALLHANDS_COVERED_PACKAGES,
    }

    // The trees of a batch, and where a worker has them.
    Internal {
        /// The stamp of the program's Python environment.
        ALLHANDS_PYTHON_TREE,
        /// The blob that lists the tree's files. A detached job needs it.
        ALLHANDS_PYTHON_TREE_LISTING,
        /// Set by the worker to the directory that stands for `/` in the tree. It is empty if the
        /// files are at their original paths.
        ALLHANDS_PYTHON_TREE_ROOT,
        /// Set by the worker to the real directory of its copy, even if that is mounted elsewhere.
        ALLHANDS_PYTHON_TREE_COPY,
        /// Set by the worker to the entries of `LD_LIBRARY_PATH` for the tree's executables.
        ALLHANDS_PYTHON_TREE_LIBRARIES,
        /// Set by the worker to the reason why it could not copy the tree, and uses its own files.
        ALLHANDS_PYTHON_TREE_ERROR,
        /// The directories in the tree from which Python imports, as a hex-encoded list.
        ALLHANDS_PYTHON_TREE_PATH,
        /// The stamp of the files that the program has named.
        ALLHANDS_FILES_TREE,
        /// See [`ALLHANDS_PYTHON_TREE_LISTING`].
        ALLHANDS_FILES_TREE_LISTING,
        /// See [`ALLHANDS_PYTHON_TREE_ROOT`].
        ALLHANDS_FILES_TREE_ROOT,
        /// See [`ALLHANDS_PYTHON_TREE_COPY`].
        ALLHANDS_FILES_TREE_COPY,
        /// See [`ALLHANDS_PYTHON_TREE_LIBRARIES`].
        ALLHANDS_FILES_TREE_LIBRARIES,
        /// The stamp of the program's shared libraries and tools.
        ALLHANDS_LIBRARIES_TREE,
        /// See [`ALLHANDS_PYTHON_TREE_LISTING`].
        ALLHANDS_LIBRARIES_TREE_LISTING,
        /// See [`ALLHANDS_PYTHON_TREE_ROOT`].
        ALLHANDS_LIBRARIES_TREE_ROOT,
        /// See [`ALLHANDS_PYTHON_TREE_COPY`].
        ALLHANDS_LIBRARIES_TREE_COPY,
        /// See [`ALLHANDS_PYTHON_TREE_LIBRARIES`].
        ALLHANDS_LIBRARIES_TREE_LIBRARIES,
        /// See [`ALLHANDS_PYTHON_TREE_ERROR`].
        ALLHANDS_LIBRARIES_TREE_ERROR,
        /// The stamp of the program's glibc, for workers whose own is too old.
        ALLHANDS_GLIBC_TREE,
        /// See [`ALLHANDS_PYTHON_TREE_LISTING`].
        ALLHANDS_GLIBC_TREE_LISTING,
        /// See [`ALLHANDS_PYTHON_TREE_ROOT`].
        ALLHANDS_GLIBC_TREE_ROOT,
        /// See [`ALLHANDS_PYTHON_TREE_COPY`].
        ALLHANDS_GLIBC_TREE_COPY,
        /// See [`ALLHANDS_PYTHON_TREE_LIBRARIES`].
        ALLHANDS_GLIBC_TREE_LIBRARIES,
    }

    // The driver of `allhands run`, and its program.
    Internal {
        /// Set by the worker of a driver to its encoded credential, in hexadecimal.
        ALLHANDS_DRIVER_CREDENTIAL,
        /// A variable of a driver's call, which the leader hands to whoever collects its files.
        ALLHANDS_DRIVER_COLLECTION,
        /// A variable of a driver's call with the command that its owner has typed. It is only for
        /// display.
        ALLHANDS_DRIVER_COMMAND,
        /// A variable of a driver's call, which says when and what to save. Without it, or on a
        /// worker of 0.1.4, the program's files are the outputs of that call.
        ALLHANDS_DRIVER_SAVES,
        /// Tells a start script that this worker restores checkpoints, starts tools and runs
        /// commands.
        ALLHANDS_DRIVER_HAS_SAVES,
        /// Python's start script sets this to its interpreter.
        ALLHANDS_DRIVER_INTERPRETER,
        /// Describes the copy of a Python environment to the program that starts in it.
        ALLHANDS_DRIVER_ENVIRONMENT,
        /// The tools that the program's own calls inherit.
        ALLHANDS_DRIVER_TOOLS,
        /// Set for a program to an id that all its starts share. By it, Python finds a `Memory`
        /// again that an earlier start has made.
        ALLHANDS_DRIVER_ID,
        /// Set for a program to the absolute paths of its checkpoints, with `:` between them. Its
        /// tasks do not find them in a shared folder.
        ALLHANDS_DRIVER_CHECKPOINTS,
        /// Set for a program to a file, to which it appends each warning about files and a zero
        /// byte.
        ALLHANDS_DRIVER_WARNINGS,
        /// Set for a program of `allhands run` that works in a worker's copy of the user's folder.
        ALLHANDS_DRIVER_IN_COPY,
    }

    // What only the Python package reads.
    Internal {
        /// A value of its own for each run of a program, so that no other run reuses its processes.
        ALLHANDS_PYTHON_RUN,
        /// A value of its own for each `Executor`, which thereby has its own processes.
        ALLHANDS_PYTHON_EXECUTOR,
        /// A digest of the initializer, so that calls with another get other processes.
        ALLHANDS_PYTHON_INITIALIZER,
        /// How often modules were reloaded. A new value gives calls new processes.
        ALLHANDS_PYTHON_CODE,
        /// The number and id of the chain of nested calls that a process serves.
        ALLHANDS_PYTHON_CHAIN,
        /// The value of `max_tasks_per_child`.
        ALLHANDS_PYTHON_TASKS_MAX,
        /// The paths of the two pipes by which an `Executor` shuts its processes down.
        ALLHANDS_PYTHON_PIPES,
        /// The prefix of a conda environment, and its activation variables.
        ALLHANDS_PYTHON_ACTIVATION,
        /// The options of `python -m allhands`, for its `sitecustomize.py`.
        ALLHANDS_PYTHON_POOLS,
        /// Set by the start script to the directories of the worker's own packages.
        ALLHANDS_PYTHON_OWN,
        /// Set by the start script to the loader of the program's glibc, if Python needs that.
        ALLHANDS_LOADER,
        /// The library path of that loader.
        ALLHANDS_LOADER_PATH,
        /// Tells tasks the outputs of a program without a cluster, whose calls name none.
        ALLHANDS_KEY_OUTPUTS,
    }

    // Packages and tests.
    Internal {
        /// The name of a worker's pod, which the chart puts into that worker's flags.
        ALLHANDS_POD,
        /// The unwinder library with which `python/wheel` has the extension linked.
        ALLHANDS_UNWINDER,
        /// The newest protocol version that a debug build claims to speak.
        ALLHANDS_TEST_PROTOCOL,
    }
}
