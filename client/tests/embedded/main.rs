//! Tests on an embedded cluster, whose executors are processes of this test binary. All these tests
//! share one binary, because each binary takes seconds to link.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod abrupt_end;
mod arrays;
mod async_tasks;
mod builds;
mod cache;
mod caller;
mod damaged_cache;
mod default_cluster;
mod ending;
mod equal_calls;
mod executions;
mod first_contact;
mod graphs;
mod initializer;
mod iter;
mod lazy;
mod lifetimes;
mod limits;
mod logs;
mod loops;
mod nested;
#[cfg(feature = "npy")]
mod npy;
mod own_copies;
mod parallel_async;
mod parallel_run;
mod per_process;
mod policy;
mod program_end;
mod reduce;
mod returned_arrays;
mod sources;
mod stale;
mod state;
mod stored;
mod tally;
mod threads;
mod unreachable;
mod values;
mod waits;
