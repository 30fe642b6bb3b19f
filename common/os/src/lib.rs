//! The Linux facilities that allhands uses.
//!
//! * [`proc`] reads `/proc`. No other crate does.
//! * [`machine`], [`open_files`] and [`thread_limit`] report this process's limits, and
//!   [`children`] its subprocesses. [`buffer`] allocates large buffers. [`account`] looks up users.
//! * [`cell`] is the memory that a worker shares with one executor. [`fd_passing`] sends file
//!   descriptors between processes.
//! * [`priority`] lowers a thread's priority, and [`futexes`] speeds up wake-ups. [`own_threads`]
//!   distinguishes an executor's threads from those of its tasks, and [`blocked`] reports what a
//!   thread waits for. [`stack`] makes an executor write the stack trace of a task.
//! * [`executor_mark`] makes a process an executor, and [`env_snapshot`] gives it the environment
//!   and working directory of its program. [`abort_message`] prints the message of a panic that
//!   aborts.
//! * [`disk`] has the operations on files that must be durable. [`lock`] locks a directory,
//!   and [`file_system`] tells whether other machines may use it. [`writers`] tells whether a file
//!   is open for writing, and a [`shield`] keeps Ctrl-C from interrupting a change of several
//!   files. [`writeback`] writes many files out before one sync.
//! * [`elf`] and [`glibc`] read glibc versions, and [`loaded`] asks which shared libraries this
//!   process has.
//! * [`variables`] reports which environment variables the program has set itself. [`view`] mounts
//!   files at other paths, and [`printer`] prints the output of tasks. [`c_output`] flushes the
//!   output of C code.
//! * [`observe`] reports which files a process accesses, using `interpose`. A [`journal`] can
//!   record them. [`arguments`] tells whether it has read its command line.
//! * [`exit_status`] runs the last steps of a process that exits, and [`termination`] those of one
//!   that a signal kills.
//! * [`shell`] quotes words for a shell.
//! * [`sync`] and [`exit_status`] are those of `allhands-portable`.
//!
//! Only `abort_message`, `account`, `arguments`, `buffer`, `c_output`, `cell`, `children`,
//! `futexes`, `glibc`, `interpose`, `journal`, `loaded`, `observe`, `signal_action`,
//! `stack`, `variables`, `view`, `write_watch`, `writeback` and `writers` use `unsafe`.

pub mod abort_message;
pub mod account;
pub mod arguments;
pub mod blocked;
pub mod buffer;
pub mod c_output;
pub mod cell;
pub mod children;
pub mod disk;
pub mod elf;
pub mod env_snapshot;
pub mod executor_mark;
pub mod fd_passing;
pub mod file_system;
pub mod flag;
pub mod futexes;
pub mod glibc;
mod interpose;
pub mod journal;
pub mod loaded;
pub mod lock;
pub mod machine;
mod maps;
pub mod observe;
pub mod open_files;
pub mod own_threads;
pub mod printer;
pub mod priority;
pub mod proc;
pub mod shell;
pub mod shield;
mod signal_action;
pub mod stack;
pub mod termination;
pub mod thread_limit;
pub mod variables;
pub mod view;
pub mod write_watch;
pub mod writeback;
pub mod writers;

pub use allhands_portable::{exit_status, sync};
