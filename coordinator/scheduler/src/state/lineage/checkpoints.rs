//! A *checkpoint* is a value that is copied, and kept for as long as recipes name it. Recomputation
//! stops there, so a loss late in a long chain does not repeat the whole chain.
//!
//! A resident value is copied into the log, which makes its recipe needless. Blobs are copied to a
//! second worker. Both workers may be lost, so their recipe stays while there is memory for it. A
//! value without a recipe is always a checkpoint.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use allhands_common::id::TaskId;
use allhands_common::lineage::REPLICAS_WITHOUT_LINEAGE;
use serde::{Deserialize, Serialize};

use super::{TrackedValue, ValueData};
use crate::Effect;
use crate::state::{Batch, State};

/// A chain has a checkpoint after this many steps.
const CHAIN_STEPS_MAX: u32 = 256;

/// The memory for the lineage of all jobs. Beyond it, copies replace the recipes of new values.
const LINEAGE_BYTES_MAX: u64 = 256 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Checkpoint {
    None,
    /// The leader is having copies made.
    Copying,
    Secured,
    /// A later value of the chain is a secured checkpoint, so this one need not be.
    Passed,
}

impl TrackedValue {
    pub(super) const fn is_checkpoint(&self) -> bool {
        !self.has_recipe() || matches!(self.checkpoint, Checkpoint::Copying | Checkpoint::Secured)
    }

    /// Whether the value is a checkpoint whose copies are not confirmed yet.
    pub fn awaits_copies(&self) -> bool {
        self.checkpoint == Checkpoint::Copying
    }
}

impl State {
    /// Whether a new value of `batch`, at the end of a chain of `depth` steps, is a checkpoint.
    pub(super) fn needs_checkpoint(&self, batch: &Batch, data: &ValueData, depth: u32) -> bool {
        // Nobody keeps the arrays that a finished caller has passed to this call.
        let loses_arguments = batch.links().is_some_and(|links| {
            !links.arrays.is_empty() && links.parent.is_some_and(|parent| parent.is_released)
        });
        let needs_more_replicas = data.resident.is_some() && batch.spec.options.replicas > Some(2);
        let depth_max = if self.is_lineage_full() { 2 } else { CHAIN_STEPS_MAX };
        depth >= depth_max || loses_arguments || needs_more_replicas
    }

    const fn is_lineage_full(&self) -> bool {
        self.lineage.weight > LINEAGE_BYTES_MAX
    }

    /// How many workers must keep the blobs of a tracked value. `None` if its recipe is enough.
    pub fn required_replicas(&self, task: TaskId) -> Option<u8> {
        let chosen = self.lineage.origins.get(&task.batch)?.spec.as_ref()?.options.replicas;
        chosen.or(self.tracked_value(task)?.is_checkpoint().then_some(REPLICAS_WITHOUT_LINEAGE))
    }

    fn should_retain(&self, task: TaskId) -> bool {
        self.lineage.entries.get(&task).is_some_and(|entry| {
            !entry.dependants.is_empty() && entry.tracked().is_some_and(TrackedValue::is_checkpoint)
        })
    }

    /// Keeps the bytes of a checkpoint that a recipe names, as an unfinished dependant would.
    pub(super) fn retain_if_checkpoint(&mut self, task: TaskId) {
        if self.should_retain(task)
            && let Some(value) = self.lineage.tracked_mut(task)
            && !core::mem::replace(&mut value.is_retained, true)
            && let Some(values) = &mut self.value_table
        {
            values.add_reference(task);
            self.pin(task.batch);
        }
    }

    /// Undoes [`Self::retain_if_checkpoint`] once its reason is gone.
    pub(super) fn update_retention(&mut self, task: TaskId, out: &mut Vec<Effect>) {
        if !self.should_retain(task)
            && let Some(value) = self.lineage.tracked_mut(task)
            && core::mem::take(&mut value.is_retained)
            && let Some(values) = &mut self.value_table
        {
            values.remove_reference(task, out);
            self.unpin(task.batch);
        }
    }

    /// Releases what a checkpoint has made needless, now that its copies exist.
    pub(super) fn secure_checkpoint(&mut self, task: TaskId, out: &mut Vec<Effect>) {
        let is_full = self.is_lineage_full();
        let is_intact = |value: &&mut TrackedValue| value.rerun.is_none() && !value.is_void;
        let value = self.lineage.tracked_mut(task).filter(is_intact);
        let Some(value) = value.filter(|value| value.awaits_copies()) else { return };
        value.checkpoint = Checkpoint::Secured;
        out.push(Effect::LineageChanged { task });
        if is_full || value.data.all_blobs().next().is_none() {
            return self.drop_recipe(task, out);
        }
        let mut open: Vec<TaskId> =
            value.recipe.iter().flat_map(|it| &it.inputs).copied().collect();
        while let Some(earlier) = open.pop() {
            if let Some(value) = self.lineage.tracked_mut(earlier)
                && core::mem::replace(&mut value.checkpoint, Checkpoint::Passed)
                    != Checkpoint::Passed
            {
                open.extend(value.recipe.iter().flat_map(|recipe| &recipe.inputs));
                self.lineage.check_later(earlier);
            }
        }
    }

    /// Handles tasks that cannot run again, because the program has dropped their arguments. If a
    /// value is released already, the values that were made from it are copied instead.
    pub(super) fn replace_recipes_by_copies(
        &mut self,
        mut open: Vec<TaskId>,
        out: &mut Vec<Effect>,
    ) {
        let mut seen = BTreeSet::new();
        while let Some(task) = open.pop() {
            let Some(entry) = self.lineage.entries.get(&task).filter(|_| seen.insert(task)) else {
                continue;
            };
            if self.is_wanted(task) {
                self.drop_recipe(task, out);
                self.retain_if_checkpoint(task);
                out.push(Effect::LineageChanged { task });
            } else {
                open.extend(&entry.dependants);
            }
        }
    }
}
