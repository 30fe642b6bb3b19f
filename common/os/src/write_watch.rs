//! Tells how the processes of a command open files for writing, whatever their language. Afterwards
//! nothing shows whether a new file was appended to, or written whole.
//!
//! A seccomp filter holds up only the calls that create, append, truncate, rename or remove, and
//! perhaps those that check for a file, until a thread of ours has read their paths. It refuses nothing.
//! But its processes gain no privileges.

#![expect(unsafe_code, reason = "rustix has no seccomp")]

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::mpsc::channel;
use std::thread;

use libc::{
    AT_FDCWD, BPF_ABS, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W, O_APPEND, O_CREAT,
    O_TRUNC, SECCOMP_RET_ALLOW, SECCOMP_RET_USER_NOTIF, c_long, seccomp_notif, seccomp_notif_resp,
    sock_filter, sock_fprog,
};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use crate::observe::unobserved;

/// What a process is about to do to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Writing {
    /// It makes the file if that is missing, and neither appends nor truncates.
    Create,
    Append,
    Truncate,
    /// It also stands for the old name of a rename.
    Remove,
    RenameOnto,
    /// A shell checks for it, as in `[ -f log ] || echo header >log`.
    Test,
}

/// The positions of a path among the arguments of a call, and of the directory at which it begins.
#[derive(Clone, Copy)]
struct PathArgument(Option<usize>, usize);

#[derive(Clone, Copy)]
enum Shape {
    /// The flags follow the path.
    Open(PathArgument),
    Remove(PathArgument),
    Rename(PathArgument, PathArgument),
    Check(PathArgument),
}

const RENAME_AT: Shape = Shape::Rename(PathArgument(Some(0), 1), PathArgument(Some(2), 3));

const CALLS: &[(c_long, Shape)] = &[
    (libc::SYS_openat, Shape::Open(PathArgument(Some(0), 1))),
    (libc::SYS_unlinkat, Shape::Remove(PathArgument(Some(0), 1))),
    (libc::SYS_renameat2, RENAME_AT),
    (RENAMEAT_NUMBER, RENAME_AT),
    (FSTATAT_NUMBER, Shape::Check(PathArgument(Some(0), 1))),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_stat, Shape::Check(PathArgument(None, 0))),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_open, Shape::Open(PathArgument(None, 0))),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_unlink, Shape::Remove(PathArgument(None, 0))),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rename, Shape::Rename(PathArgument(None, 0), PathArgument(None, 1))),
];

/// The kernel's name for this kind of processor, and two numbers that `libc` lacks for some.
const ARCHITECTURE: u32 = if cfg!(target_arch = "x86_64") { 0xC000_003E } else { 0xC000_00B7 };
const RENAMEAT_NUMBER: c_long = if cfg!(target_arch = "x86_64") { 264 } else { 38 };
const FSTATAT_NUMBER: c_long = if cfg!(target_arch = "x86_64") { 262 } else { 79 };

/// Other programs check for files that they only mean to create.
const SHELLS: [&str; 5] = ["sh", "bash", "dash", "ksh", "zsh"];

/// `SPEC_ALLOW`, `NEW_LISTENER` and `TSYNC_ESRCH`. The last has no effect here. But it needs Linux
/// 5.7, and so keeps out the kernels that could not let a call go on.
const FILTER_FLAGS: u32 = 1 << 2 | 1 << 3 | 1 << 4;

/// From Linux 5.19 on, this keeps signals from interrupting a call whose path is being read.
const WAIT_KILLABLE_FLAG: u32 = 1 << 5;
const RECEIVE_REQUEST: u32 = 0xC050_2100;
const RESPOND_REQUEST: u32 = 0xC018_2101;
const CONTINUE_FLAG: u32 = 1;

/// Watches the processes that this thread starts from now on. `report` gets absolute paths, before
/// the calls happen. It is never called where the kernel has no such filters. `with_tests` adds some
/// microseconds to each `stat`.
pub fn watch_thread(with_tests: bool, report: impl Fn(Writing, &Path) + Send + 'static) {
    let (hand_over, handed) = channel();
    let watch = move || handed.recv().map(|listener| unobserved(|| serve(&listener, &report)));

    // A filter stays with its thread, and with all that the thread starts. So the watcher is first.
    if thread::Builder::new().name("allhands-writes".into()).spawn(watch).is_ok()
        && let Some(listener) = install_filter(with_tests)
    {
        _ = hand_over.send(listener);
    }
}

/// Whether this kernel lets processes be watched.
pub fn is_possible() -> bool {
    // The filter ends with its thread.
    let probe = thread::Builder::new().spawn(|| install_filter(false).is_some());
    probe.is_ok_and(|probe| probe.join().unwrap_or(false))
}

/// Starts `command`, and watches only that. See [`watch_thread`].
///
/// # Errors
/// The command or a thread cannot be started.
pub fn spawn(
    command: &mut Command,
    with_tests: bool,
    report: impl Fn(Writing, &Path) + Send + 'static,
) -> io::Result<Child> {
    let spawn_watched = || {
        watch_thread(with_tests, report);
        unobserved(|| command.spawn())
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, spawn_watched)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn filter(with_tests: bool) -> Vec<sock_filter> {
    let step = |code: u32, k, jt, jf| sock_filter { code: code as u16, jt, jf, k };
    let load = |offset: usize| step(BPF_LD | BPF_W | BPF_ABS, offset as u32, 0, 0);
    let skip_unless = |value, steps| step(BPF_JMP | BPF_JEQ, value, 0, steps);
    let [allow, notify] =
        [SECCOMP_RET_ALLOW, SECCOMP_RET_USER_NOTIF].map(|it| step(BPF_RET, it, 0, 0));

    // A call is described by its number at 0, the architecture at 4, and its arguments from 16 on.
    let mut steps = vec![load(4), step(BPF_JMP | BPF_JEQ, ARCHITECTURE, 1, 0), allow, load(0)];
    for (number, shape) in CALLS {
        match shape {
            Shape::Open(PathArgument(_, path)) => steps.extend([
                skip_unless(*number as u32, 4),
                load(16 + 8 * (path + 1)),
                step(BPF_JMP | BPF_JSET, (O_APPEND | O_CREAT | O_TRUNC) as u32, 0, 1),
                notify,
                allow,
            ]),
            Shape::Check(_) if !with_tests => {}
            Shape::Remove(_) | Shape::Rename(..) | Shape::Check(_) => {
                steps.extend([skip_unless(*number as u32, 1), notify]);
            }
        }
    }
    steps.push(allow);
    steps
}

fn install_filter(with_tests: bool) -> Option<OwnedFd> {
    let mut steps = filter(with_tests);
    let program = sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    rustix::thread::set_no_new_privs(true).ok()?;

    let mode = libc::SECCOMP_SET_MODE_FILTER;
    [FILTER_FLAGS | WAIT_KILLABLE_FLAG, FILTER_FLAGS].into_iter().find_map(|flags| {
        // SAFETY: `program` describes `steps`, and the kernel copies both.
        let listener = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) };
        // SAFETY: the kernel has just made this descriptor.
        (listener >= 0).then(|| unsafe { OwnedFd::from_raw_fd(listener as i32) })
    })
}

/// Returns when no process has the filter any more.
fn serve(listener: &OwnedFd, report: &impl Fn(Writing, &Path)) {
    loop {
        let mut polled = [PollFd::new(listener, PollFlags::IN)];
        match poll(&mut polled, None) {
            Ok(_) if polled[0].revents().contains(PollFlags::IN) => {}
            Err(Errno::INTR) => continue,
            Ok(_) | Err(_) => return,
        }

        // SAFETY: it has only integers, which the kernel wants to be zero.
        let mut call: seccomp_notif = unsafe { std::mem::zeroed() };
        // SAFETY: this request fills a `seccomp_notif`. It fails if the caller has died meanwhile.
        if unsafe { libc::ioctl(listener.as_raw_fd(), RECEIVE_REQUEST as _, &raw mut call) } != 0 {
            continue;
        }
        report_call(&call, report);

        let response = seccomp_notif_resp { id: call.id, val: 0, error: 0, flags: CONTINUE_FLAG };
        // SAFETY: this request reads a `seccomp_notif_resp`.
        unsafe { libc::ioctl(listener.as_raw_fd(), RESPOND_REQUEST as _, &raw const response) };
    }
}

fn report_call(call: &seccomp_notif, report: &impl Fn(Writing, &Path)) {
    let tell = |writing, argument| read_path(call, argument).map(|path| report(writing, &path));
    let shape = CALLS.iter().find(|(number, _)| *number == c_long::from(call.data.nr));
    match shape.map(|(_, shape)| *shape) {
        Some(Shape::Open(path)) => match call.data.args[path.1 + 1] as i32 {
            flags if flags & O_TRUNC != 0 => tell(Writing::Truncate, path),
            flags if flags & O_APPEND != 0 => tell(Writing::Append, path),
            _ => tell(Writing::Create, path),
        },
        Some(Shape::Remove(path)) => tell(Writing::Remove, path),
        Some(Shape::Rename(from, to)) => {
            let both = [tell(Writing::Remove, from), tell(Writing::RenameOnto, to)];
            both.into_iter().collect()
        }
        Some(Shape::Check(path)) if is_shell(call.pid) => tell(Writing::Test, path),
        Some(Shape::Check(_)) | None => None,
    };
}

fn is_shell(process: u32) -> bool {
    let executable = fs::read_link(format!("/proc/{process}/exe"));
    executable.is_ok_and(|path| SHELLS.iter().any(|shell| path.ends_with(shell)))
}

fn read_path(call: &seccomp_notif, PathArgument(directory, path): PathArgument) -> Option<PathBuf> {
    let process = PathBuf::from(format!("/proc/{}", call.pid));
    let mut buffer = [0; libc::PATH_MAX as usize];
    let memory = File::open(process.join("mem")).ok()?;
    let length = memory.read_at(&mut buffer, call.data.args[path]).ok()?;
    let end = buffer[..length].iter().position(|byte| *byte == 0)?;
    let path = Path::new(OsStr::from_bytes(&buffer[..end]));
    if path.is_absolute() {
        return Some(path.into());
    }

    let start = match directory.map_or(AT_FDCWD, |at| call.data.args[at] as i32) {
        AT_FDCWD => process.join("cwd"),
        descriptor => process.join(format!("fd/{descriptor}")),
    };
    Some(fs::read_link(start).ok()?.join(path))
}
