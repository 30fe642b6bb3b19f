//! Finds this machine's glibc version, to check whether a program can run here.
//!
//! The version is read from the symbol versions in `libc.so.6`. A slim image lacks `ldd` and
//! `getconf`, and a statically linked worker cannot call `gnu_get_libc_version`.

use std::path::PathBuf;

use crate::elf::{self, Version};

/// Where distributions keep `libc.so.6`. These directories are searched if this process has not
/// loaded glibc.
const LIBC_DIRECTORIES: [&str; 6] =
    ["/lib/x86_64-linux-gnu", "/lib/aarch64-linux-gnu", "/lib64", "/usr/lib64", "/usr/lib", "/lib"];

/// This machine's glibc version, or `None` if glibc is not installed.
pub fn installed_version() -> Option<Version> {
    loaded_libc_path()
        .into_iter()
        .chain(LIBC_DIRECTORIES.map(|directory| PathBuf::from(directory).join("libc.so.6")))
        .find_map(|path| elf::glibc_provided(&std::fs::read(path).ok()?).ok()?)
}

/// The glibc that this process has mapped, if it is dynamically linked.
fn loaded_libc_path() -> Option<PathBuf> {
    let maps = crate::proc::read_text("self/maps")?;
    maps.lines().find_map(|line| {
        let path = &line[line.find('/')?..];
        path.ends_with("/libc.so.6").then(|| PathBuf::from(path))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    #[cfg(target_env = "gnu")]
    fn local_glibc_version_is_plausible() {
        let (major, minor) = super::installed_version().unwrap();
        assert!(major == 2 && (17..100).contains(&minor), "{major}.{minor}");
    }
}
