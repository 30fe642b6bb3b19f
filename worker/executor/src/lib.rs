//! The executor: a process of the user's program that a worker has started to run tasks instead of
//! `main`.
//!
//! [`enter_if_executor`], called before anything else, connects to the worker, checks the protocol
//! version and maps the cell. It then runs loads until the worker says stop or is gone, and never
//! returns. A *load* is a range of tasks given to this executor; a *lane* is the right to run one
//! task at a time. No user type is known here: functions are found by name in the [`Program`], and
//! take and return bytes.
//!
//! * `link` is the socket, `watch` the thread that ends everything when the worker dies.
//! * `run` is the main loop with its lanes; [`tasks`] is a running task's interface to the cluster.
//! * [`calls`] submits the calls that tasks make, and delivers their outcomes.
//! * `collect` buffers outcomes and decides when to send them.
//! * [`allhands_calls::running`] has what does not depend on a process: panics, predicates, `async`
//!   tasks and the initializer.
//! * `stacks` gives the worker the stack traces of tasks. `subprocesses` notices that the kernel
//!   may have killed a task's child process.
//! * [`reads`] lets it record what tasks read, for their stored results.
//! * `environment` gives the process the directory, locale and log level of the calling program.
//!   [`workspace`] manages the files of tasks on a worker that lacks that directory. `stdout`
//!   flushes what they have printed.
//!
//! If an executor crashes, its unsent results are lost unless they were written to a spool file.
//! The worker reads from the cell, their shared memory, which tasks the executor had started.

mod call_batch;
pub mod calls;
mod collect;
pub mod environment;
mod full_disk;
mod link;
mod logging;
pub mod reads;
mod run;
mod stacks;
mod stdout;
mod stopwatch;
mod subprocesses;
mod watch;
pub mod workspace;

pub use logging::MaxLogLevels;
pub use run::call::store_pieces;
pub use run::slow_calls::note_call_time;
pub use run::{items, tasks};
pub use stopwatch::{Stopwatch, coarse_now_ms};

use std::os::fd::RawFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use allhands_calls::command_line;
use allhands_calls::running::{driver, initializer, last_error, panics, predicates, program};
use allhands_common::options::process;
use allhands_common::wire::executor::{EXIT_CANNOT_RUN, EXIT_LINK_FAILED};
use allhands_os::executor_mark::Mark;
use allhands_os::{open_files, stack};
use rustix::io::Errno;
use rustix::process::{Pid, Resource, Rlimit, Signal};

use program::Program;
use run::threads;

/// The exit code of a process that was started as an executor, but used the cluster before calling
/// `init()`.
const EXIT_NOT_INITIALIZED: i32 = 70;

static IS_EXECUTOR: AtomicBool = AtomicBool::new(false);

/// Runs as an executor, and never returns, if a worker started this process as one. Otherwise does
/// nothing. Functions are looked up in `program`.
pub fn enter_if_executor(program: &'static dyn Program) {
    if enter(program, threads::run_on_new_thread) {
        exit_with(0, "");
    }
}

/// Like [`enter_if_executor`], but tasks start on this thread unless a task is blocked on it.
/// Interpreters allow some things only on their main thread. Returns `true` when the executor has
/// ended, so that the interpreter can end in order.
pub fn enter_on_this_thread(program: &'static dyn Program) -> bool {
    enter(program, threads::run_on_this_thread)
}

/// Lets an interpreter write the stack traces of its tasks, instead of native ones. Call this
/// before becoming an executor. Returns the file to write to, and the signals that request a trace.
/// The interpreter's signal handlers must call the handlers that they replace.
pub fn leave_stacks_to_interpreter() -> Option<(RawFd, [i32; 2])> {
    Some((
        stacks::serve_requests(&parent_worker()?.1, None)?,
        [stack::DUMP_SIGNAL, stack::FINAL_DUMP_SIGNAL],
    ))
}

/// Returns whether this process was an executor.
fn enter(program: &'static dyn Program, run: fn(link::Link, Pid) -> std::io::Result<()>) -> bool {
    let Some((worker, socket)) = parent_worker() else {
        return false;
    };
    if let Err(error) = command_line::reexec_if_needed() {
        exit_with(
            EXIT_CANNOT_RUN,
            &format!("cannot start the program with its command line: {error}"),
        );
    }
    IS_EXECUTOR.store(true, Ordering::Relaxed);
    if let Err(error) = watch::die_with_worker(worker) {
        exit_with(
            EXIT_LINK_FAILED,
            &format!("cannot tie this process's lifetime to the worker: {error}"),
        );
    }
    set_limits();
    raise_oom_score();
    environment::install();
    allhands_os::c_output::set_line_buffered();
    program::set(program);
    stacks::serve_requests(&socket, Some(stacks::format_current_stack));
    workspace::variables::STOP_TASKS.get_or_init(|| run::stop::stop_running_tasks);
    if let Err(error) = workspace::open(program) {
        exit_with(EXIT_CANNOT_RUN, &error.to_string());
    }
    reads::start(program.interpreter_directories().is_none());
    match link::connect(&socket).and_then(|link| run(link, worker)) {
        Ok(()) => true,
        Err(error) => {
            exit_with(EXIT_LINK_FAILED, &format!("cannot take tasks from the worker: {error}"))
        }
    }
}

/// Gives a template, which runs the user's imports, what its forks will have as executors. It dies
/// with the thread of the worker that has started it.
///
/// # Errors
/// The kernel refuses to tie this process to its parent.
pub fn become_template() -> std::io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    set_limits();
    environment::hide_shipped_libraries();
    Ok(())
}

fn set_limits() {
    // Without this a crash in user code writes gigabytes of core somewhere.
    let none = Rlimit { current: Some(0), maximum: Some(0) };
    _ = rustix::process::setrlimit(Resource::Core, none);

    if let Some(limit) = process::placement().open_files_max {
        open_files::restore_limit(limit);
    }
}

/// Makes the kernel's OOM killer prefer this executor to its worker and to the program.
fn raise_oom_score() {
    allhands_os::proc::raise_oom_score(500);
}

/// Whether this process is an executor: tasks run in it, and it has no cluster of its own.
pub fn is_executor() -> bool {
    IS_EXECUTOR.load(Ordering::Relaxed)
}

/// Exits if this process was started as an executor, but uses the cluster API without having called
/// `init()`. That means that the program's `main` is running a second time.
pub fn exit_if_uninitialized_executor() {
    if !is_executor() && parent_worker().is_some() {
        exit_with(
            EXIT_NOT_INITIALIZED,
            "this process was started to run tasks, but is running the program's main instead: \
             call allhands::init() first in main, before anything else, or put #[allhands::main] \
             on main",
        );
    }
}

/// The worker's pid and socket, if a worker started this process as an executor. Processes that a
/// task starts inherit the mark, so it counts only in direct children of that worker.
fn parent_worker() -> Option<(Pid, PathBuf)> {
    let Mark { parent, socket } = Mark::of_this_process()?;
    let worker = Pid::from_raw(parent.parse().ok()?)?;
    if rustix::process::getppid() == Some(worker) {
        return Some((worker, socket));
    }
    // A living worker of another user gives a different error.
    if rustix::process::test_kill_process(worker) == Err(Errno::SRCH) {
        // The worker has already died. This process must not continue as a second run of the
        // program.
        exit_with(0, "");
    }
    None
}

#[expect(clippy::exit, clippy::disallowed_methods, reason = "an executor has no main to return to")]
#[expect(clippy::print_stderr, reason = "the worker reads an executor's last words there")]
fn exit_with(code: i32, message: &str) -> ! {
    if !message.is_empty() {
        eprintln!("allhands: {message}");
    }
    std::process::exit(code)
}

/// The signal that ends executors. User code cannot block it.
const KILL_SIGNAL: Signal = Signal::KILL;
