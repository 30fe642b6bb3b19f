//! The store through restarts, crashes at any point, a disk that fails, damage, and many threads.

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
