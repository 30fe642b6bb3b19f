//! What this crate needs of the system. With `allhands_threads`, there is no store on disk and no
//! worker: blobs are in this process's `memory`, and a user's `file` is only ever mapped here.

#[cfg(not(allhands_threads))]
mod processes;
#[cfg(not(allhands_threads))]
pub use processes::*;

#[cfg(allhands_threads)]
mod threads;
#[cfg(allhands_threads)]
pub use threads::*;
