//! Finds the user's files that a program would not see. It may do without them in silence.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use allhands::interpreter::trees::{NamedPaths, expand_home, resolved};
use allhands_calls::lookups::{SHELL_SEPARATORS, glob_matches, possible_file_names, split_pattern};
use allhands_os::shell::quote_lossy;
use allhands_store::tree::{Kind, is_system_path, scan};
use anyhow::bail;
use rustix::fs::{Access, access, fstat};

use crate::parallel::scan::files::Mention;
use crate::parallel::scripts::{Script, Start};

/// The most names that one search reads. It usually ends at one of the first.
const VISITED_NAMES_MAX: usize = 10_000;

/// The most files that a job stores, of those that its command names.
const NAMED_FILES_MAX: usize = 64;

/// What builds or installs a program belongs to its code, though it is not sent.
const MANIFESTS: [&str; 6] =
    ["Cargo.lock", "Cargo.toml", "poetry.lock", "pyproject.toml", "requirements.txt", "uv.lock"];

/// Fails if the current folder has a file besides `sent`, for a user who has named no paths.
pub(super) fn check_folder(sent: &[PathBuf]) -> anyhow::Result<()> {
    let here = std::env::current_dir()?;
    let sent = resolved(sent)?;
    let is_harmless = |path: &Path| {
        let name = path.file_name().unwrap_or_default();
        name.as_bytes().starts_with(b".")
            || name == "__pycache__"
            || MANIFESTS.iter().any(|manifest| name == *manifest)
            || path.extension().is_some_and(|extension| extension == "pyc" || extension == "rs")
            || path.canonicalize().is_ok_and(|real| sent.iter().any(|it| real.starts_with(it)))
            || scan::is_left_out(&here, Kind::Shared, path)
            || path.metadata().is_ok_and(|stat| is_standard_stream(&stat))
    };

    let Some(file) = first_file(&here, is_harmless) else { return Ok(()) };
    let file = quote_lossy(file.strip_prefix(&here).unwrap_or(&file));
    bail!(
        "the program would see only its code, but this folder also has {file}. Choose what it gets:\n  \
         --share .         the whole folder, to read and write\n  \
         --files PATH      what it only reads\n  \
         --outputs PATH    what it only writes\n  \
         --share=          nothing"
    )
}

/// Whether one of the `outputs` has a file already.
pub(super) fn has_files(outputs: &[PathBuf]) -> bool {
    outputs.iter().any(|output| output.is_file() || first_file(output, |_| false).is_some())
}

/// The files that `arguments` or the scripts among `code` name, and that are not sent. One in
/// `--outputs` is meant to be replaced.
pub(super) fn named_in(
    arguments: &[OsString],
    code: &[PathBuf],
    paths: &NamedPaths,
) -> anyhow::Result<Vec<PathBuf>> {
    if let Some(pipe) = arguments.iter().find(|argument| is_descriptor(argument.as_ref())) {
        bail!(
            "the argument {} is a pipe of this shell, which a worker cannot read: write its \
             contents to a file, and name that in `--files`",
            pipe.display()
        );
    }

    let named = resolved(&[&paths.files[..], &paths.shared, &paths.outputs].concat())?;
    let is_unsent = |file: &PathBuf| {
        file.is_file()
            && access(file, Access::EXEC_OK).is_err()
            && !is_system_path(file)
            && !named.iter().any(|path| file.starts_with(path))
    };

    let words = arguments.iter().enumerate().flat_map(|(at, argument)| {
        let is_code = arguments[..at].last().is_some_and(|before| before == "-c");
        possible_file_names(argument.as_bytes(), if is_code { SHELL_SEPARATORS } else { b"=" })
    });
    let scripts = code.iter().filter_map(|file| Script::read(Start::AsProgram, file.as_os_str()));
    let mentioned = scripts.flat_map(|script| script.mentions()).flat_map(files_of);

    let all = words.map(to_path).chain(mentioned).filter_map(|path| path.canonicalize().ok());
    Ok(all.filter(is_unsent).take(NAMED_FILES_MAX).collect())
}

/// A shell makes such a name of `<(command)`.
fn is_descriptor(argument: &Path) -> bool {
    let number = argument.file_name().and_then(|name| name.to_str()?.parse::<u32>().ok());
    let is_in_list = argument.parent().is_some_and(|it| it.ends_with("fd") && is_system_path(it));
    is_in_list && number.is_some_and(|number| number > 2)
}

/// For a pattern, one match is enough to name it.
fn files_of(mention: Mention) -> Option<PathBuf> {
    match mention {
        Mention::Path(path) => Some(expand_home(to_path(&path))),
        Mention::Pattern(pattern) => {
            let (directory, pattern) = split_pattern(&pattern);
            let directory = Path::new(".").join(expand_home(to_path(directory)));
            glob_matches(&directory, &String::from_utf8_lossy(pattern)).find(|path| path.is_file())
        }
        Mention::Appended(_) | Mention::Tested(_) => None,
    }
}

fn to_path(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into()
}

/// A file or link below `folder`, as near to the top as any.
fn first_file(folder: &Path, is_skipped: impl Fn(&Path) -> bool) -> Option<PathBuf> {
    let mut unseen = VecDeque::from([folder.to_owned()]);
    let mut names_left = VISITED_NAMES_MAX;
    while let Some(directory) = unseen.pop_front() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            names_left = names_left.checked_sub(1)?;
            let (Ok(kind), path) = (entry.file_type(), entry.path()) else { continue };
            if is_skipped(&path) {
                continue;
            }
            if kind.is_file() || kind.is_symlink() {
                return Some(path);
            }
            unseen.extend(kind.is_dir().then_some(path));
        }
    }
    None
}

/// The shell makes the file of `> log.txt` before this command starts.
fn is_standard_stream(file: &Metadata) -> bool {
    let (input, output, errors) = (io::stdin(), io::stdout(), io::stderr());
    let mut streams = [input.as_fd(), output.as_fd(), errors.as_fd()].into_iter().flat_map(fstat);
    streams.any(|stream| (stream.st_dev, stream.st_ino) == (file.dev(), file.ino()))
}
