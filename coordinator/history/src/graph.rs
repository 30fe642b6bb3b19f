//! The edges of a job's task graph. An edge means that a task has submitted another task, that its
//! result is another task's argument, or that it has returned another task's result.

use allhands_common::execution::DependencyKind;
use allhands_common::id::TaskId;
use allhands_common::wire::history::{Event, Span};

use crate::run::Run;

/// What an arrow from one task to another means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Relation {
    Child,
    Argument,
    Returned,
}

/// An edge from the task `from` to each of `target_count` consecutive tasks, starting at `to`.
#[derive(Debug, Clone, Copy)]
pub struct Edge {
    pub from: TaskId,
    pub to: TaskId,
    pub target_count: u32,
    pub relation: Relation,
    /// Whether `to` receives only a handle on `from`, and so can start before `from` has ended.
    pub is_handle: bool,
}

/// The edges of a run. A task counts once, however often it was tried.
pub fn edges(run: &Run) -> Vec<Edge> {
    let edge = |from, to, relation| Edge { from, to, target_count: 1, relation, is_handle: false };
    let mut edges = Vec::new();
    let mut counted = None;
    for Span { stretch, parent, .. } in
        run.spans_by_task().filter(|span| span.stretch.counts_as_try())
    {
        let task = |index| TaskId { batch: stretch.batch, index };
        let first = counted.unwrap_or_else(|| stretch.first_task()).max(stretch.first_task());
        let target_count = stretch.range.end.saturating_sub(first.index);
        counted = Some(task(first.index + target_count));
        let parent = parent.filter(|_| target_count > 0);
        edges.extend(
            parent.map(|parent| Edge { target_count, ..edge(parent, first, Relation::Child) }),
        );
        edges.extend(stretch.edges.iter().filter(|one| one.dependent_index >= first.index).map(
            |one| Edge {
                is_handle: one.kind == DependencyKind::Handle,
                ..edge(one.target, task(one.dependent_index), Relation::Argument)
            },
        ));
    }
    edges.extend(run.events.iter().filter_map(|(_, event)| match event {
        Event::Returned { task, execution } => Some(edge(*task, *execution, Relation::Returned)),
        _ => None,
    }));
    edges
}

#[cfg(test)]
mod tests {
    use allhands_common::execution::Dependency;

    use super::*;
    use crate::tests::{details, ran, run};

    #[test]
    fn retry_adds_no_edge_to_the_task_graph() {
        let caller = ran(9, 1, 0..4);
        let mut range = ran(0, 2, 1..2);
        let mut retry = ran(5, 2, 2..3);
        let target = caller.stretch.first_task();
        range.stretch.range.end = 8;
        for span in [&mut range, &mut retry] {
            span.parent = Some(target);
            span.stretch.edges.push(Dependency {
                dependent_index: 5,
                target,
                kind: DependencyKind::Handle,
            });
        }
        let edges = edges(&run(details(vec![retry, caller, range])));
        let edges =
            edges.iter().map(|one| (one.relation, one.to.index, one.target_count, one.is_handle));
        assert!(edges.eq([(Relation::Child, 0, 8, false), (Relation::Argument, 5, 1, true)]));
    }
}
