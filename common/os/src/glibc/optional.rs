//! Keeps a program that was built with glibc 2.39 or later from needing it.
//!
//! Rust's standard library refers weakly to two functions of that version, for an unstable feature.
//! But a linker that finds them in glibc records their version as required. Here it finds them
//! first, and they look for glibc's only when they are called.
#![expect(unsafe_code, reason = "it defines functions of the C library")]

use std::ffi::{c_int, c_void};
use std::mem::transmute;

type Pointer = *mut c_void;
type Spawn = unsafe extern "C" fn(Pointer, Pointer, Pointer, Pointer, Pointer, Pointer) -> c_int;
type GetPid = extern "C" fn(c_int) -> c_int;

/// A weak reference alone does not make the linker take a function from a library.
#[used]
static LINKED: (Spawn, GetPid) = (pidfd_spawnp, pidfd_getpid);

#[unsafe(no_mangle)]
unsafe extern "C" fn pidfd_spawnp(
    pidfd: Pointer,
    file: Pointer,
    actions: Pointer,
    attributes: Pointer,
    arguments: Pointer,
    variables: Pointer,
) -> c_int {
    // SAFETY: the name is a C string.
    let found = unsafe { libc::dlsym(libc::RTLD_NEXT, c"pidfd_spawnp".as_ptr()) };
    // SAFETY: the address is null, or that of a function with this signature.
    match unsafe { transmute::<Pointer, Option<Spawn>>(found) } {
        // SAFETY: the caller keeps that function's contract.
        Some(real) => unsafe { real(pidfd, file, actions, attributes, arguments, variables) },
        None => libc::ENOSYS,
    }
}

#[unsafe(no_mangle)]
extern "C" fn pidfd_getpid(pidfd: c_int) -> c_int {
    // SAFETY: the name is a C string.
    let found = unsafe { libc::dlsym(libc::RTLD_NEXT, c"pidfd_getpid".as_ptr()) };
    // SAFETY: the address is null, or that of a function with this signature.
    if let Some(real) = unsafe { transmute::<Pointer, Option<GetPid>>(found) } {
        return real(pidfd);
    }
    // SAFETY: this function has no preconditions.
    let errno = unsafe { libc::__errno_location() };
    // SAFETY: that is this thread's own variable.
    unsafe { errno.write(libc::ENOSYS) };
    -1
}
