//! Tests of the product as a whole: simulated and real clusters, damaged bytes, and rules of the repository.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod chaos;
mod fuzz;
mod modules;
mod promises;
mod sim;
