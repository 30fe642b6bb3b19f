//! Reads and sets the permissions and the modification time that travel with a file.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime};

use allhands_common::wire::folder::{Attributes, FileTime};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};

/// The bits of a mode that travel. The others could give a program of the task's the user's rights.
pub const MODE_BITS: u32 = 0o777;

pub fn of(stat: &Metadata) -> Attributes {
    let modified = FileTime { seconds: stat.mtime(), nanoseconds: stat.mtime_nsec() as u32 };
    Attributes { mode: (stat.mode() & MODE_BITS) as u16, modified: Some(modified) }
}

/// Gives the file or directory at `path` these attributes. Its other mode bits stay.
///
/// # Errors
/// It is missing, or belongs to another user.
pub fn apply(path: &Path, Attributes { mode, modified }: Attributes) -> io::Result<()> {
    let stat = path.symlink_metadata()?;
    if let Some(FileTime { seconds, nanoseconds }) =
        modified.filter(|_| modified != of(&stat).modified)
    {
        let times = Timestamps {
            // Version 2 of libfuse sets both times or none.
            last_access: Timespec { tv_sec: stat.atime(), tv_nsec: stat.atime_nsec() },
            last_modification: Timespec { tv_sec: seconds, tv_nsec: nanoseconds.into() },
        };
        utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    let mode = stat.mode() & !MODE_BITS | u32::from(mode) & MODE_BITS;
    if mode != stat.mode() && !stat.is_symlink() {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    Ok(())
}

pub fn to_system_time(FileTime { seconds, nanoseconds }: FileTime) -> SystemTime {
    // No file system has times this far away, and the sums below cannot overflow.
    let distance = Duration::from_secs(seconds.unsigned_abs().min(1 << 40));
    let epoch = SystemTime::UNIX_EPOCH;
    let whole = if seconds < 0 { epoch - distance } else { epoch + distance };
    whole + Duration::from_nanos(nanoseconds.min(999_999_999).into())
}
