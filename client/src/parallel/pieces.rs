//! Runs tasks that each take a *piece*: several consecutive items. The [iterator](crate::iter) is
//! built on this.

use allhands_calls::arrays::handles::ReferencedArray;
use bytes::Bytes;

use super::batch_context::store_if_large;
use super::iter::Results;
use super::reduce::ReductionTree;
use super::run::{BatchContext, RunConfig};
use super::{FailAfter, Parallel};
use crate::error::{Result, RunError};
use crate::function::delayed::Delayed;
use crate::progress::ItemCounter;

/// The values that all tasks of a loop share.
pub(crate) struct LoopContext {
    pub(crate) encoded: Bytes,
    /// The values in canonical form. Empty unless the run has a name.
    pub(crate) canonical: Vec<u8>,
    pub(crate) arrays: Vec<ReferencedArray>,
}

/// The settings of one run over pieces.
pub(crate) struct PieceRun {
    parallel: Parallel<FailAfter>,
    batch_context: BatchContext,
}

impl PieceRun {
    /// The run of a loop, which the first failure stops. `label` names its tasks, and `total` is
    /// the number of items, if it is known.
    pub(crate) fn of_loop(
        mut parallel: Parallel,
        label: String,
        context: LoopContext,
        total: Option<u64>,
    ) -> Result<Self, RunError> {
        let options = &mut parallel.options;

        let mut batch_context = store_if_large(options, context.encoded, context.canonical)?;
        batch_context.arrays.extend(context.arrays);
        batch_context.label = Some(label);

        let shows_progress = options.verbose > 0 || options.progress.is_some();
        options.item_counter = shows_progress.then(|| ItemCounter::new(total));

        Ok(Self { parallel: parallel.fail_after(1), batch_context })
    }

    pub(crate) fn item_counter(&self) -> Option<ItemCounter> {
        self.parallel.options.item_counter.clone()
    }

    /// A tree that combines the results of the pieces on the workers.
    pub(crate) fn tree(&self) -> Result<ReductionTree> {
        ReductionTree::new(&self.parallel.options, self.batch_context.clone())
    }

    /// Opens the run of `calls`, whose results come in order or as they arrive.
    pub(crate) fn results<R, I>(&self, calls: I, is_ordered: bool) -> Results<R, I>
    where
        I: Iterator<Item = Delayed<R>>,
    {
        let batch_context = self.batch_context.clone();
        Results::new(RunConfig { batch_context, ..self.parallel.run_config() }, calls, is_ordered)
    }
}

/// The number of items, if the iterator knows it.
pub(crate) fn exact_len(items: &impl Iterator) -> Option<u64> {
    let (least, most) = items.size_hint();
    (most == Some(least)).then_some(least as u64)
}
