//! The helper: the process that a worker daemon starts, and that replaces itself with the
//! executor's program.
//!
//! Safe code cannot prepare a child (mounts, parent-death signal, limits) between `fork` and
//! `exec`. So the worker starts its own binary with a hidden subcommand, which does that and then
//! calls `exec`. The embedded cluster needs no helper: there the program does the same at the start
//! of `init()`.
//!
//! The helper applies no Landlock rules, seccomp filter or memory limit. An executor's only
//! isolation is its Unix user, if the worker is root and has one configured.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use allhands_common::options::process::{self, placement, surroundings};
use allhands_os::{fd_passing, view};
use rustix::process::{
    Pid, Resource, Rlimit, Signal, getppid, set_parent_process_death_signal, setrlimit,
};

/// The hidden subcommand's name.
pub const SUBCOMMAND: &str = "__executor";

/// The argument, followed by a mount point, that makes the helper [hold a
/// mount](crate::folder::mount).
pub(crate) const HOLD_MOUNT: &str = "hold-mount";

/// Exit code of a helper that could not start its program.
pub(crate) const EXIT_HELPER_FAILED: i32 = 72;

/// The helper's command-line arguments, starting with the subcommand.
pub(crate) fn arguments(program: &Path, name: &str) -> [OsString; 4] {
    [SUBCOMMAND.into(), std::process::id().to_string().into(), program.into(), name.into()]
}

/// The executors that are part of `allhands` itself. Each gets the prepared command of the job's
/// start script, and returns only to say why it has failed.
#[derive(Debug, Clone, Copy)]
pub struct OwnExecutors {
    /// Runs a [whole program](allhands_common::wire::driver).
    pub driver: fn(Command) -> String,
    /// Runs shell commands.
    pub commands: fn(Command) -> String,
}

/// Replaces this process with the program that `args` name (the arguments after the subcommand).
/// Never returns. Without arguments it only enters its mount namespace, and its exit code shows
/// whether that works. If the job needs one of the `own` executors, this process becomes that.
#[expect(
    clippy::exit,
    clippy::disallowed_methods,
    reason = "it stands for the program that it should have become"
)]
#[expect(clippy::print_stderr, reason = "the worker reads its last words there")]
pub fn executor_helper(args: impl IntoIterator<Item = OsString>, own: OwnExecutors) -> ! {
    let mut args = args.into_iter().peekable();
    let prepared = match args.next_if(|first| first == HOLD_MOUNT) {
        Some(_) => Some(hold_mount(args.next().unwrap_or_default().as_ref())),
        None => placement().view.as_deref().map(enter_view),
    };
    let has_program = args.peek().is_some();
    let error = match prepared {
        Some(Err(error)) => error.to_string(),
        Some(Ok(())) if !has_program => std::process::exit(0),
        Some(Ok(())) | None => exec_program(args, own),
    };

    // Without a program, the worker puts the error into a sentence of its own.
    let speaker = if has_program { "allhands: " } else { "" };
    eprintln!("{speaker}{error}");
    std::process::exit(EXIT_HELPER_FAILED)
}

/// Sends the worker the descriptor of a new mount, and waits until the worker closes the socket.
fn hold_mount(point: &Path) -> io::Result<()> {
    let device = view::mount_fuse(point)?;
    fd_passing::send(io::stdin(), &[0], &[device.as_fd()])?;
    // The kernel fails all waiting operations when the last descriptor is closed, so only the
    // worker may have one.
    drop(device);
    fd_passing::receive(io::stdin(), 1).map(drop)
}

fn enter_view(setup_dir: &Path) -> io::Result<()> {
    if let Some(holder) = placement().mount_holder {
        view::join(holder)?;
    }
    view::enter(setup_dir)
}

fn exec_program(mut args: impl Iterator<Item = OsString>, own: OwnExecutors) -> String {
    let worker = args.next().and_then(|pid| Pid::from_raw(pid.to_str()?.parse().ok()?));
    let (Some(worker), Some(program), Some(name)) = (worker, args.next(), args.next()) else {
        return format!(
            "`{SUBCOMMAND}` is for the worker's internal use, and expects the arguments PID \
             PROGRAM NAME"
        );
    };
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        return format!("cannot tie this process's lifetime to the worker: {error}");
    }
    if getppid() != Some(worker) {
        return "the worker that started this process has died".to_owned();
    }
    let none = Rlimit { current: Some(0), maximum: Some(0) };
    if let Err(error) = setrlimit(Resource::Core, none) {
        return format!("cannot disable core dumps: {error}");
    }

    let mut command = Command::new(&program);
    command.arg0(name);
    if let Some(ours) = &placement().trees.libraries.library_path {
        let mut directories = OsString::from(ours);
        if let Some(theirs) = std::env::var_os("LD_LIBRARY_PATH") {
            directories.push(":");
            directories.push(theirs);
        }
        command.env("LD_LIBRARY_PATH", directories);
    }

    // This process has entered the view, and its mounts must not be applied twice.
    process::pass_on_changed(&mut command, |startup| startup.placement.view = None);

    if placement().credential.is_some() {
        return (own.driver)(command);
    }
    if surroundings().runs_commands {
        return (own.commands)(command);
    }
    let error = command.exec();
    format!("cannot execute {}: {error}", program.to_string_lossy())
}
