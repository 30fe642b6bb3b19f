//! The lineage of a `Parallel`'s tasks: everything needed to rerun one whose result was lost with a
//! worker. `shell/lineage.rs` does the rerun. The lineage of executions is with the coordinators,
//! unless their log is still at an older protocol.
//!
//! A handle on an array holds the array's lineage, and the session holds the lineage of each
//! undelivered large result. A lineage in turn keeps alive the values that the task's arguments
//! refer to. Lineage is kept in this process's memory, within a budget. Arrays that are produced
//! while the budget is used up get a second copy instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use allhands_calls::arrays::mapping::{Mapping, Origin};
use allhands_calls::keep_alive::KeepAlive;
use allhands_calls::outbox::TaskArguments;

use allhands_common::execution::{Dependency, DependencyKind, StandIn};
use allhands_common::id::{BlobId, TaskId};
use allhands_common::policy::BatchSpec;
use allhands_common::range::TaskRange;
use allhands_common::segment::{ARITY_MAX, Segment, split_argument_tag};
use bytes::Bytes;

/// The maximum size of all arguments in one session's lineage, including those that are stored as
/// blobs.
pub(crate) const LINEAGE_BYTES_MAX: usize = 64 << 20;

/// Everything needed to rerun one task.
#[derive(Debug)]
pub struct Lineage {
    spec: Arc<BatchSpec>,
    context: Bytes,
    /// The task's encoded arguments, as a segment with one row.
    arguments: Bytes,
    /// Values that the arguments refer to.
    keep_alives: Vec<KeepAlive>,
    _reservation: Reservation,
}

/// Counts the bytes that a session's lineage uses, up to `LINEAGE_BYTES_MAX`.
#[derive(Debug, Clone, Default)]
pub struct MemoryBudget(Arc<AtomicUsize>);

/// A share of the budget, returned on drop.
#[derive(Debug)]
struct Reservation {
    budget: MemoryBudget,
    bytes: usize,
}

impl Lineage {
    /// Returns `None` if the budget is used up.
    pub(super) fn new(
        budget: &MemoryBudget,
        spec: Arc<BatchSpec>,
        context: Bytes,
        called: TaskArguments,
    ) -> Option<Self> {
        let TaskArguments { arguments, row, keep_alives } = called;

        let segment = Segment::parse(arguments.arguments.clone()).ok()?;
        let one = segment.slice(TaskRange::new(row, row + 1)).ok()?;
        let reservation = budget.reserve(one.len() + arguments.offloaded_bytes_per_task())?;
        Some(Self { spec, context, arguments: one, keep_alives, _reservation: reservation })
    }

    /// The specification, context and arguments of a batch that reruns the task with a higher
    /// priority.
    pub(super) fn rerun_inputs(&self, task: TaskId) -> (Arc<BatchSpec>, Bytes, Bytes) {
        (Arc::new(self.spec.for_rerun(task)), self.context.clone(), self.arguments.clone())
    }

    /// The arrays among this task's arguments that are on workers.
    pub(super) fn remote_inputs(&self) -> impl Iterator<Item = BlobId> {
        self.keep_alives.iter().filter_map(|value| {
            match value.downcast_ref::<Mapping>()?.origin() {
                Origin::Remote(remote) => Some(remote.blob_ref().id),
                _ => None,
            }
        })
    }

    /// The other tasks whose results are among this task's arguments.
    pub(super) fn dependencies(&self) -> Vec<Dependency> {
        let Ok(segment) = Segment::parse(self.arguments.clone()) else { return Vec::new() };
        let mut strings = [&[][..]; ARITY_MAX];
        let (tag, arity) = segment.row(0, &mut strings).unwrap_or_default();
        let (_, stand_ins) = split_argument_tag(tag);
        let stands_in = |place: &usize| stand_ins & 1 << place != 0;
        let outcomes = |place: usize| match StandIn::from_bytes(strings[place]) {
            Some(StandIn::Outcomes(filling)) => filling.tasks,
            Some(StandIn::Blob(_)) | None => Vec::new(),
        };
        // The task has already run once with these dependencies, so any returned value is
        // acceptable, even an `Err`.
        let dependency =
            |target| Dependency { dependent_index: 0, target, kind: DependencyKind::ValueOrErr };
        (0..arity).filter(stands_in).flat_map(outcomes).map(dependency).collect()
    }
}

impl MemoryBudget {
    fn reserve(&self, bytes: usize) -> Option<Reservation> {
        let more = |taken: usize| Some(taken + bytes).filter(|taken| *taken <= LINEAGE_BYTES_MAX);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, more).ok()?;
        Some(Reservation { budget: self.clone(), bytes })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
