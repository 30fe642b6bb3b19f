//! Test support for several crates: the simulator of the scheduler, and functions for fuzzing.

pub mod fuzz;
pub mod sim;
pub mod talk;
