//! Asks the dynamic loader which shared libraries this process has.

use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use crate::interpose::for_each_object;

/// The paths of the loaded shared libraries, as the loader opened them and in load order.
#[expect(unsafe_code, reason = "only the loader knows which name has led to a file")]
pub fn libraries() -> Vec<PathBuf> {
    let mut all = Vec::new();
    for_each_object(|info| {
        if !info.dlpi_name.is_null() {
            // SAFETY: the name is a C string that stays valid during this callback.
            let name = unsafe { CStr::from_ptr(info.dlpi_name) }.to_bytes();
            // The executable and the kernel's vDSO have no path.
            if !name.is_empty() && !name.starts_with(b"linux-vdso") {
                all.push(OsStr::from_bytes(name).into());
            }
        }
        true
    });
    all
}
