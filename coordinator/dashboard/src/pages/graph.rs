//! The graph of a run: one box per function. A click expands a box into its tasks, a few at a time.

use std::collections::BTreeMap;

use allhands_common::id::{BatchId, TaskId};
use allhands_common::wire::history::Span;
use allhands_history::Run;
use allhands_history::formatting::{count, short_name};
use allhands_history::graph::{self, Edge};
use maud::{Markup, html};
use serde::{Deserialize, Serialize};

use super::task::state_label;
use crate::draw::colour::Colour;
use crate::draw::graph::{Edges, Node, draw};
use crate::layout::{query_link, task_link};

/// Limit on the boxes of an expanded function.
const EXPANDED_BOXES_MAX: usize = 12;

/// The maximum number of functions that get a box. If there are more, the last box stands for all
/// the rest.
const FUNCTIONS_MAX: usize = 48;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Params {
    /// The expanded function.
    open: Option<String>,
    /// How many of the expanded function's task boxes to skip, for paging through them.
    skip: usize,
}

pub(super) fn body(run: &Run, params: Params) -> Markup {
    let job = &run.summary;
    let functions = &job.functions[..job.functions.len().min(FUNCTIONS_MAX)];
    if functions.is_empty() {
        return html! { p.quiet { "This job has no tasks." } };
    }
    let mut nodes: Vec<_> = functions
        .iter()
        .map(|(name, counts)| {
            let others = [
                (counts.failed, "failed"),
                (counts.cached, "cached"),
                (counts.unfinished(), "open"),
            ];
            let others = others.iter().filter(|(number, _)| *number > 0);
            let others: String =
                others.map(|(number, what)| format!(", {} {what}", count(*number))).collect();
            Some(Node {
                title: short_name(name).into(),
                subtitle: format!(
                    "{} task{}{others}",
                    count(counts.tasks),
                    if counts.tasks == 1 { "" } else { "s" }
                ),
                link: query_link(&Params { open: Some(name.clone()), skip: 0 }),
                is_group: counts.tasks > 1,
                has_failed: counts.failed > 0,
                colour: Colour::for_function(run, name),
            })
        })
        .collect();
    if let Some(Some(last)) = nodes.last_mut().filter(|_| job.functions.len() > FUNCTIONS_MAX) {
        last.title = "other functions".into();
        last.subtitle = String::new();
    }
    let place = |name: &String| functions.iter().position(|(other, _)| other == name);
    let places: Vec<_> =
        run.functions.iter().map(|name| place(name).unwrap_or(nodes.len() - 1)).collect();
    let node_of = |span: &Span| places.get(span.function as usize).copied();
    let open = params.open.as_ref().and_then(place);
    let mut opened: Vec<&Span> = Vec::new();
    if let Some(open) = open {
        opened.extend(
            run.spans_by_task()
                .filter(|span| span.stretch.counts_as_try() && node_of(span) == Some(open)),
        );
        opened.sort_by_key(|span| span.stretch.submitted_at);
        let all = opened.len();
        opened = opened.into_iter().skip(params.skip).take(EXPANDED_BOXES_MAX).collect();
        let skip = Some(params.skip.saturating_add(EXPANDED_BOXES_MAX))
            .filter(|next| *next < all)
            .unwrap_or(0);
        nodes[open] = nodes[open].take().filter(|_| opened.len() < all).map(|node| Node {
            subtitle: format!("{} more", count((all - opened.len()) as u64)),
            link: query_link(&Params { skip, ..params }),
            ..node
        });
    }
    nodes.extend(opened.iter().map(|span| {
        let title = run.span_title(span);
        let link = task_link(job.job, span.stretch.first_task());
        Some(Node {
            title,
            subtitle: state_label(span),
            link,
            is_group: false,
            has_failed: span.stretch.failed_tasks > 0,
            colour: Colour::for_function(run, run.function_path(span)),
        })
    }));
    let batches = run.spans.iter().filter_map(|span| Some((span.stretch.batch, node_of(span)?)));
    let batches: BTreeMap<BatchId, usize> = batches.collect();
    let node = |task: TaskId| {
        let has = |span: &&Span| {
            span.stretch.batch == task.batch && span.stretch.range.contains(task.index)
        };
        let own = opened.iter().rposition(has).map(|place| functions.len() + place);
        own.or_else(|| batches.get(&task.batch).copied()).filter(|node| nodes[*node].is_some())
    };
    let mut edges = Edges::new();
    for Edge { from, to, target_count, relation, .. } in graph::edges(run) {
        if let Some(ends) = node(from).zip(node(to)) {
            *edges.entry(ends).or_default().entry(relation).or_default() += u64::from(target_count);
        }
    }
    html! {
        p.buttons {
            @if open.is_some() { a.button href="?" data-key="0" { "Group by function" } }
            @else { span.quiet { "Tasks are grouped by function. Click one to open it." } }
        }
        (draw(&nodes, &edges))
    }
}
