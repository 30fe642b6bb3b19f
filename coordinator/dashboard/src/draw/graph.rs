//! Draws a job's task graph as SVG boxes and arrows, laid out by `dagre`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use allhands_history::formatting::count;
use allhands_history::graph::Relation;
use dagre::graph::{Graph, GraphOptions};
use dagre::layout::types::{GraphLabel, LabelPos, Point};
use dagre::{EdgeLabel, LayoutOptions, NodeLabel, RankDir};
use maud::{Markup, html};

use super::colour::Colour;

/// Limit on arrows: more are unreadable. Those with the most tasks are drawn.
const EDGES_MAX: usize = 120;

/// Limit on the characters of a title.
const TITLE_CHARS_MAX: usize = 32;

/// Width of a character of the monospaced font, in pixels.
const CHAR_WIDTH: f64 = 7.9;
const SMALL_CHAR_WIDTH: f64 = 6.7;
const LINE_HEIGHT: f64 = 15.0;

pub(crate) struct Node {
    pub(crate) title: String,
    pub(crate) subtitle: String,
    pub(crate) link: String,
    pub(crate) is_group: bool,
    pub(crate) has_failed: bool,
    pub(crate) colour: Colour,
}

/// A relation's CSS class, its label, and its explanation in the legend.
const fn relation_labels(relation: Relation) -> [&'static str; 3] {
    match relation {
        Relation::Child => ["child", "calls", "a task submits another"],
        Relation::Argument => ["argument", "feeds", "a task's result is an argument of another"],
        Relation::Returned => {
            ["returned", "returns", "a task returns another task's result as its own"]
        }
    }
}

/// For each pair of nodes (from, to), the number of tasks in each relation.
pub(crate) type Edges = BTreeMap<(usize, usize), BTreeMap<Relation, u64>>;

/// Draws the graph. An edge from a node to itself becomes a line of text in its box.
pub(crate) fn draw(nodes: &[Option<Node>], edges: &Edges) -> Markup {
    let lines = |from: usize, to: usize| -> Vec<String> {
        let itself = if from == to { " itself" } else { "" };
        let relations = edges.get(&(from, to)).into_iter().flatten();
        relations
            .map(|(relation, tasks)| match (relation_labels(*relation)[1], tasks) {
                (word, 1) => format!("{word}{itself}"),
                (word, _) => format!("{word}{itself} ×{}", count(*tasks)),
            })
            .collect()
    };
    let nodes = nodes.iter().enumerate().filter_map(|(id, node)| {
        let node = node.as_ref()?;
        Some((id.to_string(), node, [vec![node.subtitle.clone()], lines(id, id)].concat()))
    });
    let nodes: Vec<_> = nodes.collect();
    let mut arrows: Vec<_> = edges.iter().filter(|((from, to), _)| from != to).collect();
    arrows.sort_by_key(|(_, relations)| Reverse(relations.values().sum::<u64>()));
    let left_out = arrows.len().saturating_sub(EDGES_MAX);
    arrows.truncate(EDGES_MAX);

    let mut graph =
        Graph::with_options(GraphOptions { directed: true, multigraph: true, compound: true });
    for (id, node, lines) in &nodes {
        let (width, height) = text_size(lines);
        let width = width.max(truncated_title(node).chars().count() as f64 * CHAR_WIDTH) + 24.0;
        graph
            .set_node(id, Some(NodeLabel { width, height: height + 30.0, ..NodeLabel::default() }));
    }
    for ((from, to), _) in &arrows {
        let (width, height) = text_size(&lines(*from, *to));
        let label = EdgeLabel { width, height, labelpos: LabelPos::Center, ..EdgeLabel::default() };
        graph.set_edge(from.to_string(), to.to_string(), Some(label), None);
    }
    let spacing =
        LayoutOptions { nodesep: 22.0, marginx: 12.0, marginy: 12.0, ..LayoutOptions::default() };
    dagre::layout(&mut graph, Some(LayoutOptions { rankdir: RankDir::LR, ..spacing }));
    let (width, height) =
        graph.graph_label().map_or((0.0, 0.0), |all: &GraphLabel| (all.width, all.height));
    html! {
        div.scrolls.canvas tabindex="0" {
            svg.graph.fits[width < 1900.0] width=(width) height=(height) viewBox={ "0 0 " (width) " " (height) } {
                marker id="tip" viewBox="0 0 8 8" refX="8" refY="4" markerWidth="6" markerHeight="6" orient="auto" { path d="M0 0 8 4 0 8z" {} }
                @for ((from, to), relations) in arrows {
                    @if let Some((edge, relation)) = graph.edge(&from.to_string(), &to.to_string(), None).zip(relations.keys().next_back()) {
                        g.edge.(relation_labels(*relation)[0]) {
                            path d=(smooth_path(&edge.points)) marker-end="url(#tip)" {}
                            (draw_text_lines(&lines(*from, *to), edge.x.unwrap_or_default(), edge.y.unwrap_or_default() - edge.height / 2.0))
                        }
                    }
                }
                @for (id, node, lines) in &nodes { @if let Some(place) = graph.node(id) { (draw_node(node, lines, place)) } }
            }
        }
        p.legend {
            @for [class, word, meaning] in [Relation::Child, Relation::Argument, Relation::Returned].map(relation_labels) {
                span { i.(class) {} (word) span.quiet { (meaning) } }
            }
            @if left_out > 0 { span { (left_out) " arrows with the fewest tasks are hidden to keep the graph readable." } }
        }
    }
}

fn draw_node(node: &Node, lines: &[String], place: &NodeLabel) -> Markup {
    let x = place.x.unwrap_or_default();
    let top = place.y.unwrap_or_default() - place.height / 2.0;
    let card = |shift: f64| {
        html! {
            rect x=(x - place.width / 2.0 + shift) y=(top + shift) width=(place.width) height=(place.height) rx="6" {}
        }
    };
    html! {
        a.node.(if node.has_failed { "fails" } else { node.colour.class() }) href=(node.link) {
            title { (node.title) }
            @if node.is_group { (card(4.0)) }
            (card(0.0))
            text.name x=(x) y=(top + 19.0) { (truncated_title(node)) }
            (draw_text_lines(lines, x, top + 24.0))
        }
    }
}

fn truncated_title(node: &Node) -> String {
    match node.title.char_indices().nth(TITLE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &node.title[..end]),
        None => node.title.clone(),
    }
}

fn text_size(lines: &[String]) -> (f64, f64) {
    let letters = lines.iter().map(|line| line.chars().count()).max().unwrap_or(0);
    (letters as f64 * SMALL_CHAR_WIDTH, lines.len() as f64 * LINE_HEIGHT)
}

fn draw_text_lines(lines: &[String], x: f64, top: f64) -> Markup {
    html! { @for (number, line) in lines.iter().enumerate() { text x=(x) y=(top + 11.0 + number as f64 * LINE_HEIGHT) { (line) } } }
}

/// Returns the SVG path of a smooth curve through `points`, which run from left to right.
fn smooth_path(points: &[Point]) -> String {
    let mut path =
        points.first().map(|first| format!("M{} {}", first.x, first.y)).unwrap_or_default();
    for (number, [from, to]) in points.array_windows().enumerate() {
        // The curve is horizontal at the inner points, and meets the boxes at any angle.
        let middle = f64::midpoint(from.x, to.x);
        _ = match number {
            0 => write!(path, "Q{middle} {0} {1} {0}", to.y, to.x),
            _ if number + 2 == points.len() => {
                write!(path, "Q{middle} {} {} {}", from.y, to.x, to.y)
            }
            _ => write!(path, "C{middle} {0} {middle} {1} {2} {1}", from.y, to.y, to.x),
        };
    }
    path
}
