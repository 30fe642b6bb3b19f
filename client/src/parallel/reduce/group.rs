//! The neighbouring results that one task combines.
//!
//! A combining call names a large result by its hash. If that result is lost and its task is
//! random, the rerun returns other bytes, and the call fails. Nobody has seen the first result, so
//! the group takes the second, and is combined again.

use super::operand::{Operand, decode};
use crate::backend::arrays;
use crate::error::Result;
use crate::function::Arg;

/// Makes a lost operand again from the group below it. Returns `None` if that group is unchanged.
pub(super) type Recombine<'a, R> = Box<dyn FnMut() -> Result<Option<Operand<R>>> + 'a>;

pub(super) struct Group<'a, R> {
    pub(super) operands: Vec<Operand<R>>,
    /// For each large operand that was made from large operands, its place and how to make it
    /// again.
    pub(super) recombiners: Vec<(usize, Recombine<'a, R>)>,
}

impl<R: Arg> Group<'_, R> {
    /// Whether this group must be kept for as long as `result`, which was made from it. The session
    /// then keeps the same data for a rerun, so its limit on memory applies.
    pub(super) fn is_needed_for(&self, result: &Operand<R>) -> bool {
        result.stored().is_some_and(arrays::has_lineage)
            && self.operands.iter().any(|operand| operand.stored().is_some())
    }

    /// Replaces the lost operands that have changed. Returns whether there were any.
    pub(super) fn replace_lost(&mut self) -> Result<bool> {
        let mut has_changed = false;
        for (place, operand) in self.operands.iter_mut().enumerate() {
            if !operand.stored().is_some_and(arrays::is_lost) {
                continue;
            }
            let recombiner = self.recombiners.iter_mut().find(|(other, _)| *other == place);
            let replacement = match (operand.take_replacement(), recombiner) {
                (None, Some((_, recombine))) => recombine()?,
                (replacement, _) => replacement.transpose()?,
            };
            if let Some(replacement) = replacement {
                *operand = replacement;
                has_changed = true;
            }
        }
        Ok(has_changed)
    }

    /// The value of the only operand, which is the root of the tree.
    pub(super) fn into_root(mut self) -> Result<Option<R>> {
        loop {
            let long = match self.operands.pop() {
                Some(Operand::Long(long)) => long,
                Some(Operand::Value(value)) => return Ok(Some(value)),
                Some(Operand::Encoded(codec, bytes)) => return decode(codec, &bytes).map(Some),
                None => return Ok(None),
            };
            let value = long.read();
            self.operands.push(Operand::Long(long));
            if value.is_ok() || !self.replace_lost()? {
                return value.map(Some);
            }
        }
    }
}
