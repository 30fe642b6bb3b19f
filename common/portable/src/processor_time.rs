//! How long the threads of this process have computed.

#![expect(unsafe_code, reason = "std has no such clock")]

use std::time::Duration;

/// The time in user and in kernel mode since the process has started.
#[cfg(unix)]
pub fn of_this_process() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` has room for the result. A failure leaves it zero.
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// The time in user and in kernel mode since the process has started.
#[cfg(windows)]
pub fn of_this_process() -> Duration {
    /// The handle that stands for the calling process.
    const THIS_PROCESS: isize = -1;
    const NANOSECONDS_PER_TICK: u64 = 100;

    #[link(name = "kernel32")]
    unsafe extern "system" {
        fn GetProcessTimes(
            process: isize,
            created: &mut u64,
            exited: &mut u64,
            kernel: &mut u64,
            user: &mut u64,
        ) -> i32;
    }

    let [mut created, mut exited, mut kernel, mut user] = [0; 4];
    // SAFETY: a `FILETIME` has the layout of a little-endian `u64`. A failure leaves them zero.
    unsafe { GetProcessTimes(THIS_PROCESS, &mut created, &mut exited, &mut kernel, &mut user) };
    Duration::from_nanos((kernel + user) * NANOSECONDS_PER_TICK)
}
