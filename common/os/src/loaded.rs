//! Asks the dynamic loader which shared libraries this process has.

use std::ffi::{CStr, OsStr, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// The paths by which the loader has opened the libraries, in its order.
#[expect(unsafe_code, reason = "only the loader knows which name has led to a file")]
pub fn libraries() -> Vec<PathBuf> {
    unsafe extern "C" fn add(info: *mut libc::dl_phdr_info, _: usize, all: *mut c_void) -> c_int {
        // SAFETY: the loader passes a valid record.
        let name = unsafe { (*info).dlpi_name };
        // SAFETY: this is the vector below, which nobody else uses meanwhile.
        let all = unsafe { &mut *all.cast::<Vec<PathBuf>>() };
        if !name.is_null() {
            // SAFETY: a name ends with a zero byte, and stays during this call.
            let name = unsafe { CStr::from_ptr(name) }.to_bytes();
            // The executable and the kernel's own library have no path.
            if !name.is_empty() && !name.starts_with(b"linux-vdso") {
                all.push(OsStr::from_bytes(name).into());
            }
        }
        0
    }
    let mut all = Vec::<PathBuf>::new();
    // SAFETY: `add` treats its last argument as this vector.
    unsafe { libc::dl_iterate_phdr(Some(add), (&raw mut all).cast()) };
    all
}
