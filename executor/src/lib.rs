//! What a process of the user's program does instead of its `main` when a worker has started it: it runs tasks.
//!
//! [`enter_if_executor`], called before anything else, connects to the worker, proves the
//! protocol's version, takes the cell, and then runs one load after the other until the worker says
//! stop or is gone. It never returns in an executor. No type of the user is known here: functions are found by name in the
//! [`Program`], and take and return bytes.
//!
//! * `link` is the socket, `watch` the thread that ends everything when the worker dies.
//! * `run` is the loop with its lanes; [`tasks`] is what a task may ask of the cluster while it runs.
//! * [`calls`] is what tasks call, and what comes of it.
//! * `collect` gathers outcomes and says when they go out.
//! * `panics` turns a panic into a cause, `judge` asks the program what an end means, `said` is what tasks without a value say to
//!   whoever depends on them.
//! * `local` runs `async` tasks that stay with their thread, `driver` the timers and sockets of all of them.
//! * `surroundings` makes the process like the program that has called.
//!
//! Nothing here survives a crash: what a dead executor had taken, its worker reads from the cell.

pub mod calls;
mod collect;
mod driver;
pub mod judge;
mod link;
pub mod local;
pub mod panics;
pub mod program;
mod run;
pub mod said;
pub mod surroundings;
mod watch;

pub use run::tasks;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use allhands_common::wire::executor::SOCKET_VARIABLE;
use allhands_store::open_files;
use rustix::process::{Pid, Resource, Rlimit, Signal};

use program::Program;
use run::threads;

/// Exit code of a program that a worker started and that used the cluster before `init()`.
const NOT_ENTERED: i32 = 70;
/// Exit code of an executor that could not reach its worker, or lost its way with it.
const BROKEN: i32 = 71;

static ENTERED: AtomicBool = AtomicBool::new(false);

/// Becomes an executor, and never returns, if a worker started this process to be one. Else does
/// nothing. Functions are looked for in `program`.
pub fn enter_if_executor(program: &'static dyn Program) {
    enter(program, threads::run_apart);
}

/// The same, and tasks begin on this thread unless a task waits on it. Interpreters allow some things on their main thread
/// alone.
pub fn enter_on_this_thread(program: &'static dyn Program) {
    enter(program, threads::run_here);
}

fn enter(program: &'static dyn Program, run: fn(link::Link, Pid) -> std::io::Result<()>) {
    let Some((worker, socket)) = announced() else {
        return;
    };
    ENTERED.store(true, Ordering::Relaxed);
    if let Err(error) = watch::bind_to(worker) {
        leave(BROKEN, &format!("an executor cannot bind its life to its worker: {error}"));
    }
    // Without this a crash in user code writes gigabytes of core somewhere.
    let none = Rlimit { current: Some(0), maximum: Some(0) };
    _ = rustix::process::setrlimit(Resource::Core, none);
    die_first();
    open_files::take_back();
    surroundings::install();
    program::set(program);
    match link::connect(&socket).and_then(|link| run(link, worker)) {
        Ok(()) => leave(0, ""),
        Err(error) => leave(BROKEN, &format!("an executor lost its worker: {error}")),
    }
}

/// Where memory runs out the kernel ends tasks, and neither their worker nor the program.
fn die_first() {
    const FILE: &str = "/proc/self/oom_score_adj";
    let own = std::fs::read_to_string(FILE).ok().and_then(|text| text.trim().parse().ok());
    // It counts as if it used half of the machine's memory more.
    _ = std::fs::write(FILE, (own.unwrap_or(0) + 500).min(1000).to_string());
}

/// Whether this process is an executor: tasks run in it, and it has no cluster of its own.
pub fn is_executor() -> bool {
    ENTERED.load(Ordering::Relaxed)
}

/// Ends a process that a worker started as an executor and that comes to the cluster API without
/// having entered: its `main` is running a second time.
pub fn refuse_cluster_api() {
    if !is_executor() && announced().is_some() {
        leave(
            NOT_ENTERED,
            "this process is an executor, but its main has begun: call allhands::init() first in \
             main, before anything else, or put #[allhands::main] on main",
        );
    }
}

/// The worker's process and its socket, if a worker started this process as an executor. The variable
/// stays set, but means only children of that worker: what a task starts is not one.
fn announced() -> Option<(Pid, PathBuf)> {
    let value = std::env::var(SOCKET_VARIABLE).ok()?;
    let (worker, socket) = value.split_once(':')?;
    let worker = Pid::from_raw(worker.parse().ok()?)?;
    if rustix::process::getppid() == Some(worker) {
        return Some((worker, socket.into()));
    }
    if rustix::process::test_kill_process(worker).is_err() {
        // Its worker died before this line: it must not go on as a second run of the program.
        leave(0, "");
    }
    None
}

#[expect(clippy::exit, clippy::disallowed_methods, reason = "an executor has no main to return to")]
#[expect(clippy::print_stderr, reason = "the worker reads an executor's last words there")]
fn leave(code: i32, words: &str) -> ! {
    if !words.is_empty() {
        eprintln!("allhands: {words}");
    }
    std::process::exit(code)
}

/// The signal that ends executors: nothing in user code can hold it off.
const END: Signal = Signal::KILL;
