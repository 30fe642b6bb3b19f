//! A set of tasks, in which the neighbours of a batch take no extra room.

use std::collections::BTreeMap;

use allhands_common::id::{BatchId, TaskId};
use allhands_common::range::{RangeSet, TaskRange};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSet(BTreeMap<BatchId, RangeSet>);

impl TaskSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, task: TaskId) -> bool {
        self.0.get(&task.batch).is_some_and(|tasks| tasks.contains(task.index))
    }

    pub fn insert(&mut self, TaskId { batch, index }: TaskId) {
        self.0.entry(batch).or_default().insert(TaskRange::new(index, index.saturating_add(1)));
    }

    pub fn add_all(&mut self, other: &Self) {
        for (batch, range) in other.ranges() {
            self.0.entry(batch).or_default().insert(range);
        }
    }

    pub fn retain_batches(&mut self, keep: impl Fn(&BatchId) -> bool) {
        self.0.retain(|batch, _| keep(batch));
    }

    pub fn ranges(&self) -> impl Iterator<Item = (BatchId, TaskRange)> {
        self.0.iter().flat_map(|(batch, tasks)| tasks.iter().map(|range| (*batch, range)))
    }

    pub fn iter(&self) -> impl Iterator<Item = TaskId> {
        self.ranges().flat_map(|(batch, range)| {
            (range.start..range.end).map(move |index| TaskId { batch, index })
        })
    }
}
