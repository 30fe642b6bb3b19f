//! The functions that fuzzing calls.

pub mod fuzz;
