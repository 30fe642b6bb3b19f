//! Controls the C library's buffer for standard output. On a pipe, that buffer is by default
//! flushed only when it is full, or when the process ends.

use libc::FILE;

#[expect(unsafe_code, reason = "the libc crate does not declare it")]
unsafe extern "C" {
    static stdout: *mut FILE;
}

#[expect(unsafe_code, reason = "it is a variable of C")]
fn c_stdout() -> *mut FILE {
    // SAFETY: the C library initialises `stdout` before `main`.
    unsafe { stdout }
}

/// Makes C's standard output line-buffered, to match Rust's and Python's output in an executor.
#[expect(unsafe_code, reason = "std does not know this buffer")]
pub fn set_line_buffered() {
    // SAFETY: the stream is valid, and keeps a buffer that the library owns.
    unsafe { libc::setvbuf(c_stdout(), std::ptr::null_mut(), libc::_IOLBF, 0) };
}

/// Flushes C's standard output, including an unfinished line.
#[expect(unsafe_code, reason = "std does not know this buffer")]
pub fn flush() {
    // SAFETY: the stream is valid, and has its own lock.
    unsafe { libc::fflush(c_stdout()) };
}
