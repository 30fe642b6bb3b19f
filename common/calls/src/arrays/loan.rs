//! How a task gets an array that this process has not mapped.

#[cfg(not(allhands_threads))]
mod of_worker;
#[cfg(not(allhands_threads))]
pub use of_worker::*;

#[cfg(allhands_threads)]
mod of_memory;
#[cfg(allhands_threads)]
pub use of_memory::*;
