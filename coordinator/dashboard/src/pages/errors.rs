//! The errors of a job, grouped by their cause.

use allhands_history::Run;
use allhands_history::words::count;
use maud::{Markup, html};
use serde::de::IgnoredAny;

use crate::layout::task_link;

const GROUPS_MAX: usize = 50;

pub(super) fn body(run: &Run, _: IgnoredAny) -> Markup {
    let groups = run.error_groups();
    html! {
        @match (groups.len(), run.summary.counts.failed) {
            (0, 0) => p.quiet { "No task has failed." },
            (0, _) => p.quiet { "No try has failed that is recorded. The overview has the first error." },
            _ => p.quiet { "Each try counts, also if a later one gave a value." },
        }
        @for group in groups.iter().take(GROUPS_MAX) {
            section.group {
                h2 { (count(group.count)) " ×" }
                pre.error { (group.examples[0].cause) }
                p.facts {
                    @for error in &group.examples {
                        a href=(task_link(run.summary.job, error.task)) { (run.task_title(error.task)) }
                    }
                }
            }
        }
        @if groups.len() > GROUPS_MAX { p.quiet { "And " (groups.len() - GROUPS_MAX) " rarer causes." } }
    }
}
