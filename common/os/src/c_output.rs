//! The standard output of the C library, which has a buffer of its own. Into a pipe it would write only when that is full, or when
//! the process ends.

use libc::FILE;

#[expect(unsafe_code, reason = "the libc crate does not declare it")]
unsafe extern "C" {
    static stdout: *mut FILE;
}

#[expect(unsafe_code, reason = "it is a variable of C")]
fn stream() -> *mut FILE {
    // SAFETY: the C library sets it before `main`.
    unsafe { stdout }
}

/// Has it write each line at once, as Rust and Python do in an executor.
#[expect(unsafe_code, reason = "std does not know this buffer")]
pub fn buffer_lines() {
    // SAFETY: the stream is valid, and keeps a buffer that the library owns.
    unsafe { libc::setvbuf(stream(), std::ptr::null_mut(), libc::_IOLBF, 0) };
}

/// Writes an unfinished line.
#[expect(unsafe_code, reason = "std does not know this buffer")]
pub fn flush() {
    // SAFETY: the stream is valid, and has its own lock.
    unsafe { libc::fflush(stream()) };
}
