//! Queries the kernel about this process's children, without blocking and without reaping them.

use std::mem::MaybeUninit;

use rustix::process::{WaitId, WaitIdOptions, waitid};

/// Whether this process has a child that is running or has not been reaped.
pub fn exist() -> bool {
    let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    waitid(WaitId::All, peek).is_ok()
}

/// The page faults of all reaped children. The number grows with each child that is reaped.
#[expect(unsafe_code, reason = "rustix lacks getrusage")]
pub fn page_faults() -> i64 {
    let mut usage = MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: the pointer is valid for writing one `rusage`.
    unsafe { libc::getrusage(libc::RUSAGE_CHILDREN, usage.as_mut_ptr()) };
    // SAFETY: `rusage` consists of integers, which are zero or were written by the kernel.
    unsafe { usage.assume_init() }.ru_minflt
}
