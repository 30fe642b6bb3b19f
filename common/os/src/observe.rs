//! Intercepts calls to the C library, and tells an observer which files, commands and environment
//! variables this process uses, on any thread and in any library.
//!
//! The observer cannot change a call. It learns of one that may change a file beforehand, and of a
//! mere query or a failure afterwards. Other programs, and system calls that bypass the C library,
//! are not observed. Only [`repair`] can make a failed call succeed.

#![expect(unsafe_code, reason = "it stands in for functions of the C library")]
#![deny(ffi_unwind_calls, reason = "a program could not be linked with `-Cpanic=abort`")]

pub mod repair;
mod report;
mod shape;

use std::cell::Cell;
use std::ffi::{CStr, c_int};
use std::ptr::with_exposed_provenance;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use libc::{
    F_OFD_SETLK, F_OFD_SETLKW, F_SETLK, F_SETLKW, LOCK_EX, LOCK_NB, LOCK_SH, O_ACCMODE, O_APPEND,
    O_EXCL, O_RDWR, O_TRUNC,
};

use crate::interpose::{self, RedirectState, Replacement};
use crate::sync::Mutex;
use repair::Repair;
use report::{c_string, report_call, report_failure};
use shape::{Arguments, Failure, Shape};

/// What an observed call of the C library does. Relative paths begin at the working directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call<'a> {
    /// The call depends on whether this file exists.
    ChecksExistence(&'a [u8]),
    /// The call depends on this file's contents.
    Reads(&'a [u8]),
    /// The call has found this file, and has not changed it.
    Found(&'a [u8]),
    /// The call opens this file so that it can be read, or gives it another name. This follows a
    /// call that tells of its existence.
    Opens(&'a [u8]),
    /// Like `Opens`, for a file that is opened for appending too. Most programs never read that.
    OpensToAppend(&'a [u8]),
    /// The call has asked about a file that is open for appending, and has found it empty.
    Inspects(&'a [u8]),
    /// The call makes a symbolic link to this path.
    LinksTo(&'a [u8]),
    Writes(&'a [u8]),
    /// The call removes this file, or renames it. This follows `ChecksExistence`.
    Removes(&'a [u8]),
    /// The call has made this directory, or has found it made.
    MakesDirectory {
        path: &'a [u8],
        is_new: bool,
    },
    /// This precedes `Writes` if the file is opened for appending.
    Appends(&'a [u8]),
    /// This precedes `Writes` if the file keeps its contents.
    Edits(&'a [u8]),
    /// This precedes `Writes` if the file is emptied, or another takes its place.
    Replaces(&'a [u8]),
    /// This precedes `Writes` if the file keeps its contents, and any part of it can be written.
    Overwrites(&'a [u8]),
    /// This precedes `Writes` if the call fails unless it makes the file.
    Claims(&'a [u8]),
    /// The call follows all links in this path, and returns where they lead.
    Resolves(&'a [u8]),
    /// The command that is started next runs in this directory.
    SetsCommandDirectory(&'a [u8]),
    /// The call could not write this path, for lack of its directory or of the permission.
    FailedToWrite(&'a [u8]),
    Lists(&'a [u8]),
    /// The call searches for this glob pattern.
    Searches(&'a [u8]),
    /// The call has locked this file.
    Locks {
        path: &'a [u8],
        has_contents: bool,
    },
    /// The call starts a command.
    StartsCommand,
    /// The command that is being started has this argument.
    PassesArgument(&'a [u8]),
    /// The command that is being started runs this code, as `sh -c` does.
    RunsCode(&'a [u8]),
    /// The executable opens a shared library by this name or path.
    LoadsLibrary(&'a [u8]),
    /// The executable has read an environment variable that is not set.
    ReadsUnsetVariable(&'a [u8]),
    ReadsSetVariable {
        name: &'a [u8],
        value: &'a [u8],
    },
    /// A write has failed for lack of space, or a command has failed for any reason.
    MayLackSpace {
        /// The device that has no space, if that is known.
        device: Option<u64>,
    },
}

/// A callback for observed calls. It may run in a signal handler, in an allocator or after `vfork`,
/// so it must not allocate, lock or panic.
pub type Observer = fn(Call<'_>);

type Function = unsafe extern "C" fn(usize, usize, usize, usize, usize, usize) -> usize;

/// The length of the usual buffer for an observed path, which is on the caller's stack.
pub const PATH_BYTES_MAX: usize = 1536;

/// A directory and a path relative to it, each as long as Linux allows.
const LONG_PATH_BYTES_MAX: usize = 2 * libc::PATH_MAX as usize;

/// The observer that an executor on a cluster has for its workspace.
static OF_WORKSPACE: OnceLock<Observer> = OnceLock::new();

/// The observer that records what calls read. It is told of calls only while `ARE_READS_WANTED`.
static OF_READS: OnceLock<Observer> = OnceLock::new();
static ARE_READS_WANTED: AtomicBool = AtomicBool::new(false);

/// The functions that the observers need, and the objects in which they are replaced already.
static PATCHES: OnceLock<Mutex<(Vec<Replacement>, RedirectState)>> = OnceLock::new();

thread_local! {
    static IS_OBSERVATION_PAUSED: Cell<bool> = const { Cell::new(false) };
    static SKIPS_NEXT_LISTING: Cell<bool> = const { Cell::new(false) };
}

macro_rules! replacements {
    ($($($name:literal)+ => $shape:expr,)+) => {
        vec![$($({
            static ORIGINAL: AtomicUsize = AtomicUsize::new(0);
            unsafe extern "C-unwind" fn replacement(a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> usize {
                // SAFETY: the arguments were meant for the original function, which `$shape`
                // describes.
                unsafe { call(&ORIGINAL, $shape, [a, b, c, d, e, f]) }
            }
            let entry = Replacement {
                name: $name,
                address: replacement as *const () as usize,
                original: &ORIGINAL,
                // Other libraries keep the original `dlopen`, whose search path depends on the
                // calling object. They also keep `getenv`, because they read many environment
                // variables of their own.
                is_for_other_objects: !matches!($shape, Shape::Load | Shape::Variable),
                is_for_own_object: true,
            };
            ($shape, entry)
        }),+),+]
    };
}

/// Starts reporting calls to `observer`. Returns `false` if interception is impossible, as in a
/// static executable.
pub fn start(observer: Observer) -> bool {
    OF_WORKSPACE.get_or_init(|| observer);
    install(all_replacements().into_iter().map(|(_, replacement)| replacement))
}

/// Like [`start`], in a whole program. In an interpreter, the code that is linked with allhands is
/// all our own, and is not observed.
pub fn start_for_program(observer: Observer, is_interpreter: bool) -> bool {
    OF_WORKSPACE.get_or_init(|| observer);

    let needed = all_replacements().into_iter();
    let needed = needed.filter(|(shape, _)| !matches!(shape, Shape::Fallible(_) | Shape::Lock(_)));
    install(needed.map(|(_, it)| Replacement { is_for_own_object: !is_interpreter, ..it }))
}

/// Like [`start`], for a second observer, which is told of calls while they are
/// [wanted](want_reads). In an interpreter, the code that is linked with allhands is all our own,
/// and is not observed.
pub fn start_for_reads(observer: Observer, is_interpreter: bool) -> bool {
    OF_READS.get_or_init(|| observer);

    let needed = all_replacements().into_iter();
    let needed = needed.filter(|(shape, _)| !matches!(shape, Shape::Fallible(_) | Shape::Lock(_)));
    install(needed.map(|(_, it)| Replacement { is_for_own_object: !is_interpreter, ..it }))
}

pub fn want_reads(are_wanted: bool) {
    ARE_READS_WANTED.store(are_wanted, Ordering::Relaxed);
}

/// Adds `more` to the functions that are replaced. Returns whether any call is intercepted.
fn install(more: impl Iterator<Item = Replacement>) -> bool {
    let patches = PATCHES.get_or_init(Mutex::default);
    {
        let (replacements, state) = &mut *patches.lock();
        for new in more {
            match replacements.iter_mut().find(|known| known.name == new.name) {
                Some(known) => known.is_for_own_object |= new.is_for_own_object,
                None => replacements.push(new),
            }
        }
        state.revisit_all();
    }

    observe_new_libraries();
    patches.lock().1.patched_slot_count > 0
}

fn all_replacements() -> Vec<(Shape, Replacement)> {
    replacements![
        c"dlopen" => Shape::Load,
        c"getenv" => Shape::Variable,
        c"access" c"eaccess" c"euidaccess" c"readlink" c"stat" c"stat64" c"lstat" c"lstat64"
            => Shape::Query { path: 0 },
        c"__xstat" c"__xstat64" c"__lxstat" c"__lxstat64" => Shape::Query { path: 1 },
        c"faccessat" c"fstatat" c"fstatat64" c"readlinkat" c"statx" => Shape::QueryAt { path: 1 },
        c"__fxstatat" c"__fxstatat64" => Shape::QueryAt { path: 2 },
        c"chdir" c"realpath" c"__realpath_chk" => Shape::Check,
        c"remove" c"unlink" => Shape::Remove,
        c"unlinkat" => Shape::RemoveAt,
        c"open" c"open64" c"__open_2" c"__open64_2" => Shape::Open,
        c"openat" c"openat64" c"__openat_2" c"__openat64_2" => Shape::OpenAt,
        c"fopen" c"fopen64" c"freopen" c"freopen64" => Shape::Fopen,
        c"creat" c"creat64" => Shape::Create,
        c"mkdir" => Shape::MakeDirectory,
        c"mkdirat" => Shape::MakeDirectoryAt,
        c"link" => Shape::Link,
        c"linkat" => Shape::LinkAt,
        c"symlink" => Shape::Symlink,
        c"symlinkat" => Shape::SymlinkAt,
        c"rename" => Shape::Rename,
        c"renameat" => Shape::RenameAt { has_flags: false },
        c"renameat2" => Shape::RenameAt { has_flags: true },
        c"flock" => Shape::Lock(&[LOCK_EX, LOCK_EX | LOCK_NB, LOCK_SH, LOCK_SH | LOCK_NB]),
        c"fcntl" c"fcntl64" => Shape::Lock(&[F_SETLK, F_SETLKW, F_OFD_SETLK, F_OFD_SETLKW]),
        c"lockf" c"lockf64" => Shape::Lock(&[libc::F_LOCK, libc::F_TLOCK]),
        c"opendir" c"scandir" c"scandir64" c"ftw" c"ftw64" c"nftw" c"nftw64" => Shape::List,
        c"fdopendir" => Shape::ListAt,
        c"glob" c"glob64" => Shape::Search,
        c"execv" c"execve" c"execvp" c"execvpe" => Shape::Execute { arguments: 1 },
        c"posix_spawn" c"posix_spawnp" => Shape::Execute { arguments: 4 },
        c"posix_spawn_file_actions_addchdir" c"posix_spawn_file_actions_addchdir_np"
            => Shape::CommandDirectory,
        c"popen" => Shape::Shell,
        c"system" => Shape::System,
        c"write" c"writev" c"pwrite" c"pwrite64" c"pwritev" c"pwritev64" c"pwritev2" c"pwritev64v2"
        c"sendfile" c"sendfile64" c"fallocate" c"fallocate64" c"fsync" c"fdatasync"
            => Shape::Fallible(Failure::Write { file: 0 }),
        c"copy_file_range" c"splice" => Shape::Fallible(Failure::Write { file: 2 }),
        c"posix_fallocate" c"posix_fallocate64" => Shape::Fallible(Failure::Allocate),
        c"fflush" c"fclose" => Shape::Fallible(Failure::Errno),
        c"fwrite" => Shape::Fallible(Failure::Count),
        c"pclose" => Shape::Fallible(Failure::Status),
        c"waitpid" c"wait4" => Shape::Fallible(Failure::Wait),
    ]
}

/// Extends the observation to libraries that were loaded since the last call. This is cheap if
/// there are none.
pub fn observe_new_libraries() {
    let Some(patches) = PATCHES.get().filter(|_| !cfg!(target_feature = "crt-static")) else {
        return;
    };
    // Blocking could deadlock in a child that was forked while another thread held the lock.
    if let Some(mut patches) = patches.try_lock() {
        let (replacements, state) = &mut *patches;
        // SAFETY: each replacement passes its arguments on to the original, and returns its result.
        unsafe { interpose::redirect(replacements, state) };
    }
}

/// Runs `work` with observation paused on this thread.
pub fn unobserved<T>(work: impl FnOnce() -> T) -> T {
    let before = set_paused(true);
    let result = work();
    set_paused(before);
    result
}

/// Pauses or resumes the observation of this thread. Returns whether it was paused.
pub fn set_paused(is_paused: bool) -> bool {
    IS_OBSERVATION_PAUSED.replace(is_paused)
}

pub fn is_paused() -> bool {
    IS_OBSERVATION_PAUSED.get()
}

/// Makes this thread's next directory listing go unreported, or takes that back. An interpreter
/// skips those that search for modules.
pub fn skip_next_listing(skips: bool) {
    SKIPS_NEXT_LISTING.set(skips);
}

/// Calls the original function, and reports the call.
///
/// `pthread_cancel` unwinds the stack from inside the original, which aborts the process if this
/// frame has cleanup code. So all other work is in functions that are never inlined.
///
/// # Safety
/// `arguments` must be valid for the original function, and `shape` must describe that function.
unsafe fn call(original: &AtomicUsize, shape: Shape, arguments: Arguments) -> usize {
    // SAFETY: the caller guarantees that `shape` describes the arguments.
    unsafe { before_call(shape, arguments) };
    let original = with_exposed_provenance::<()>(original.load(Ordering::Acquire));
    // SAFETY: the original function's address was stored before any call was redirected.
    let original = unsafe { std::mem::transmute::<*const (), Function>(original) };
    let [a, b, c, d, e, f] = arguments;
    // SAFETY: the caller guarantees valid arguments. A function with fewer than six ignores the
    // other registers.
    let run = || unsafe { original(a, b, c, d, e, f) };
    let result = run();
    // SAFETY: the caller guarantees that `shape` describes the function.
    let result = match unsafe { repair::attempt(shape, arguments, result) } {
        Repair::Nothing => result,
        Repair::Repeat => run(),
        Repair::Succeeded => 0,
    };
    // SAFETY: the caller guarantees that `shape` describes the function.
    unsafe { after_call(shape, arguments, result) };
    result
}

/// The observers that are to learn the arguments of such a call on this thread, if there are any.
fn observer_of(shape: Shape, arguments: Arguments) -> Option<impl Fn(Call<'_>)> {
    match shape {
        // Signal handlers call `write`, and must not touch a thread-local, which may allocate.
        Shape::Fallible(_) => return None,
        Shape::Lock(commands) if !commands.contains(&(arguments[1] as c_int)) => return None,
        _ => {}
    }

    let of_reads = OF_READS.get().filter(|_| ARE_READS_WANTED.load(Ordering::Relaxed));

    let observers = [OF_WORKSPACE.get().copied(), of_reads.copied()];
    let is_wanted = observers.iter().any(Option::is_some) && !IS_OBSERVATION_PAUSED.get();
    is_wanted.then_some(move |call: Call<'_>| observers.iter().flatten().for_each(|it| it(call)))
}

/// # Safety
/// The requirements are those of [`call`].
#[inline(never)]
unsafe fn before_call(shape: Shape, arguments: Arguments) {
    let is_reported_later = shape.is_query(arguments)
        || matches!(
            shape,
            Shape::MakeDirectory | Shape::MakeDirectoryAt | Shape::Variable | Shape::Lock(_)
        );
    if !is_reported_later && let Some(observer) = observer_of(shape, arguments) {
        // SAFETY: the caller guarantees that `shape` describes the arguments.
        unobserved(|| unsafe { report_call(shape, arguments, &observer) });
    }
}

/// # Safety
/// `shape` must describe a function that has just returned `result` for `arguments`.
#[inline(never)]
unsafe fn after_call(shape: Shape, arguments: Arguments, result: usize) {
    // SAFETY: the function has no preconditions.
    let errno = unsafe { libc::__errno_location() };
    // SAFETY: the pointer is valid while this thread lives.
    let error = unsafe { *errno };
    if let Some((failure, observer)) = shape.failure().zip(OF_WORKSPACE.get()) {
        // SAFETY: the caller guarantees that `shape` describes the function.
        unsafe { report_failure(failure, arguments, result, *observer) };
    }
    if matches!(shape, Shape::Load) && result != 0 {
        observe_new_libraries();
    } else if let Some(observer) = observer_of(shape, arguments) {
        let report = |observer: &dyn Fn(Call<'_>)| {
            // SAFETY: the caller guarantees that `shape` describes the arguments.
            unobserved(|| unsafe { report_call(shape, arguments, observer) });
        };
        let has_failed = match shape {
            Shape::Fopen | Shape::Variable => result == 0,
            _ => result as c_int == -1,
        };
        // Databases ask for both kinds of access, and then make do with reading.
        let may_only_read = shape
            .open_flags(arguments)
            .is_some_and(|flags| flags & (O_ACCMODE | O_APPEND | O_EXCL | O_TRUNC) == O_RDWR);
        let is_refused =
            error == libc::ENOENT || matches!(error, libc::EACCES | libc::EROFS) && !may_only_read;
        let is_directory_made = matches!(shape, Shape::MakeDirectory | Shape::MakeDirectoryAt)
            && (!has_failed || error == libc::EEXIST);
        match (shape.is_query(arguments), has_failed) {
            (true, false) => report(&|call| match call {
                Call::ChecksExistence(path) | Call::Reads(path) => observer(Call::Found(path)),
                Call::Opens(_) | Call::Inspects(_) => observer(call),
                _ => {}
            }),
            (false, _) if is_directory_made => report(&|call| {
                if let Call::Writes(path) = call {
                    observer(Call::MakesDirectory { path, is_new: !has_failed });
                }
            }),
            (false, false) if matches!(shape, Shape::Variable) => report(&|call| {
                if let Call::ReadsUnsetVariable(name) = call {
                    // SAFETY: `getenv` has returned a string.
                    let value = unsafe { c_string(result) }.unwrap_or_default();
                    observer(Call::ReadsSetVariable { name, value });
                }
            }),
            (true, true) if error != libc::EFAULT => report(&observer),
            (false, false) if matches!(shape, Shape::Lock(_)) => report(&observer),
            (false, true) if matches!(shape, Shape::Variable) => report(&observer),
            (false, true) if is_refused => report(&|call| {
                if let Call::Writes(path) = call {
                    observer(Call::FailedToWrite(path));
                }
            }),
            _ => {}
        }
    }
    // SAFETY: the pointer is valid while this thread lives.
    unsafe { *errno = error };
}

/// Calls `fill` with a buffer for a path, and with a larger one if it returns `None`. A signal
/// handler may have a small stack, so only a long path takes much of it.
pub(crate) fn with_path_buffer<R>(mut fill: impl FnMut(&mut [u8]) -> Option<R>) -> Option<R> {
    #[inline(never)]
    fn with<const BYTES: usize, R>(fill: &mut dyn FnMut(&mut [u8]) -> Option<R>) -> Option<R> {
        fill(&mut [0; BYTES])
    }

    with::<PATH_BYTES_MAX, R>(&mut fill).or_else(|| with::<LONG_PATH_BYTES_MAX, R>(&mut fill))
}

/// Calls `act` with the [`absolute_path`] of `path`, if Linux can name that.
pub fn with_absolute_path<R>(path: &[u8], act: impl FnOnce(&CStr) -> R) -> Option<R> {
    let mut act = Some(act);
    with_path_buffer(|buffer| {
        let whole = absolute_path(path, buffer)?;
        act.take().map(|act| act(whole))
    })
}

/// Makes `path` absolute, and resolves `.` and `..` lexically. Returns `None` if the result does
/// not fit into `buffer`. This does not allocate, so an observer may call it.
pub fn absolute_path<'a>(path: &[u8], buffer: &'a mut [u8]) -> Option<&'a CStr> {
    let mut end = 0;
    if !path.starts_with(b"/") {
        // Where the kernel's name is too long, the C library's `getcwd` would allocate, and list
        // each directory up to the root.
        // SAFETY: the call writes at most `buffer.len()` bytes.
        let length = unsafe { libc::syscall(libc::SYS_getcwd, buffer.as_mut_ptr(), buffer.len()) };
        let has_failed = length < 0 || !buffer.starts_with(b"/");
        end = buffer.iter().position(|byte| *byte == 0).filter(|_| !has_failed)?;
        end -= usize::from(buffer[..end] == *b"/");
    }
    for name in path.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." => end = buffer[..end].iter().rposition(|byte| *byte == b'/').unwrap_or(0),
            name => {
                let (slash, rest) = buffer.get_mut(end..=end + name.len())?.split_first_mut()?;
                *slash = b'/';
                rest.copy_from_slice(name);
                end += 1 + name.len();
            }
        }
    }
    let whole = buffer.get_mut(..=end.max(1))?;
    whole[0] = b'/';
    whole[end.max(1)] = 0;
    CStr::from_bytes_with_nul(whole).ok()
}

/// Whether a file name matches a glob pattern.
pub fn name_matches(pattern: &CStr, name: &CStr) -> bool {
    // SAFETY: both end with a zero byte.
    unsafe { libc::fnmatch(pattern.as_ptr(), name.as_ptr(), libc::FNM_NOESCAPE) == 0 }
}

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::OpenOptionsExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn path_is_made_absolute_by_its_names() {
        let made = |path: &str, bytes| {
            let mut buffer = vec![b'x'; bytes];
            absolute_path(path.as_bytes(), &mut buffer).map(|it| it.to_str().unwrap().to_owned())
        };
        let here = std::env::current_dir().unwrap();
        assert_eq!(made("./a//b/../c/", 4096).unwrap(), here.join("a/c").to_str().unwrap());
        assert_eq!(made("/a/../..", 8).unwrap(), "/");
        assert_eq!((made("/abc", 5).as_deref(), made("/abc", 4)), (Some("/abc"), None));
    }

    #[test]
    fn observer_sees_the_calls_of_other_threads_and_changes_no_result() {
        static SEEN: Mutex<Vec<String>> = Mutex::new(Vec::new());
        fn observer(call: Call<'_>) {
            let (Call::ChecksExistence(what)
            | Call::Reads(what)
            | Call::Found(what)
            | Call::Writes(what)
            | Call::FailedToWrite(what)
            | Call::Lists(what)
            | Call::PassesArgument(what)
            | Call::ReadsUnsetVariable(what)) = call
            else {
                return;
            };
            if let Some((_, name)) = String::from_utf8_lossy(what).split_once("observed-") {
                let kind = format!("{call:?}");
                SEEN.lock().push(format!("{} {name}", kind.split_once('(').unwrap().0));
            }
        }
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(format!("observed-{name}"));
        assert!(start(observer));
        let work = || {
            assert_eq!(File::open(path("a")).unwrap_err().raw_os_error(), Some(libc::ENOENT));
            assert!(!path("b").exists() && fs::read_dir(path("c")).is_err());
            fs::write(path("d"), "text").unwrap();
            assert_eq!(unobserved(|| fs::read_to_string(path("d"))).unwrap(), "text");
            File::options().append(true).create(true).open(path("e")).unwrap();
            assert!(Command::new("true").arg(path("f")).status().unwrap().success());
            assert!(std::env::var_os("observed-g").is_none() && std::env::var("PATH").is_ok());
            File::create_new(path("h")).unwrap();
            let unnamed = File::options().write(true).custom_flags(libc::O_TMPFILE).clone();
            assert!(unnamed.open(path("i")).is_err());
            assert!(path("d").exists() && fs::write(path("j/k"), "").is_err());
        };
        std::thread::scope(|scope| _ = scope.spawn(work));
        let all = "Reads a, ChecksExistence b, Lists c, Writes d, Writes e, \
                   PassesArgument f, ReadsUnsetVariable g, Reads h, Writes h, Reads i, Found d, \
                   Writes j/k, FailedToWrite j/k";
        assert_eq!(SEEN.lock().join(", "), all);
    }
}
