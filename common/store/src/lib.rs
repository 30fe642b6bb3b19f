//! Storage and shared memory on one machine.
//!
//! * [`blobs`] is the chunk store: blobs on disk, verified chunk by chunk and mapped read-only ([`map`]). It reaches
//!   the file system through [`disk`]. [`pieces`] frames an array that is streamed while it is written.
//! * [`in_place`] maps a user's files without copying them, [`program`] stores executables, and [`tree`] the
//!   files that they need.
//! * [`cell`] is the memory that a worker shares with one executor. [`passing`] sends its descriptor, and others,
//!   between processes. [`stack`] has an executor write the stack of a task.
//! * [`table`] opens key-value tables, [`scratch`] makes temporary directories, and [`lock`] locks a directory.
//! * [`frames`] are the records of a history's files, and of a [`spool`] of results.
//! * [`machine`] and [`open_files`] report this process's limits, and [`children`] its subprocesses.
//!   [`priority`] lowers a thread's priority, and [`futexes`] speeds up wake-ups. [`elf`] and [`glibc`] read glibc versions.
//! * [`command_line`] and [`moment`] bring a program's arguments, variables and directory to its executors, with the help of
//!   [`hex`]. [`last_words`] prints a panic that aborts.
//! * [`own_threads`] tells an executor's threads from those of its tasks, and [`asleep`] what a thread waits for.
//!
//! Only `cell.rs`, `children.rs`, `futexes.rs`, `last_words.rs`, `map.rs`, `mapped.rs`, `moment.rs`, `room.rs`, `stack.rs` and
//! `table.rs` use `unsafe`.

pub mod asleep;
pub mod blobs;
mod buffer;
pub mod cell;
pub mod children;
pub mod command_line;
pub mod disk;
pub mod elf;
mod file_system;
pub mod frames;
pub mod futexes;
pub mod glibc;
pub mod hex;
pub mod in_place;
pub mod last_words;
pub mod lock;
pub mod machine;
pub mod map;
mod mapped;
pub mod moment;
pub mod open_files;
pub mod own_threads;
pub mod passing;
pub mod pieces;
pub mod priority;
pub mod program;
pub mod room;
pub mod scratch;
pub mod spool;
pub mod stack;
pub mod table;
mod threads;
pub mod tree;
