//! Limits how deeply values may be nested. serde is recursive, so a value that is too deep for the
//! caller's stack is processed again on a larger stack.

#[cfg(not(allhands_threads))]
use stacker::grow as on_stack;

use super::error::{Error, Result};

/// The maximum nesting depth of a value. Each struct, variant, collection, newtype and `Some` is a
/// level.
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

/// `stacker` needs a C compiler for the target, which a build on threads must do without.
#[cfg(all(allhands_threads, not(all(windows, target_arch = "aarch64"))))]
fn on_stack(bytes: usize, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let stack = corosensei::stack::DefaultStack::new(bytes).map_err(|_| Error::too_deep())?;
    corosensei::on_stack(stack, work)
}

/// No library switches stacks there without C.
#[cfg(all(windows, target_arch = "aarch64"))]
fn on_stack(_: usize, _: impl FnOnce() -> Result<()>) -> Result<()> {
    Err(Error::too_deep())
}

/// Calls `attempt` on a larger stack with a larger depth budget. If the value is still too deep,
/// tries once more with the maximum.
#[cold]
pub(super) fn retry_on_larger_stack(
    attempt: &mut dyn FnMut(DepthBudget) -> Result<()>,
) -> Result<()> {
    let mut with = |levels| {
        on_stack(levels as usize * STACK_BYTES_PER_LEVEL, || attempt(DepthBudget::new(levels)))
    };
    // Try a small stack first, since few values need the address space of the full one.
    match with(NESTING_DEPTH_MAX / 16) {
        Err(error) if error.is_too_deep() => with(NESTING_DEPTH_MAX),
        done => done,
    }
}

/// Calls `attempt` on the current stack, and again on larger stacks if the value is too deep.
pub(super) fn with_enough_stack(attempt: &mut dyn FnMut(DepthBudget) -> Result<()>) -> Result<()> {
    match attempt(DepthBudget::ON_CALLER_STACK) {
        Err(error) if error.is_too_deep() => retry_on_larger_stack(attempt),
        done => done,
    }
}

/// Like `with_enough_stack`, for a serializer that counts its own depth. `attempt` gets the number
/// of levels that the stack can hold, and returns `false` if the value is deeper.
///
/// # Errors
/// The value is too deep.
pub(crate) fn with_depth_limit(attempt: &mut dyn FnMut(u32) -> bool) -> Result<()> {
    with_enough_stack(&mut |levels| {
        if attempt(levels.levels_left) { Ok(()) } else { Err(Error::too_deep()) }
    })
}
