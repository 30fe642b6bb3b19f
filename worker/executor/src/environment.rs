//! Gives tasks the calling program's working directory, locale, time zone and log level, and the
//! environment variables that it has set.
//!
//! These settings are passed as environment variables. Executors of an embedded cluster get a
//! snapshot of the program's whole environment instead; see [`SnapshotId`].

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{self, Path, PathBuf};
use std::sync::{LazyLock, Once};

use allhands_os::env_snapshot::{self, SnapshotId};
use allhands_os::{command_line, hex, variables};
use allhands_store::tree::stamp;
use allhands_variables::{
    ALLHANDS_COMMAND_LIBRARIES, ALLHANDS_DIRECTORY, ALLHANDS_DIRECTORY_HEX,
    ALLHANDS_DIRECTORY_STAMP, ALLHANDS_ECHO, ALLHANDS_FILES_TREE_ROOT,
    ALLHANDS_LIBRARIES_TREE_LIBRARIES, ALLHANDS_LIBRARY_PATH, ALLHANDS_LOG, ALLHANDS_MOMENT,
    ALLHANDS_OBSERVE, ALLHANDS_STACK,
};
use rustix::process::{Resource, getrlimit};

use crate::logging;

/// The stack size in bytes if `ulimit -s` is unlimited. Only the part that is used takes memory.
const UNLIMITED_STACK_BYTES: usize = 64 << 20;

/// Environment variables that are always forwarded from the program. Others may hold secrets, so
/// they are forwarded only if the program sets or lists them.
const FORWARDED_VARIABLES: [&str; 18] = [
    ALLHANDS_OBSERVE,
    "LANG",
    "LANGUAGE",
    "LC_ADDRESS",
    "LC_ALL",
    "LC_COLLATE",
    "LC_CTYPE",
    "LC_IDENTIFICATION",
    "LC_MEASUREMENT",
    "LC_MESSAGES",
    "LC_MONETARY",
    "LC_NAME",
    "LC_NUMERIC",
    "LC_PAPER",
    "LC_TELEPHONE",
    "LC_TIME",
    "RUST_MIN_STACK",
    "TZ",
];

/// The time zone of this machine, such as `Europe/Berlin`.
static TIME_ZONE: LazyLock<Option<String>> =
    LazyLock::new(|| time_zone_of(Path::new("/etc/localtime")));

/// `LD_LIBRARY_PATH` as the dynamic loader saw it when the process started, with absolute paths.
static INITIAL_LIBRARY_PATH: LazyLock<Option<String>> = LazyLock::new(|| {
    let directories = variables::at_start("LD_LIBRARY_PATH")?;
    let directories =
        std::env::split_paths(&directories).filter_map(|one| path::absolute(one).ok());
    std::env::join_paths(directories).ok()?.into_string().ok()
});

static MAIN_STACK_BYTES: LazyLock<usize> = LazyLock::new(|| {
    let limit = getrlimit(Resource::Stack).current;
    limit.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(UNLIMITED_STACK_BYTES)
});

/// Returns the name of the time zone that a symbolic link such as `/etc/localtime` points to.
fn time_zone_of(link: &Path) -> Option<String> {
    let file = std::fs::read_link(link).ok()?;
    Some(file.to_str()?.split_once("zoneinfo/")?.1.to_owned())
}

/// The stack size of a task thread, in bytes. It is at least that of the program's main thread, so
/// that a recursion that works in `main` works in a task.
pub(crate) fn stack_bytes() -> usize {
    let setting =
        [ALLHANDS_STACK, "RUST_MIN_STACK"].map(|name| std::env::var(name).ok()?.parse().ok());
    setting.into_iter().flatten().fold(*MAIN_STACK_BYTES, usize::max)
}

/// The extra environment variables of executors. `is_remote` means that they are not children of
/// this process.
pub fn executor_variables(is_remote: bool) -> Vec<(String, String)> {
    // A task's calls inherit the task's environment.
    if crate::is_executor() {
        return Vec::new();
    }
    let log = logging::encode_filter().map(|filter| (ALLHANDS_LOG, filter));
    let mut all: Vec<(&str, String)> = log.into_iter().collect();
    if is_remote {
        if let Ok(path) = std::env::current_dir() {
            all.push(match path.to_str() {
                Some(text) => (ALLHANDS_DIRECTORY, text.to_owned()),
                None => (ALLHANDS_DIRECTORY_HEX, hex::encode(path.as_os_str().as_bytes())),
            });
            all.push((ALLHANDS_DIRECTORY_STAMP, stamp::for_path(&path)));
        }
        all.push((ALLHANDS_ECHO, std::env::var(ALLHANDS_ECHO).unwrap_or_else(|_| "1".into())));
        all.extend(
            INITIAL_LIBRARY_PATH.clone().map(|directories| (ALLHANDS_LIBRARY_PATH, directories)),
        );
        all.extend(
            FORWARDED_VARIABLES.iter().filter_map(|name| Some((*name, std::env::var(name).ok()?))),
        );
        if std::env::var_os("TZ").is_none() {
            all.extend(TIME_ZONE.clone().map(|zone| ("TZ", zone)));
        }
        all.push((ALLHANDS_STACK, MAIN_STACK_BYTES.to_string()));
        all.extend(command_line::environment_variable());
    } else {
        all.extend(SnapshotId::capture().map(|now| (ALLHANDS_MOMENT, now.to_env_value())));
    }
    let all = all.into_iter().map(|(name, value)| (name.to_owned(), value));
    // An interpreter sends its changed variables with each call instead.
    let assigned = (is_remote && env_snapshot::is_enabled()).then(assigned_variables);
    all.chain(assigned.into_iter().flatten()).collect()
}

/// The environment variables that the program has set itself. Those that are not UTF-8 are skipped,
/// with a warning.
fn assigned_variables() -> impl Iterator<Item = (String, String)> {
    static WARNED: Once = Once::new();
    variables::assigned().into_iter().filter_map(|(name, value)| {
        let texts = name.to_str().map(str::to_owned).zip(value.into_string().ok());
        if texts.is_none() {
            WARNED.call_once(|| {
                let name = name.display();
                _ = writeln!(
                    io::stderr(),
                    "allhands: tasks do not get the variable {name}, which is not UTF-8"
                );
            });
        }
        texts
    })
}

/// Whether this executor was started by a worker of a real cluster.
pub fn is_remote() -> bool {
    std::env::var_os(ALLHANDS_STACK).is_some()
}

/// Whether this executor may [observe](allhands_os::observe) the C library.
pub(crate) fn may_observe() -> bool {
    std::env::var_os(ALLHANDS_OBSERVE).is_none_or(|value| value != "0")
}

/// The working directory of the program that this executor serves, if that is on another machine.
pub(crate) fn program_directory() -> Option<PathBuf> {
    let in_hex =
        || hex::decode(&std::env::var(ALLHANDS_DIRECTORY_HEX).ok()?).map(OsString::from_vec);
    std::env::var_os(ALLHANDS_DIRECTORY).or_else(in_hex).map(PathBuf::from)
}

/// Removes the program's copies of system libraries from `LD_LIBRARY_PATH`, so that commands
/// started by tasks use the worker's libraries. This process is unaffected, because its loader has
/// already read the path.
pub(crate) fn hide_shipped_libraries() {
    let variable = |name: &str| std::env::var(name).ok();
    let ours = variable(ALLHANDS_LIBRARIES_TREE_LIBRARIES).filter(|ours| !ours.is_empty());
    if let (Some(ours), Some(kept), Some(all)) =
        (ours, variable(ALLHANDS_COMMAND_LIBRARIES), variable("LD_LIBRARY_PATH"))
        && let Some(theirs) = all.strip_prefix(&ours)
    {
        let all = format!("{kept}{theirs}");
        variables::replace("LD_LIBRARY_PATH", all.trim_start_matches(':').as_ref());
    }
}

/// Applies the program's working directory and log level to this executor, where possible.
pub fn install() {
    hide_shipped_libraries();
    if let Some(directory) = program_directory() {
        let mut path = std::env::var_os(ALLHANDS_FILES_TREE_ROOT).unwrap_or_default();
        path.push(directory);
        // A failure is ignored, because tasks that use no files can run in any directory.
        _ = std::env::set_current_dir(path);
    }
    logging::install_logger();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_zone_is_derived_from_a_zoneinfo_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        let copy = dir.path().join("copy");
        std::os::unix::fs::symlink("../usr/share/zoneinfo/Europe/Berlin", &link).unwrap();
        std::fs::write(&copy, "TZif").unwrap();
        assert_eq!(time_zone_of(&link).as_deref(), Some("Europe/Berlin"));
        assert_eq!(time_zone_of(&copy), None);
    }
}
