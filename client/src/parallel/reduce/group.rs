//! The neighbouring results that one task combines.
//!
//! A combining call names a large result by its hash. If that result is lost and its task is
//! random, the rerun returns other bytes, and the call fails. Nobody has seen the first result, so
//! the group takes the second, and is combined again.

use allhands_session::remote;

use super::piece::Piece;
use crate::error::Result;
use crate::function::Arg;

/// Makes a lost piece again from the group below it. Returns `None` if that group is unchanged.
pub(super) type Recombine<'a, R> = Box<dyn FnMut() -> Result<Option<Piece<R>>> + 'a>;

pub(super) struct Group<'a, R> {
    pub(super) pieces: Vec<Piece<R>>,
    /// For each large piece that was made from large pieces, its place and how to make it again.
    pub(super) recombiners: Vec<(usize, Recombine<'a, R>)>,
}

impl<R: Arg> Group<'_, R> {
    /// Whether this group must be kept for as long as `result`, which was made from it. The session
    /// then keeps the same data for a rerun, so its limit on memory applies.
    pub(super) fn is_needed_for<A: Arg>(&self, result: &Piece<A>) -> bool {
        result.stored().is_some_and(remote::has_lineage)
            && self.pieces.iter().any(|piece| piece.stored().is_some())
    }

    /// Replaces the lost pieces that have changed. Returns whether there were any.
    pub(super) fn replace_lost(&mut self) -> Result<bool> {
        let mut has_changed = false;
        for (place, piece) in self.pieces.iter_mut().enumerate() {
            if !piece.stored().is_some_and(remote::is_lost) {
                continue;
            }
            let recombiner = self.recombiners.iter_mut().find(|(other, _)| *other == place);
            let replacement = match (piece.take_replacement(), recombiner) {
                (None, Some((_, recombine))) => recombine()?,
                (replacement, _) => replacement.transpose()?,
            };
            if let Some(replacement) = replacement {
                *piece = replacement;
                has_changed = true;
            }
        }
        Ok(has_changed)
    }

    /// The value of the only piece, which is the root of the tree.
    pub(super) fn into_root(mut self) -> Result<Option<R>> {
        loop {
            let long = match self.pieces.pop() {
                Some(Piece::Long(long)) => long,
                Some(Piece::Value(value)) => return Ok(Some(value)),
                None => return Ok(None),
            };
            let value = long.read();
            self.pieces.push(Piece::Long(long));
            if value.is_ok() || !self.replace_lost()? {
                return value.map(Some);
            }
        }
    }
}
