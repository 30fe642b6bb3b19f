//! Gives a failed call a second chance, if it would have succeeded on the program's machine.

use std::cell::Cell;
use std::ffi::c_int;
use std::io;
use std::sync::OnceLock;

use super::report::{c_string, report_call, resolve_path_at};
use super::shape::{Arguments, Shape};
use super::{Call, observer_of, unobserved};

/// Why a call has failed. Relative paths begin at the working directory.
#[derive(Debug, Clone, Copy)]
pub enum Failed<'a> {
    /// This path cannot be created, for lack of its directory. After a repair the call is repeated.
    MissingDirectory(&'a [u8]),
    /// A rename cannot leave its file system. The repair takes the place of the call.
    CrossDeviceRename { from: &'a [u8], to: &'a [u8] },
}

/// Returns `None` if it leaves a failure as it is. It must not wait for a lock.
pub type Repairer = fn(Failed<'_>) -> Option<io::Result<()>>;

static REPAIRER: OnceLock<Repairer> = OnceLock::new();

/// Lets `repairer` handle the failures of observed calls.
pub fn set_repairer(repairer: Repairer) {
    REPAIRER.get_or_init(|| repairer);
}

#[derive(Clone, Copy)]
pub(super) enum Repair {
    Nothing,
    Repeat,
    Succeeded,
}

/// Leaves `errno` as it is, unless a repair has failed.
///
/// # Safety
/// `shape` must describe a function that has just returned `result` for `arguments`.
#[inline(never)]
pub(super) unsafe fn attempt(shape: Shape, arguments: Arguments, result: usize) -> Repair {
    let has_failed =
        if matches!(shape, Shape::Fopen) { result == 0 } else { result as c_int == -1 };
    let Some(repairer) = REPAIRER.get().filter(|_| has_failed) else { return Repair::Nothing };
    // SAFETY: the function has no preconditions.
    let errno = unsafe { libc::__errno_location() };
    // SAFETY: the pointer is valid while this thread lives.
    let error = unsafe { *errno };
    let repaired = Cell::new(None);
    let repair = |failed: Failed<'_>| repaired.set(repairer(failed));
    // SAFETY: the caller guarantees that `shape` describes the arguments.
    let is_creation = error == libc::ENOENT && unsafe { creates(shape, arguments) };
    let success = match error {
        libc::ENOENT if is_creation && observer_of(shape, arguments).is_some() => {
            let repair = |call: Call<'_>| {
                if let Call::Writes(path) = call {
                    repair(Failed::MissingDirectory(path));
                }
            };
            // SAFETY: the caller guarantees that `shape` describes the arguments.
            unobserved(|| unsafe { report_call(shape, arguments, &repair) });
            Repair::Repeat
        }
        libc::EXDEV if observer_of(shape, arguments).is_some() => {
            // SAFETY: the caller guarantees that `shape` describes the arguments.
            unobserved(|| unsafe { report_rename(shape, arguments, &repair) });
            Repair::Succeeded
        }
        _ => return Repair::Nothing,
    };
    let repaired = repaired.take();
    let cause = repaired.as_ref().and_then(|it| it.as_ref().err()?.raw_os_error());
    // SAFETY: the pointer is valid while this thread lives.
    unsafe { *errno = cause.unwrap_or(error) };
    if matches!(repaired, Some(Ok(()))) { success } else { Repair::Nothing }
}

/// Whether a call creates the path that it writes.
///
/// # Safety
/// `shape` must describe `arguments`.
unsafe fn creates(shape: Shape, arguments: Arguments) -> bool {
    match shape {
        // SAFETY: the second argument is the mode.
        Shape::Fopen => unsafe { c_string(arguments[1]) }.is_some_and(|mode| mode[0] != b'r'),
        Shape::Fallible(_) | Shape::System => false,
        _ => match shape.open_flags(arguments) {
            Some(flags) => flags & libc::O_CREAT != 0,
            None => shape.failure().is_some(),
        },
    }
}

/// # Safety
/// `shape` must describe `arguments`.
unsafe fn report_rename(
    shape: Shape,
    arguments: Arguments,
    repair: &dyn Fn(Failed<'_>),
) -> Option<()> {
    let [from, to] = match shape {
        Shape::Rename => [0, 1].map(|at| (libc::AT_FDCWD, at)),
        Shape::RenameAt { has_flags } if !has_flags || arguments[4] as c_int == 0 => {
            [1, 3].map(|at| (arguments[at - 1] as c_int, at))
        }
        _ => return None,
    };
    // SAFETY: these arguments are the paths.
    let [from_path, to_path] = [from, to].map(|(_, at)| unsafe { c_string(arguments[at]) });
    let to_path = to_path?;
    resolve_path_at(from.0, from_path?, &|from| {
        resolve_path_at(to.0, to_path, &|to| repair(Failed::CrossDeviceRename { from, to }));
    })
}
