//! Notices a pipeline on a cluster where only some workers see the shared folder itself. What tasks
//! write there is in no outcome, so the stages on other workers cannot inherit it.
//!
//! Executors report their kind under reserved subjects of warnings, and the program compares them.

const IN_PLACE: &str = "tasks use the shared folder itself";
const APART: &str = "tasks use a copy of the shared folder";
const PIPELINE: &str = "tasks depend on each other";

const WARNING: &str = "only some workers see the shared folder itself, so a task may miss files \
    that its caller or its dependencies have written: run these tasks on workers of one kind, or \
    let the program wait for each stage before it calls the next";

use allhands_common::sorted::SortedSet;

/// What has been reported.
#[derive(Debug, Default)]
pub struct Placements(SortedSet<&'static str>);

impl Placements {
    /// Returns the subjects that an executor has yet to report after a task.
    pub fn add_task(
        &mut self,
        is_in_place: bool,
        is_in_pipeline: bool,
    ) -> impl Iterator<Item = &'static str> {
        let kind = if is_in_place { IN_PLACE } else { APART };
        [kind].into_iter().chain(is_in_pipeline.then_some(PIPELINE)).filter(|it| self.0.insert(it))
    }

    /// Returns the subject and the text that the program shows for a warning, if any.
    pub fn filter<'a>(&mut self, subject: &'a str, text: &'a str) -> Option<(&'a str, &'a str)> {
        let all = [IN_PLACE, APART, PIPELINE];
        let Some(report) = all.into_iter().find(|it| *it == subject) else {
            return Some((subject, text));
        };
        (self.0.insert(report) && self.0.len() == all.len()).then_some((PIPELINE, WARNING))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pipeline_on_both_kinds_of_workers_gives_a_warning() {
        let mut program = Placements::default();
        let warnings = [(true, false), (false, false), (false, true), (true, true)].map(|task| {
            let mut executor = Placements::default();
            executor.add_task(task.0, task.1).filter_map(|it| program.filter(it, it)).count()
        });
        assert_eq!(warnings, [0, 0, 1, 0]);
    }
}
