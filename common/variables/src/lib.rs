//! The names of all our environment variables, also those that only Python or a script uses.
//!
//! What a task is told needs no variable: it is a field in `allhands_common::options`. The
//! variables in which earlier releases have told it are known only to that module's `released`.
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
        ///
        /// Default: the working directory
        ALLHANDS_SHARE,
        /// [files and directories that tasks read](files.md)
        ALLHANDS_FILES,
        /// [files and directories that tasks write](files.md#outputs)
        ALLHANDS_OUTPUTS,
        /// the names of [variables to send to tasks](surroundings.md#variables)
        ALLHANDS_ENV,
        /// the names of [variables that tasks do without](surroundings.md#variables), with `*` for
        /// any text
        ALLHANDS_WITHOUT_ENV,
        /// `0` leaves [what tasks print](surroundings.md#printed-output) on a cluster in the
        /// workers' logs
        ///
        /// Default: the program prints it
        ALLHANDS_ECHO,
        /// `0` [turns off the observer](files.md#turning-the-observer-off) that tells which files
        /// and variables calls read or miss
        ///
        /// Default: it is on
        ALLHANDS_OBSERVE,
        /// the directory for the [cache](../concepts/cache.md#where-results-are-stored) and the
        /// history of programs without a cluster. If you set it, it also holds
        /// [originals](files.md#what-is-kept-and-for-how-long)
        ///
        /// Default: `allhands` in `XDG_CACHE_HOME` or `~/.cache`
        ALLHANDS_CACHE,
        /// how much the [originals of replaced files](files.md#what-is-kept-and-for-how-long)
        /// may take
        ///
        /// Default: `10GB`
        ALLHANDS_ORIGINALS_BYTES,
        /// `0` turns off the
        /// [history of programs without a cluster](../operations/monitoring.md#without-a-cluster)
        ///
        /// Default: it is kept
        ALLHANDS_HISTORY,
        /// Python only: `0` uses
        /// [the workers' own Python](python.md#a-workers-own-python)
        ///
        /// Default: yours is sent
        ALLHANDS_SEND_ENVIRONMENT,
        /// Python only: `0` makes each process
        /// [import its packages](python.md#packages-are-imported-once) itself
        ///
        /// Default: a worker imports them once
        ALLHANDS_PRELOAD,
        /// Rust only: the default `n_jobs` of each `Parallel` in the program, but not in its tasks
        ///
        /// Default: all slots
        ALLHANDS_N_JOBS,
        /// `any-build` lets cached functions and named runs use
        /// [results of other code](../concepts/cache.md#results-of-other-code), and `this-build`
        /// silences the notice about them
        ALLHANDS_RESUME,
    }

    OptionEnv {
        /// where workers install a script's
        /// [declared dependencies](python.md#declared-dependencies)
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

    // What one of our processes tells another that it starts.
    Internal {
        /// The named fields of an executor's options, with the surroundings of its tasks.
        ALLHANDS_OPTIONS,
        /// The named fields that a worker tells an executor about its machine.
        ALLHANDS_PLACEMENT,
        /// The named fields that `allhands run` tells its program.
        ALLHANDS_RUN_CONTEXT,
        /// `PID:PATH`, the worker's process id and socket. It applies only to a process whose
        /// parent has that id.
        ALLHANDS_EXECUTOR,
        /// Set in an executor, to tell whether its tasks go through all variables.
        ALLHANDS_WATCH,
        /// The options of `python -m allhands`, for its `sitecustomize.py`.
        ALLHANDS_PYTHON_POOLS,
        /// A Python program's secret for hashes, which the processes of its pool are to have.
        ALLHANDS_HASH_SECRET,
        /// The same, for the preloaded library that gives it to the next interpreter.
        ALLHANDS_PRELOADED_HASH_SECRET,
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
