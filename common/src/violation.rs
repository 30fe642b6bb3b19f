//! The error of the state machines' invariant checks, which tests and the simulator run after each
//! step.

use alloc::string::String;

/// An invariant that does not hold.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{rule}: {what}")]
pub struct Violation {
    pub rule: &'static str,
    /// Where and how the rule is broken.
    pub what: String,
}

/// Returns an `Err` with a [`Violation`] of `rule`.
///
/// # Errors
/// Always.
pub const fn violated(rule: &'static str, what: String) -> Result<(), Violation> {
    Err(Violation { rule, what })
}
