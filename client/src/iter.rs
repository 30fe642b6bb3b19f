//! Loops in rayon's shape, on every slot of a cluster.
//!
//! ```no_run
//! use allhands::prelude::*;
//!
//! #[allhands::main]
//! fn main() -> allhands::Result<()> {
//!     let weights = vec![0.5, 0.25];
//!     let sum: f64 = (0..1_000_000usize)
//!         .into_dist_iter()
//!         .map(capture!([weights] |n| weights[n % 2] * n as f64))
//!         .sum()?;
//!     println!("{sum}");
//!     Ok(())
//! }
//! ```
//!
//! Write `dist` where rayon has `par`. The result is a [`DistIter`], whose methods mean what
//! rayon's do. Tasks run in other processes, so three things differ:
//!
//! * A closure lists the variables that it uses in [`capture!`](crate::capture).
//! * The source's items, the captured variables and the results need serde's traits. Values that
//!   only pass from one adapter to the next need none.
//! * A closure cannot return a reference to its item or to a captured variable.
//!
//! A loop also yields its items [as they arrive](DistIter::into_iter), reports its
//! [progress](DistIter::progress), and can be [awaited](crate::unblock).
//!
//! # Pieces
//!
//! A task runs all adapters on a *piece* of consecutive items. The pieces depend only on the number
//! of items, so a sum of floats is the same on any cluster.
//! [`with_max_len`](DistIter::with_max_len) describes their lengths.
//! The program sends every item, except those of a range or a shared array.
//!
//! `reduce`, `reduce_with`, `try_reduce`, `product`, `min`, `max`, `min_by` and `max_by` combine
//! the values of the pieces in further tasks, and values above 1 MiB stay on the workers. The other
//! methods, and all loops over mutable elements, combine them in the program.

mod adapters;
pub(crate) mod captures;
mod chain;
mod closure;
mod collect;
mod fallible;
mod item;
mod lengths;
mod pieces;
mod progress;
mod rayon_only;
mod reduce;
mod run;
mod search;
mod source;
mod stream;

use std::borrow::Borrow;
use std::fmt;

pub use self::adapters::SerdeSource;
pub use self::chain::{Chain, Indexed};
pub use self::closure::Closure;
use self::closure::PackedClosure;
pub use self::collect::FromDistIterator;
pub use self::fallible::Try;
pub use self::item::{ByMutable, Item, Owned, Returnable};
use self::lengths::LengthLimits;
#[doc(hidden)]
pub use self::source::derive_serde_or_use_borrowed_or_dist_chunks_mut;
pub use self::source::{DistBridge, DistSlice, DistString, IntoDistIterator, LoopOver, SerdeItems};
pub use self::stream::{IntoIter, IntoStream};
pub use crate::capture;
pub use crate::function::items::{ByReference, ByValue, Lend};
use crate::parallel::Parallel;

/// A loop that has not run yet. The [module](self) has an example.
///
/// # Errors
///
/// The methods that run the loop fail if a closure panics, a value cannot be sent, or the cluster
/// is unavailable. The first failure cancels the other tasks.
#[must_use = "nothing runs until `collect`, `sum` or another such method is called"]
pub struct DistIter<C: Chain> {
    source: C::Source,
    plan: Plan,
}

/// The parts of a loop that do not depend on its types.
#[derive(Default)]
struct Plan {
    /// In the order in which a task unpacks them.
    closures: Vec<PackedClosure>,
    parallel: Option<Parallel>,
    limits: LengthLimits,
}

impl<C: Chain> DistIter<C> {
    fn new(source: C::Source) -> Self {
        Self { source, plan: Plan::default() }
    }

    /// Runs the loop with the options of `parallel`, in place of any that it had.
    ///
    /// Progress counts items. Options that concern a task, such as `retries` and `timeout`, apply
    /// to a piece.
    ///
    /// A named run keeps the results of pieces. If `collect`, `try_collect`, `try_for_each` or
    /// `into_iter` meets an `Err`, `retries` applies to its piece, and a named run does not keep
    /// that piece.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// let options = Parallel::new().retries(2).resume("squares").verbose(1);
    /// let sum: u64 = (0..1000).into_dist_iter().with_options(options).map(|n: u64| n * n).sum()?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    pub fn with_options(mut self, parallel: impl Borrow<Parallel>) -> Self {
        self.plan.parallel = Some(parallel.borrow().clone());
        self
    }

    /// Gives each piece but the last at least `len` items. That helps short loops over very quick
    /// items, and loops with large accumulators.
    pub fn with_min_len(mut self, len: usize) -> Self {
        self.plan.limits.min = self.plan.limits.min.max(len);
        self
    }

    /// Gives each piece at most `len` items, unless [`with_min_len`](Self::with_min_len) asks for
    /// more.
    ///
    /// By default a piece has at most 1/16,384 of the items, rounded up, or 1/1,024 in a loop with
    /// [`fold`](Self::fold) or [`map_init`](Self::map_init). If the number of items is unknown, it
    /// has up to four times that share of the items before it.
    pub fn with_max_len(mut self, len: usize) -> Self {
        self.plan.limits.max = self.plan.limits.max.min(len);
        self
    }

    /// Adds a closure for the tasks to unpack.
    fn with_closure(mut self, f: impl Closure) -> Self {
        self.plan.closures.push(PackedClosure::new(&f));
        self
    }
}

impl<C: Chain> fmt::Debug for DistIter<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DistIter").field("options", &self.plan.parallel).finish_non_exhaustive()
    }
}
