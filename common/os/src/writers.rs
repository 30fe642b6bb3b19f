//! Tells whether any process of this machine has a file open for writing.

#![expect(unsafe_code, reason = "rustix has no leases")]

use std::collections::BTreeSet;
use std::ffi::c_int;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};

use crate::{file_system, proc};

/// Chooses the signal for a broken lease. The crate `libc` lacks it for glibc.
const F_SETSIG: c_int = 10;

/// A list of all open files is used for this many times as long as it took to make.
const REUSE_TO_SCAN_RATIO: u32 = 10;

/// Asks the kernel, which knows of every descriptor and memory map. Returns `None` if it does not
/// tell, as for another user's file or on a network file system.
pub fn ask_kernel(path: &Path) -> Option<bool> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(path, flags, Mode::empty()).ok()?;
    let control = |command, argument: c_int| {
        // SAFETY: the descriptor is open, and each of the commands below takes an integer.
        let result = unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error().kind()) }
    };
    // A lease for reading is refused if there is a writer. One that comes while we hold the lease
    // causes a signal, and the usual one would kill this process.
    control(F_SETSIG, libc::SIGURG).ok()?;
    match control(libc::F_SETLEASE, libc::F_RDLCK) {
        Ok(()) => control(libc::F_SETLEASE, libc::F_UNLCK).ok().map(|()| false),
        // NFS and SMB also refuse if their server has not delegated the file.
        Err(io::ErrorKind::WouldBlock) if !file_system::is_shared(path) => Some(true),
        Err(_) => None,
    }
}

/// Where the kernel does not tell, this looks at the processes that this user may inspect.
#[derive(Debug, Default)]
pub struct Writers {
    /// The paths that other processes write, and until when that list counts.
    of_others: Option<(BTreeSet<PathBuf>, Instant)>,
}

impl Writers {
    /// Whether a process has the file at the resolved `path` open for writing.
    pub fn has(&mut self, path: &Path) -> bool {
        ask_kernel(path).unwrap_or_else(|| self.search(path))
    }

    fn search(&mut self, path: &Path) -> bool {
        self.of_others.take_if(|(_, until)| until.elapsed() > Duration::ZERO);
        let (of_others, _) = self.of_others.get_or_insert_with(|| {
            let begun = Instant::now();
            let all = proc::processes().unwrap_or_default().into_iter();
            let others = all.filter(|process| process.cast_unsigned() != std::process::id());
            let paths = others.flat_map(|it| proc::paths_open_for_writing(&it.to_string()));
            (paths.collect(), Instant::now() + REUSE_TO_SCAN_RATIO * begun.elapsed())
        });
        of_others.contains(path) || proc::paths_open_for_writing("self").iter().any(|it| it == path)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn writer_in_another_process_is_found_in_both_ways_and_a_reader_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let [written, read] =
            ["written", "read"].map(|name| directory.path().canonicalize().unwrap().join(name));
        assert!(Command::new("touch").arg(&read).status().unwrap().success());
        let _reader = File::open(&read).unwrap();
        let output = File::create(&written).unwrap();
        let mut writer = Command::new("cat").stdin(Stdio::piped()).stdout(output).spawn().unwrap();
        for (path, is_written) in [(written, true), (read, false)] {
            assert_eq!(Writers::default().has(&path), is_written);
            assert_eq!(Writers::default().search(&path), is_written);
        }
        writer.wait().unwrap();
    }
}
