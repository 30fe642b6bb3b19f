//! What this machine can run.

use allhands_common::program::Platform;
use allhands_os::glibc;

/// This machine's architecture, operating system and glibc version.
pub fn of_this_machine() -> Platform {
    Platform {
        arch: std::env::consts::ARCH.to_owned(),
        os: std::env::consts::OS.to_owned(),
        glibc: glibc::installed_version(),
    }
}
