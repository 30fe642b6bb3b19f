//! Tests the store under restarts, crashes at any point, disk failures, corruption and concurrency.

mod basic;
mod crash;

mod damage;
mod eviction;
mod external;
mod faults;
mod gather;
mod in_use;
mod lending;
mod model;

mod put;
mod spy;
mod support;
mod threads;
