//! Asks the kernel for some of this process's memory maps, without having it print them all.
#![expect(unsafe_code, reason = "rustix lacks this ioctl")]

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

/// `PROCMAP_QUERY` of Linux 6.11.
const QUERY_REQUEST: u32 = 0xc068_6611;

/// Its flags, which select the first map at or after an address that is writable and shared.
const WRITABLE: u64 = 0x2;
const SHARED: u64 = 0x8;
const COVERING_OR_NEXT: u64 = 0x10;

/// `struct procmap_query`.
#[derive(Default)]
#[repr(C)]
struct Query {
    size: u64,
    flags: u64,
    address: u64,
    _start: u64,
    end: u64,
    _details: [u64; 5],
    /// The size of the buffer, and then that of the name with its zero byte.
    name_bytes: u32,
    _build_id_bytes: u32,
    name_address: u64,
    _build_id_address: u64,
}

/// The files that this process can change through a map.
///
/// # Errors
/// The kernel is older, or a path is too long.
pub(crate) fn query_writable() -> io::Result<Vec<PathBuf>> {
    let maps = File::open("/proc/self/maps")?;
    let mut name = [0u8; libc::PATH_MAX as usize];
    let mut files = Vec::new();
    let mut address = 0;
    loop {
        let mut query = Query {
            size: size_of::<Query>() as u64,
            flags: WRITABLE | SHARED | COVERING_OR_NEXT,
            address,
            name_bytes: name.len() as u32,
            name_address: name.as_mut_ptr().expose_provenance() as u64,
            ..Query::default()
        };

        // SAFETY: the kernel writes only to `query` and `name`, within the sizes that it is told.
        if unsafe { libc::ioctl(maps.as_raw_fd(), QUERY_REQUEST as _, &raw mut query) } != 0 {
            let error = io::Error::last_os_error();
            return if error.kind() == io::ErrorKind::NotFound { Ok(files) } else { Err(error) };
        }

        let length = query.name_bytes.saturating_sub(1) as usize;
        files.push(OsStr::from_bytes(&name[..length]).into());
        address = query.end;
    }
}

#[cfg(test)]
mod tests {
    use std::ptr;

    use rustix::mm::{MapFlags, ProtFlags, mmap};

    use crate::proc::files_mapped_for_writing;

    #[test]
    fn file_is_found_once_it_is_mapped_for_writing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().canonicalize().unwrap();
        assert!(!files_mapped_for_writing().contains(&path));

        // SAFETY: the kernel chooses an unused address, and nothing touches the map.
        unsafe { mmap(ptr::null_mut(), 1, ProtFlags::WRITE, MapFlags::SHARED, &file, 0) }.unwrap();
        assert!(files_mapped_for_writing().contains(&path));
    }
}
