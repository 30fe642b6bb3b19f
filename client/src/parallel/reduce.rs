//! The reductions of a loop: a tree of tasks combines neighbouring results on the workers.
//!
//! The loop's tasks run as in `run_unordered`, and their results are buffered in groups. Whenever
//! enough groups are complete, a *round* of tasks combines each group into one result for the next
//! level of the tree. The tree's shape depends only on the number of calls, not on the timing of
//! the rounds. A large result stays on its worker, and only its handle is sent to the program.
//! The program passes others on without decoding them, unless they are small.
//!
//! `tree` schedules the rounds, `level_run` runs the calls of one level, and an `operand` is a
//! result or its handle. A `group` replaces its lost operands. `local` is the same tree in one
//! process.

mod group;
mod level_run;
mod local;
mod operand;
mod tree;

pub(crate) use local::LocalTree;
pub(super) use tree::ReductionTree;

use self::operand::Operand;
use crate::function::entry::{Entry, Marker};
use crate::function::items::wrapper_entry;
use crate::function::{Arg, CapturesNothing, Value};

/// The entry of the function that combines neighbouring results with `f`. The marker type `W`
/// identifies the user's function.
#[track_caller]
pub(crate) fn combiner_entry<W: Marker, R: Arg, F>(f: F) -> &'static Entry
where
    F: Fn(R, R) -> R + CapturesNothing,
{
    wrapper_entry::<W, _, _, R, Value>(move |operands: Vec<Operand<R>>| {
        operands.into_iter().map(Operand::unwrap_in_task).reduce(f).expect("a group is never empty")
    })
}
