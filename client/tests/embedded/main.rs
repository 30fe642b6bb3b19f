//! Tests on an embedded cluster, whose executors are processes of this test binary. All these tests
//! share one binary, because each binary takes seconds to link.
//!
//! The same tests run on [threads](../../../docs/reference/rust.md). One that needs more is
//! ignored there.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod arrays;
mod async_tasks;
mod default_cluster;
mod ending;
mod executions;
mod first_contact;
mod graphs;
mod iter;
mod lazy;
mod lifetimes;
mod limits;
mod logs;
mod loops;
mod nested;
#[cfg(feature = "npy")]
mod npy;
#[cfg(allhands_threads)]
mod on_threads;
mod own_copies;
mod parallel_async;
mod parallel_run;
mod per_process;
mod policy;
mod program_end;
mod reduce;
mod returned_arrays;
mod sources;
mod tally;
mod threads;
mod values;
mod waits;

// These need processes or a cache throughout.
#[cfg(not(allhands_threads))]
mod abrupt_end;
#[cfg(not(allhands_threads))]
mod builds;
#[cfg(not(allhands_threads))]
mod cache;
#[cfg(not(allhands_threads))]
mod caller;
#[cfg(not(allhands_threads))]
mod damaged_cache;
#[cfg(not(allhands_threads))]
mod equal_calls;
#[cfg(not(allhands_threads))]
mod initializer;
#[cfg(not(allhands_threads))]
mod stale;
#[cfg(not(allhands_threads))]
mod state;
#[cfg(not(allhands_threads))]
mod stored;
#[cfg(not(allhands_threads))]
mod unreachable;
