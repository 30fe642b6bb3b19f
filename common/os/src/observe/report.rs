//! Turns the raw arguments of an intercepted function into the [`Call`]s that observers get.

use std::ffi::{CStr, c_char, c_int};
use std::io::{self, Write};
use std::os::fd::BorrowedFd;
use std::ptr::with_exposed_provenance;

use libc::{AT_FDCWD, O_ACCMODE, O_APPEND, O_CREAT, O_EXCL, O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY};
use rustix::fs::{CWD, OFlags, fcntl_getfl, fstat, readlinkat_raw};

use super::shape::{Arguments, Failure, Shape};
use super::{Call, Observer, SKIPS_NEXT_LISTING, with_path_buffer};
use crate::disk::is_full;

/// The maximum number of a command's arguments that are reported.
const REPORTED_ARGUMENTS_MAX: usize = 100;

/// Tells `observer` if a function has failed in a way that a full disk may have caused.
///
/// # Safety
/// `failure` must describe a function that has just returned `result` for `arguments`.
pub(super) unsafe fn report_failure(
    failure: Failure,
    arguments: Arguments,
    result: usize,
    observer: Observer,
) {
    let code = result as c_int;
    let lacks_space = || is_full(&io::Error::last_os_error());
    let (has_failed, file) = match failure {
        Failure::Errno => (code == -1 && lacks_space(), None),
        Failure::Write { file } => (code == -1 && lacks_space(), Some(arguments[file])),
        Failure::Null => (result == 0 && lacks_space(), None),
        Failure::Count => (result < arguments[2] && lacks_space(), None),
        Failure::Allocate => (is_full(&io::Error::from_raw_os_error(code)), Some(arguments[0])),
        Failure::Status => (code != 0, None),
        Failure::Wait => {
            let status = with_exposed_provenance::<c_int>(arguments[1]);
            // SAFETY: the function has returned a process id, so it has written the status.
            (code > 0 && !status.is_null() && unsafe { *status } != 0, None)
        }
    };
    if has_failed {
        // SAFETY: the descriptor is open, or the function would have failed with another error.
        let file = file.map(|file| unsafe { BorrowedFd::borrow_raw(file as c_int) });
        let device = file.and_then(|file| fstat(file).ok()).map(|stat| stat.st_dev);
        observer(Call::MayLackSpace { device });
    }
}

/// Tells `observer` what a call does with its arguments.
///
/// # Safety
/// The requirements are those of [`call`](super::call).
#[inline(never)]
pub(super) unsafe fn report_call(
    shape: Shape,
    arguments: Arguments,
    observer: &dyn Fn(Call<'_>),
) -> Option<()> {
    // SAFETY: the shape says which arguments are strings.
    let string = |at: usize| unsafe { c_string(arguments[at]) };
    let path_at = |at: usize, note: &dyn Fn(&[u8])| {
        resolve_path_at(arguments[at - 1] as c_int, string(at)?, note)
    };
    let open = |path: &[u8], flags: c_int| {
        let is_blind = flags & O_TRUNC != 0
            || flags & (O_APPEND | O_CREAT | O_ACCMODE) == O_APPEND | O_CREAT | O_WRONLY;
        if flags & O_EXCL != 0 || !is_blind {
            // Unless the file is replaced or only extended, the result depends on what was there
            // before.
            observer(Call::Reads(path));
        }
        if flags & O_ACCMODE != O_WRONLY && flags & (O_TRUNC | libc::O_PATH) == 0 {
            let is_append = flags & O_APPEND != 0 && flags & O_ACCMODE == O_RDWR;
            observer(if is_append { Call::OpensToAppend(path) } else { Call::Opens(path) });
        }
        // With `O_TMPFILE` the path is a directory, and no named file is written.
        if flags & O_ACCMODE != O_RDONLY && flags & libc::O_TMPFILE == 0 {
            match flags & (O_APPEND | O_TRUNC | O_EXCL) {
                0 => observer(Call::Overwrites(path)),
                O_APPEND => observer(Call::Appends(path)),
                how if how & O_EXCL == 0 => observer(Call::Replaces(path)),
                _ => observer(Call::Claims(path)),
            }
            if flags & (O_TRUNC | O_EXCL) == 0 {
                observer(Call::Edits(path));
            }
            observer(Call::Writes(path));
        }
    };
    let remove = |path: &[u8]| {
        observer(Call::ChecksExistence(path));
        observer(Call::Removes(path));
    };
    let link = |path: &[u8]| {
        observer(Call::ChecksExistence(path));
        observer(Call::Opens(path));
    };
    let replace = |path: &[u8]| {
        observer(Call::Replaces(path));
        observer(Call::Writes(path));
    };
    let rename = |path: &[u8]| {
        link(path);
        observer(Call::Removes(path));
    };
    match shape {
        Shape::Query { path } => observer(Call::ChecksExistence(string(path)?)),
        Shape::QueryAt { path } if string(path).is_none() => {
            report_query_of_descriptor(arguments[path - 1] as c_int, observer)?
        }
        Shape::QueryAt { path } => path_at(path, &|path| observer(Call::ChecksExistence(path)))?,
        Shape::Check => {
            observer(Call::ChecksExistence(string(0)?));
            observer(Call::Resolves(string(0)?));
        }
        Shape::CommandDirectory => observer(Call::SetsCommandDirectory(string(1)?)),
        Shape::Remove => remove(string(0)?),
        Shape::RemoveAt => path_at(1, &remove)?,
        Shape::Open => open(string(0)?, arguments[1] as c_int),
        Shape::OpenAt => path_at(1, &|path| open(path, arguments[2] as c_int))?,
        Shape::Fopen => match string(1)? {
            mode if mode.contains(&b'x') => open(string(0)?, O_WRONLY | O_EXCL),
            [b'w', ..] => open(string(0)?, O_WRONLY | O_TRUNC),
            mode @ [b'a', ..] if mode.contains(&b'+') => open(string(0)?, O_RDWR | O_APPEND),
            [b'a', ..] => open(string(0)?, O_WRONLY | O_APPEND | O_CREAT),
            mode if mode.contains(&b'+') => open(string(0)?, O_RDWR),
            _ => open(string(0)?, O_RDONLY),
        },
        Shape::Create => replace(string(0)?),
        Shape::MakeDirectory => observer(Call::Writes(string(0)?)),
        Shape::MakeDirectoryAt => path_at(1, &|path| observer(Call::Writes(path)))?,
        Shape::Link => {
            link(string(0)?);
            observer(Call::Writes(string(1)?));
        }
        Shape::Rename => {
            rename(string(0)?);
            replace(string(1)?);
        }
        Shape::LinkAt => {
            path_at(1, &link);
            path_at(3, &|path| observer(Call::Writes(path)));
        }
        Shape::RenameAt { .. } => {
            path_at(1, &rename);
            path_at(3, &replace);
        }
        Shape::Symlink => report_symlink(string(0)?, string(1)?, observer)?,
        Shape::SymlinkAt => {
            let target = string(0)?;
            path_at(2, &|link| _ = report_symlink(target, link, observer))?;
        }
        Shape::Lock(_) => {
            let file = Some(arguments[0] as c_int).filter(|file| *file >= 0)?;
            // SAFETY: the descriptor is only looked at, while its owner is in this call.
            let has_contents = fstat(unsafe { BorrowedFd::borrow_raw(file) }).ok()?.st_size > 0;
            resolve_path_at(file, b".", &|path| observer(Call::Locks { path, has_contents }))?;
        }
        Shape::List | Shape::ListAt if SKIPS_NEXT_LISTING.take() => {}
        Shape::List => observer(Call::Lists(string(0)?)),
        Shape::ListAt => {
            resolve_path_at(arguments[0] as c_int, b".", &|path| observer(Call::Lists(path)))?
        }
        Shape::Search => observer(Call::Searches(string(0)?)),
        Shape::Execute { arguments: at } => {
            observer(Call::StartsCommand);
            let list = Some(with_exposed_provenance::<usize>(arguments[at]));
            let list = list.filter(|list| !list.is_null())?;
            // SAFETY: the list ends with a null pointer, and nothing after that is read.
            let all = (0..REPORTED_ARGUMENTS_MAX).map(|at| unsafe { *list.wrapping_add(at) });
            // SAFETY: the pointers before the null one are strings.
            let all = all.take_while(|it| *it != 0).filter_map(|it| unsafe { c_string(it) });
            let mut is_code = false;
            for argument in all {
                observer(if is_code {
                    Call::RunsCode(argument)
                } else {
                    Call::PassesArgument(argument)
                });
                is_code = matches!(argument, [b'-', b'c'] | [b'-', b'a'..=b'z', .., b'c']);
            }
        }
        Shape::Shell | Shape::System => {
            for call in [Call::StartsCommand, Call::RunsCode(string(0)?)] {
                observer(call);
            }
        }
        Shape::Load => observer(Call::LoadsLibrary(string(0)?)),
        Shape::Variable => observer(Call::ReadsUnsetVariable(string(0)?)),
        Shape::Fallible(_) => {}
    }
    Some(())
}

/// A program that asks for the length of a file to which it appends may begin it with a header.
#[inline(never)]
fn report_query_of_descriptor(descriptor: c_int, observer: &dyn Fn(Call<'_>)) -> Option<()> {
    // SAFETY: the descriptor is only looked at, while its owner is in this call.
    let file = (descriptor >= 0).then(|| unsafe { BorrowedFd::borrow_raw(descriptor) })?;
    if !fcntl_getfl(file).ok()?.contains(OFlags::APPEND) || fstat(file).ok()?.st_size > 0 {
        return None;
    }
    resolve_path_at(descriptor, b".", &|path| observer(Call::Inspects(path)))
}

/// A relative `target` begins at the directory of the `link`.
#[inline(never)]
fn report_symlink(target: &[u8], link: &[u8], observer: &dyn Fn(Call<'_>)) -> Option<()> {
    let slash = link.iter().rposition(|byte| *byte == b'/').filter(|_| !target.starts_with(b"/"));
    let directory = slash.map_or(&[][..], |at| &link[..=at]);

    with_path_buffer(|buffer| {
        let whole = buffer.get_mut(..directory.len() + target.len())?;
        whole[..directory.len()].copy_from_slice(directory);
        whole[directory.len()..].copy_from_slice(target);
        observer(Call::LinksTo(whole));
        Some(())
    })
}

/// Resolves `path` against the open `directory`, and calls `note` with a path that is absolute, or
/// relative to the working directory.
#[inline(never)]
pub(super) fn resolve_path_at(directory: c_int, path: &[u8], note: &dyn Fn(&[u8])) -> Option<()> {
    if directory == AT_FDCWD || path.starts_with(b"/") {
        note(path);
        return Some(());
    }
    let mut link = [0; 32];
    write!(&mut link[..], "/proc/self/fd/{directory}").ok()?;
    let link = CStr::from_bytes_until_nul(&link).ok()?;

    with_path_buffer(|buffer| {
        let end = readlinkat_raw(CWD, link, &mut *buffer).ok()?;
        let whole = buffer.get_mut(..=end + path.len())?;
        whole[end] = b'/';
        whole[end + 1..].copy_from_slice(path);
        // For a pipe or a socket, the link in `/proc` does not hold a path.
        Some(whole.starts_with(b"/").then(|| note(whole)))
    })?
}

/// Reads the C string at `address`. Returns `None` for a null pointer or an empty string.
///
/// # Safety
/// `address` must be null, or point to a C string that stays valid for `'a`.
pub(super) unsafe fn c_string<'a>(address: usize) -> Option<&'a [u8]> {
    let start = Some(with_exposed_provenance::<c_char>(address)).filter(|it| !it.is_null())?;
    // SAFETY: the pointer is not null, so the caller guarantees a valid C string.
    Some(unsafe { CStr::from_ptr(start) }.to_bytes()).filter(|text| !text.is_empty())
}
