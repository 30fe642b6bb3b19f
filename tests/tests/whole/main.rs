//! Tests of the product as a whole: clusters in chaos, damaged bytes, and rules of the repository.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod chaos;
mod figures;
mod fuzz;
mod layers;
mod modules;
mod promises;
