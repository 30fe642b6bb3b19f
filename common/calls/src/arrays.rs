//! Arrays that tasks read in place: one copy per machine, mapped by every process that uses them.
//!
//! * [`mapping`]: the mappings behind handles, and their lookup when a handle is decoded.
//! * [`cache`]: an executor's cache of mappings. [`task`]: the arrays that the running task uses.
//! * [`loan`]: how a task gets an array. [`blob_socket`]: an executor's requests to its worker.
//! * [`transport`]: the traits through which arrays use the session to move between machines.
//! * [`handles`]: records the handles in a call's arguments, so that the call keeps their arrays
//!   alive.

#[cfg(not(allhands_threads))]
pub mod blob_socket;
#[cfg(not(allhands_threads))]
pub mod cache;
pub mod handles;
pub mod loan;
pub mod mapping;
pub mod task;
pub mod transport;
