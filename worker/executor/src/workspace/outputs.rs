//! Collects the files that a task has written to the program's output paths, and resets those paths
//! for the next task. A task with outputs has its process to itself, so every new file comes from
//! that task, unless it has inherited the file.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use allhands_calls::outputs::placement::Placements;
use allhands_common::failure::Cause;
use allhands_common::id::TaskId;
use allhands_common::wire::executor::StartedTaskRef;
use allhands_os::disk::is_full;
use allhands_os::proc;

use super::baseline::{Baseline, Changes};
use super::inheritance::{Inheritance, OutcomeFiles};
use super::{Layout, TaskEnd, Warning};
use crate::call_batch::CallBatch;
use crate::full_disk;

/// Tracks the contents of an executor's output paths.
#[derive(Debug)]
pub(super) struct OutputTracker {
    pub(super) baseline: Baseline,
    /// Whether a full disk has kept the baseline from being restored for the running task.
    is_incomplete: bool,
    /// `None` between tasks.
    pub(super) inheritance: Option<Inheritance>,
    placements: Placements,
}

impl OutputTracker {
    pub(super) fn new(layout: &Layout) -> io::Result<Self> {
        let baseline = Baseline::new(layout)?;
        let placements = Placements::default();
        Ok(Self { baseline, is_incomplete: false, inheritance: None, placements })
    }

    /// See [`Inheritance::hand_over`].
    pub(super) fn hand_over(
        &mut self,
        layout: &Layout,
        task: StartedTaskRef,
        calls: &mut CallBatch,
        is_native: bool,
    ) -> io::Result<Option<TaskId>> {
        let Some(inheritance) = &mut self.inheritance else { return Ok(None) };
        let changes = layout.has_writable_inputs().then(|| self.baseline.changes(layout));
        let changed = changed_paths(&changes.transpose()?.unwrap_or_default());
        inheritance.hand_over(layout, changed, task, calls, is_native)
    }

    /// `find_stray` returns a file that the task has left where it does not come back.
    pub(super) fn collect(
        &mut self,
        layout: &Layout,
        end: &TaskEnd<'_>,
        find_stray: impl FnOnce() -> Option<PathBuf>,

        warnings: &mut Vec<Warning>,
    ) -> Result<Option<OutcomeFiles>, Cause> {
        let Some(mut inheritance) = self.inheritance.take() else { return Ok(None) };
        if !layout.shared.is_empty() {
            let new = self.placements.add_task(layout.root.is_none(), inheritance.is_in_pipeline());
            warnings.extend(new.map(|it| Warning { subject: it.into(), text: it.into() }));
        }
        let Some(root) = &layout.root else { return Ok(None) };
        let mut warn = |about: &str, text: String| {
            warnings.extend(
                (end.has_value || end.recurs).then(|| Warning { subject: about.into(), text }),
            );
        };
        if inheritance.has_unawaited_calls(end) {
            let text = "a task has ended without waiting for a call that it has submitted. What \
                        that call writes to the outputs does not come back: let the task wait for \
                        it, or return its execution";
            warn("unread", text.into());
        }
        let changes = self.baseline.changes(layout).map_err(to_cause)?;
        let new = &changes.written;
        let mut files = new.iter().filter(|(_, stat)| stat.is_file()).peekable();
        let open = files.peek().map(|_| proc::files_open_for_writing()).unwrap_or_default();
        let first = files.clone().find(|(path, _)| !inheritance.is_inherited(path));
        let first = first.map(|(path, _)| layout.display_path(path).display());
        if let Some(path) = first.filter(|_| end.recurs) {
            warn(
                "round",
                format!(
                    "{path} does not come back: only the last round of a recurring task has outputs"
                ),
            );
        }
        if let Some((path, _)) = files.find(|(_, it)| open.contains(&(it.dev(), it.ino()))) {
            let path = layout.display_path(path).display();
            warn(
                "open",
                format!(
                    "a task has ended while {path} was still open. What is written to it later does \
                 not come back: close the file in the task"
                ),
            );
        }
        if end.has_value {
            // A command may have ignored a failed write.
            full_disk::check(None);
        }
        let mut changed = changed_paths(&changes);
        // The task may have moved the only copy of a file out of the folder.
        if let Some(removed) = changes.removed.keys().rfind(|path| layout.is_shared(path))
            && let Some(stray) = find_stray()
        {
            changed.retain(|path| !changes.removed.contains_key(path));
            let [removed, stray] = [removed, &stray].map(|it| layout.display_path(it).display());
            let text = format!(
                "a task has removed {removed}, but the program keeps it, because the task has also \
                 written {stray}, which does not come back: share that path too"
            );
            warn("moved", text);
        }

        let collected = match self.is_incomplete || end.has_value && end.disk.was_full() {
            true => Err(full_disk::cause("")),
            false if !end.has_value => Ok(None),
            false => inheritance.finish(layout, root, changed, end).map_err(to_cause),
        };
        let mut removed = changes.removed.iter().filter(|(_, is_directory)| !**is_directory);
        let removed = removed.find(|(path, _)| !layout.is_shared(path)).map(|(path, _)| path);
        if let Some(path) = removed.or(inheritance.removed_file.as_ref()) {
            let path = layout.display_path(path).display();
            warn(
                "removed",
                format!(
                    "a task has removed {path}, but only on its worker: remove it in the program"
                ),
            );
        }
        if let Some(path) = inheritance.unforwarded_file(layout, end) {
            // A caller that follows forwarded executions gets only the last outcome.
            let path = layout.display_path(path).display();
            let text = format!(
                "a task has written {path}, and has returned an execution. If another task has \
                 called it, the file may not come back: write it to a shared folder before \
                 submitting that call, or wait for the execution and return its value"
            );
            warn("forwarded", text);
        }
        let is_sent = matches!(collected, Ok(Some(_)));
        let restored =
            self.baseline.restore(layout, &changes, is_sent, |it| inheritance.is_inherited(it));
        self.is_incomplete = restored.as_ref().is_err_and(is_full);
        restored.map_err(to_cause).and(collected)
    }
}

fn changed_paths(changes: &Changes) -> BTreeSet<PathBuf> {
    changes.written.keys().chain(changes.removed.keys()).cloned().collect()
}

/// A lack of space is the worker's fault, so the task may run on another.
fn to_cause(error: io::Error) -> Cause {
    let message = error.to_string();
    if is_full(&error) { Cause::Unlent { message } } else { Cause::BadResult { message } }
}
