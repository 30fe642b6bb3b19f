//! Scenario tests of the deterministic core: given these events, expect exactly these actions. Each
//! file has one topic. `support` has a leader whose log is applied at once (or when the test says
//! so), and workers without a network.
#![expect(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod affinity;
mod bad_workers;
mod blobs;
mod cached;
mod cancels;
mod changes;
mod delays;
mod detached;
mod disks;
mod drivers;
mod equal_calls;
mod failures;
mod graph;
mod graph_agent;
mod graph_calls;
mod graph_chains;
mod graph_cycles;
mod graph_ended;
mod graph_forwards;
mod graph_many;
mod graph_random;
mod graph_unknown_tasks;
mod holdups;
mod limits;
mod locality;
mod logs;
mod memory;
mod memory_agent;
mod parking;
mod pools;
mod records;
mod replicas;
mod reports_agent;
mod resident;
mod resources;
mod rounds;
mod runs;
mod seeds;
mod shares;
mod speculation;
mod starts;
mod starts_agent;
mod support;
mod trust;
mod unfetched;
mod unplaceable;
mod usage;
mod views;
mod waiting_work;
mod width;
