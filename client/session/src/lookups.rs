//! Builds warnings when remote tasks have [looked up](allhands_calls::lookups) files or environment
//! variables that only this program has. The checks read the disk, so they run on the thread that
//! writes output files.

use std::path::{Path, PathBuf};

use allhands_calls::lookups::{self, Kind, Lookup};
use allhands_os::variables;
use allhands_store::tree::stamp;

use crate::data_plane::trees;
use crate::libraries;
use crate::program::SCRIPT;

/// The environment variables that describe a machine, a terminal or a login. Libraries routinely
/// read them, so reading one causes no warning. `*` matches any text.
const MACHINE_ENV_PATTERNS: &str = "_ BROWSER CI CLICOLOR* COLORTERM* COLUMNS CONDA* DBUS_* DISPLAY EDITOR \
    FORCE_COLOR JPY_* KMP_* LANG LANGUAGE LC_* LINES LNAME LOGNAME LSCOLORS LS_COLORS MAIL MAMBA_* \
    MPLBACKEND NO_COLOR OLDPWD PAGER PIP_* PYCHARM* PYDEVD* PYENV_* PYTEST_* PYTHON* PY_COLORS \
    RUST_* SHELL SHLVL SSH_* SSL_CERT_* TEMP TERM TERMINFO* TERM_* TMP TZ USERNAME UV_* \
    VIRTUAL_ENV* VISUAL VSCODE_* WAYLAND_DISPLAY *_CA_BUNDLE *_PROXY *_proxy";

/// Returns the topic and the text of a warning about a file that a task has accessed, or `None` if
/// no warning is needed. `is_output` tells whether a path is a declared output.
pub(crate) fn file_warning(
    lookup: &Lookup,
    is_output: impl Fn(&Path) -> bool,
) -> Option<(String, String)> {
    let Lookup { kind, path, found_on_worker, detail } = lookup;
    // On a shared file system, the task has used the same file that the program sees.
    let is_same = stamp::is_path_shared(found_on_worker, path, None);
    let has_other = !is_same && path.exists();
    let near = display_path(path);
    let whole = path.display();
    match kind {
        Kind::Missing if has_other => Some(with_advice(
            path,
            format!("a task has looked for {}, which only this machine has", near.display()),
        )),
        Kind::WorkerLocalFile if has_other => Some(with_advice(
            path,
            format!(
                "a task has used its worker's own {whole}, which may differ from the program's"
            ),
        )),
        Kind::Searched | Kind::TooManyLookups => {
            let more = found_on_worker.parse::<usize>().ok()?.saturating_add(1);
            let all: Vec<_> = lookups::glob_matches(path, detail).take(more).collect();
            let named = trees::listed_user_files();
            let is_sent = |one: &&PathBuf| named.iter().any(|named| one.starts_with(named));
            let last = all.get(more - 1)?;
            let one = all.iter().find(|one| !is_sent(one)).unwrap_or(last);
            let what = match kind {
                Kind::Searched => format!("a task has searched {whole}, and cannot have found"),
                _ => "tasks have missed too many files to check each. One of them may be".into(),
            };
            let what =
                format!("{what} {}, which only this machine has", display_path(one).display());
            Some(with_advice(one, what))
        }
        Kind::Relocated if has_other => Some((
            "relocated".into(),
            format!(
                "a task has used the path {whole}, which does not lead to the program's file: the \
                 worker gives those other paths, because {detail}. Use a path relative to the \
                 working directory"
            ),
        )),
        Kind::Written if !is_same => Some((
            format!("written {}", path.parent()?.display()),
            format!(
                "a task has written {whole}, which stays on its worker. To get it back, use {}",
                option_hint("outputs", path)
            ),
        )),
        Kind::Unobservable => {
            lookups::glob_matches(path, "*").find(|one| !is_output(one))?;
            let text = format!(
                "a worker does not see the program's directory {whole}, and allhands cannot tell \
                 which files are needed there, because {detail}. If any are, use {}",
                option_hint("files", "NAME".as_ref())
            );
            Some(("directory".into(), text))
        }
        Kind::LibraryMismatch if has_other && !libraries::non_system().contains(path) => Some((
            format!("library {whole}"),
            format!(
                "a task has opened a library by its name, and has not got {whole}, to which the \
                 program's LD_LIBRARY_PATH leads. Open it by its path, and use {}",
                option_hint("files", &near)
            ),
        )),
        _ => None,
    }
}

/// Returns a warning if the environment variable `name`, which a task has found unset, is set in
/// this program.
pub(crate) fn env_variable_warning(name: &str) -> Option<String> {
    if name == "*" {
        return whole_environment_warning();
    }
    (std::env::var_os(name).is_some() && !is_machine_variable(name)).then(|| {
        format!(
            "a task has read the variable {name}, which it does not get: those of the shell stay \
             here, since they may be secrets. To send it, use the option `env`, or set \
             ALLHANDS_ENV={name}"
        )
    })
}

/// The warning for a task that has read its whole environment. Users who set `ALLHANDS_ENV` already
/// know that other variables are not sent, and get no warning.
fn whole_environment_warning() -> Option<String> {
    let assigned = variables::assigned();
    let inherited = std::env::vars_os().filter(|variable| !assigned.contains(variable));
    let names = inherited.filter_map(|(name, _)| name.into_string().ok());
    let mut names: Vec<_> = names.filter(|name| !is_machine_variable(name)).collect();
    names.sort();
    (!names.is_empty() && std::env::var_os("ALLHANDS_ENV").is_none()).then(|| {
        format!(
            "a task has read all of its variables, but those of the shell stay here, since they \
             may be secrets: {}. Set ALLHANDS_ENV to the names that tasks need, or to nothing",
            names.join(", ")
        )
    })
}

fn is_machine_variable(name: &str) -> bool {
    let matches_name = |pattern: &str| match pattern.split_once('*') {
        Some((start, end)) => name.starts_with(start) && name.ends_with(end),
        None => name == pattern,
    };
    variables::is_machine_specific(name.as_bytes())
        || MACHINE_ENV_PATTERNS.split(' ').any(matches_name)
}

/// Makes `path` relative to the working directory, if it is inside it.
fn display_path(path: &Path) -> PathBuf {
    let near = std::env::current_dir().ok().and_then(|here| path.strip_prefix(here).ok());
    near.filter(|near| *near != "").unwrap_or(path).into()
}

fn option_hint(what: &str, path: &Path) -> String {
    lookups::option_hint(what, path, SCRIPT.get().is_none())
}

/// Appends advice on how to send the file at `path` to workers, and returns the warning's topic and
/// text. For a file under the working directory, the advice names its top-level entry there.
fn with_advice(path: &Path, what: String) -> (String, String) {
    let near = display_path(path);
    // If the user already sends a directory that contains this file, the file was filtered out on
    // purpose. It is sent only if the user lists the file itself.
    let is_alone =
        near.is_absolute() || trees::listed_user_files().iter().any(|it| path.starts_with(it));
    let name = near.iter().next().filter(|_| !is_alone).map_or(near.as_path(), Path::new);
    let about = name.parent().filter(|_| name.is_absolute()).unwrap_or(name);
    let cause =
        if near.is_relative() { ": its worker does not see the program's directory" } else { "" };
    let text = format!("{what}{cause}. To send it, use {}", option_hint("files", name));
    (format!("missing {}", about.display()), text)
}
