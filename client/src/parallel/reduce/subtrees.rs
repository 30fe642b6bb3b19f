//! Lets one task of [`With::reduce`](crate::With::reduce) compute a whole subtree, once the items
//! have proved small and quick.
//!
//! The task combines its items exactly as the tree would. So the result does not depend on when the
//! pieces grow, and neither do an item's idempotency key and the index in the error of a panic.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use allhands_executor::{is_executor, panics};

use super::LocalTree;
use super::tree::{FAN_IN, Node};
use crate::context::with_item_index;
use crate::error::{Error, RunError};
use crate::function::call::{Call, CallOptions};
use crate::parallel::{OnError, Parallel};

/// Subtrees grow by a level whenever this many tasks end within `QUICK_LAP`.
const TASKS_PER_LAP: usize = 4096;
const QUICK_LAP: Duration = Duration::from_secs(1);

/// At 256 items, a task costs less than its items take to encode.
const HEIGHT_MAX: usize = 2;

/// A piece has at most this fraction of the items before it, and of those that are left. So slow
/// items at the end still get a task each.
const SHARE_DIVISOR: usize = 256;

/// A larger item costs more to encode than its task does.
const SMALL_ITEM_BYTES_MAX: usize = 1 << 10;

/// Decides the height of each task's subtree.
pub(crate) struct Subtrees {
    /// Each task at which the height changes, with its root.
    starts: Vec<(usize, Node)>,
    task_count: usize,
    next_item: usize,
    total: Option<u64>,
    wanted_height: usize,
    may_grow: bool,
    ended_count: usize,
    lap_started_at: Instant,
}

impl Subtrees {
    pub(crate) fn new<M: OnError>(parallel: &Parallel<M>, total: Option<u64>) -> Self {
        let options = &parallel.options;
        let CallOptions { retries, timeout_ms, batch_size, idempotent, .. } = options.call_options;
        let counts_tasks = retries.is_some()
            || timeout_ms.is_some()
            || batch_size.is_some()
            || idempotent == Some(false)
            || options.pre_dispatch.is_some()
            || options.max_nbytes.is_none()
            || parallel.mode.stop_after() != Some(1);
        // A named run, and a task that is tried again, must make the same calls each time.
        let is_repeated = options.resume_name.is_some() || is_executor();
        Self {
            starts: vec![(0, Node { height: 0, index: 0 })],
            task_count: 0,
            next_item: 0,
            total,
            wanted_height: 0,
            may_grow: !counts_tasks && !is_repeated,
            ended_count: 0,
            lap_started_at: Instant::now(),
        }
    }

    /// Plans the next task. Returns the index of its first item, and how many items it takes.
    pub(crate) fn next_piece(&mut self) -> (usize, usize) {
        let first = self.next_item;
        let remaining =
            self.total.map_or(usize::MAX, |total| (total as usize).saturating_sub(first));
        let fits = |len| first.is_multiple_of(len) && len <= first.min(remaining) / SHARE_DIVISOR;
        let height = (1..=self.wanted_height).rfind(|height| fits(len_of(*height))).unwrap_or(0);
        let len = len_of(height);
        if height != self.root_of(self.task_count).height {
            self.starts.push((self.task_count, Node { height, index: first / len }));
        }
        self.task_count += 1;
        self.next_item += len;
        (first, len)
    }

    /// Whether each task so far has had the index of its only item.
    pub(crate) const fn is_one_to_one(&self) -> bool {
        self.next_item == self.task_count
    }

    /// Looks at the call of a single item.
    pub(crate) fn note_call(&mut self, call: &Call) {
        self.may_grow &= call.arguments.total_bytes() <= SMALL_ITEM_BYTES_MAX
            && call.arguments.large_argument(0).is_none()
            && call.arrays().is_empty()
            && call.dependencies().is_empty();
    }

    /// Counts a task that has ended, and returns the place of its result.
    pub(crate) fn end_task(&mut self, task: usize) -> Node {
        self.ended_count += 1;
        if self.ended_count.is_multiple_of(TASKS_PER_LAP) {
            if self.may_grow && self.lap_started_at.elapsed() < QUICK_LAP {
                self.wanted_height = (self.wanted_height + 1).min(HEIGHT_MAX);
            }
            self.lap_started_at = Instant::now();
        }
        self.root_of(task)
    }

    /// Gives the error of a piece the index of the item that panicked, or else of its first item.
    pub(crate) fn name_item(&self, error: Error, function: &str) -> Error {
        let task = error.as_run().and_then(RunError::task).filter(|it| it.function() == function);
        match task.map(|task| (task, self.piece_of(task.index()))) {
            Some((task, (first, len))) if first > task.index() || len > 1 => {
                task.clone().for_item(first).into()
            }
            _ => error,
        }
    }

    fn root_of(&self, task: usize) -> Node {
        let after = self.starts.partition_point(|(first, _)| *first <= task);
        let (first_task, Node { height, index }) = self.starts[after - 1];
        Node { height, index: index + task - first_task }
    }

    fn piece_of(&self, task: usize) -> (usize, usize) {
        let Node { height, index } = self.root_of(task);
        (index * len_of(height), len_of(height))
    }
}

const fn len_of(height: usize) -> usize {
    FAN_IN.pow(height as u32)
}

/// In a task, computes the subtree of `items`, the first of which has the index `first`.
pub(crate) fn compute<T, R>(
    first: usize,
    items: Vec<T>,
    f: impl Fn(T) -> R,
    combine: impl Fn(R, R) -> R,
) -> R {
    let mut tree = LocalTree::new(combine);
    for (index, item) in (first..).zip(items) {
        let result = with_item_index(index, || catch_unwind(AssertUnwindSafe(|| f(item))));
        tree.add(result.unwrap_or_else(|payload| panic_of_item(index, &*payload)));
    }
    tree.finish().expect("a piece is never empty")
}

/// Continues a panic with the item's index before its message, where `TaskError::for_item` finds
/// it.
fn panic_of_item(index: usize, payload: &(dyn Any + Send)) -> ! {
    resume_unwind(Box::new(format!("item {index}: {}", panics::message(payload))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_whole_subtrees_and_shrink_towards_the_end() {
        let mut subtrees = Subtrees::new(&Parallel::new(), Some(200_003));
        subtrees.wanted_height = HEIGHT_MAX;
        while subtrees.next_item < 200_003 {
            let (first, len) = subtrees.next_piece();
            assert_eq!(first % len, 0);
            assert_eq!(subtrees.piece_of(subtrees.task_count - 1), (first, len));
        }
        assert!(subtrees.starts.iter().map(|(_, root)| root.height).eq([0, 1, 2, 1, 0]));
    }

    #[test]
    fn piece_is_combined_in_groups_of_sixteen() {
        let nest = |a: String, b: String| format!("({a}{b})");
        let group = |len| std::iter::repeat_n(String::new(), len).reduce(nest).unwrap();
        let computed = compute(0, vec![(); 35], |()| String::new(), nest);
        assert_eq!(computed, nest(nest(group(16), group(16)), group(3)));
    }
}
