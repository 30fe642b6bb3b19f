//! The files of the worker's system that a view replaces, so that commands work as in a login.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use allhands_common::sorted::SortedMap;
use allhands_os::view::{Bind, Kind};
use allhands_store::tree::stamp::may_read;
use allhands_store::tree::under_root;

use super::make_directories;
use crate::login::Login;

const SSH_DIRECTORY: &str = "/etc/ssh";

/// The contents of files, by their resolved paths.
type Files = SortedMap<PathBuf, Vec<u8>>;

/// Writes the replacements below `directory`, and returns their mounts.
pub(super) fn replace(directory: &Path, login: &Login) -> io::Result<Vec<Bind>> {
    let (user, group) = login.ids();
    let mut files = Files::new();
    if user != 0 {
        let config = fs::read(Path::new(SSH_DIRECTORY).join("ssh_config")).unwrap_or_default();
        add_ssh_includes(&config, login, &mut files);
        if !login.has_account {
            add_account(login, &mut files);
        }
    }
    let write = |(to, contents): (PathBuf, Vec<u8>)| {
        let from = under_root(directory, &to);
        make_directories(from.parent().unwrap_or(directory))?;
        fs::write(&from, contents)?;
        fs::set_permissions(&from, Permissions::from_mode(0o444))?;
        lchown(&from, Some(user), Some(group))?;
        Ok(Bind { kind: Kind::Optional, from, to })
    };
    files.into_iter().map(write).collect()
}

/// Adds the user to the user database, without which `ssh` and `getpwuid` fail.
fn add_account(login: &Login, files: &mut Files) {
    let (user, group) = login.ids();
    let (name, home) = (login.name.display(), login.home.display());
    for (path, line) in [
        ("/etc/passwd", format!("\n{name}:x:{user}:{group}::{home}:/bin/sh\n")),
        ("/etc/group", format!("\n{name}:x:{group}:\n")),
    ] {
        if let Some((path, contents)) = read_file_of_root(path.as_ref(), login) {
            files.insert(path, [contents.trim_ascii_end(), line.as_bytes()].concat());
        }
    }
}

/// OpenSSH refuses an included file unless it belongs to root or to the user, and in a user
/// namespace root's files belong to `nobody`.
fn add_ssh_includes(config: &[u8], login: &Login, files: &mut Files) {
    for line in String::from_utf8_lossy(config).lines() {
        let mut words = line.split([' ', '\t', '=', '"']).filter(|word| !word.is_empty());
        if !words.next().is_some_and(|keyword| keyword.eq_ignore_ascii_case("include")) {
            continue;
        }
        let patterns = words.map(|word| Path::new(SSH_DIRECTORY).join(word));
        for path in patterns.flat_map(|it| glob::glob(&it.to_string_lossy())).flatten().flatten() {
            if let Some((path, contents)) = read_file_of_root(&path, login)
                && files.insert(path, contents.clone()).is_none()
            {
                add_ssh_includes(&contents, login, files);
            }
        }
    }
}

/// Resolves and reads a file that only root may write, and that tasks may read.
fn read_file_of_root(path: &Path, login: &Login) -> Option<(PathBuf, Vec<u8>)> {
    let path = path.canonicalize().ok().filter(|path| may_read(login.user, path))?;
    path.metadata().ok().filter(|it| it.is_file() && it.uid() == 0 && it.mode() & 0o022 == 0)?;
    fs::read(&path).ok().map(|contents| (path, contents))
}
