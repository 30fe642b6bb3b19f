//! Bounds the nesting of values. serde recurses, so a deep value is written or read again on a
//! stack of its own.

use super::error::{Error, Result};

/// The deepest value. Each struct, variant, collection, newtype and `Some` is a level.
pub(super) const NESTING_DEPTH_MAX: u32 = 32_768;

/// The levels of nesting that run on the caller's own stack. This equals serde_json's recursion
/// limit.
const CALLER_STACK_LEVELS: u32 = 128;

/// The stack size for each level: several times what a debug build needs for a tagged enum.
/// Untouched stack pages take no memory.
const STACK_BYTES_PER_LEVEL: usize = 32 << 10;

/// How many more levels a value may have.
#[derive(Debug, Clone, Copy)]
pub(super) struct DepthBudget {
    levels_left: u32,
    /// Whether the limit was hit. This is recorded because a user's type may swallow the error, or
    /// replace it by its own.
    is_exceeded: bool,
}

impl DepthBudget {
    pub(super) const ON_CALLER_STACK: Self = Self::new(CALLER_STACK_LEVELS);

    const fn new(levels_left: u32) -> Self {
        Self { levels_left, is_exceeded: false }
    }

    #[inline]
    pub(super) fn enter(&mut self) -> Result<()> {
        if self.levels_left == 0 {
            self.is_exceeded = true;
            return Err(Error::too_deep());
        }
        self.levels_left -= 1;
        Ok(())
    }

    #[inline]
    pub(super) const fn leave(&mut self) {
        self.levels_left += 1;
    }

    #[inline]
    pub(super) const fn is_exceeded(self) -> bool {
        self.is_exceeded
    }
}

/// Calls `attempt` with more levels, and a stack that holds them, until the value is not too deep.
#[cold]
pub(super) fn retry_on_larger_stack(
    attempt: &mut dyn FnMut(DepthBudget) -> Result<()>,
) -> Result<()> {
    let mut with = |levels| {
        stacker::grow(levels as usize * STACK_BYTES_PER_LEVEL, || attempt(DepthBudget::new(levels)))
    };
    // Try a small stack first, since few values need the address space of the full one.
    match with(NESTING_DEPTH_MAX / 16) {
        Err(error) if error.is_too_deep() => with(NESTING_DEPTH_MAX),
        done => done,
    }
}

/// Calls `attempt` with as many levels as the value needs.
pub(super) fn with_enough_stack(attempt: &mut dyn FnMut(DepthBudget) -> Result<()>) -> Result<()> {
    match attempt(DepthBudget::ON_CALLER_STACK) {
        Err(error) if error.is_too_deep() => retry_on_larger_stack(attempt),
        done => done,
    }
}

/// Runs another serializer over a value. `attempt` gets the levels that its stack holds, and
/// returns `false` if it needs more.
///
/// # Errors
/// The value is too deep.
pub(crate) fn with_depth_limit(attempt: &mut dyn FnMut(u32) -> bool) -> Result<()> {
    with_enough_stack(&mut |levels| {
        if attempt(levels.levels_left) { Ok(()) } else { Err(Error::too_deep()) }
    })
}
