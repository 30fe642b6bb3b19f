//! Gets the workspace to show each call the version of the program's folder that it must see.

use std::io;
use std::path::Path;

use allhands_calls::questions::{Question, StreamVersion};
use allhands_common::failure::Cause;
use allhands_common::id::TaskId;
use allhands_common::options::BatchOptions;
use allhands_os::observe::unobserved;

use super::folder::{self, FolderEntry, VersionGuard};
use super::outputs::OutputTracker;
use super::{Layout, Workspace, bytecode};

impl Workspace {
    /// Whether [`Self::show_folder`] must be called before the first task of each load.
    pub(crate) const fn has_versions(&self) -> bool {
        self.layout.folder.is_some()
    }

    /// Shows the program's folder as it was when the calls of a load were made. They have these
    /// `options`, and `last` is the last of them.
    pub(crate) fn show_folder(
        &self,
        options: &BatchOptions,
        last: TaskId,
    ) -> Result<VersionGuard, Cause> {
        let Some((_, version)) = folder::version_of(&options.surroundings) else {
            return Ok(VersionGuard::default());
        };
        let version =
            options.stream.and_then(|it| self.version_of_stream(it, last)).unwrap_or(version);

        let shown = unobserved(|| {
            let outputs = &mut self.running.lock().outputs;
            let guard =
                show(&self.layout, outputs.as_mut(), version, self.is_alone(), &|path, entry| {
                    self.on_shown(path, entry)
                })?;
            if outputs.as_ref().is_some_and(|outputs| outputs.is_spoiled) {
                self.ask_for_new_process();
            }
            Ok(guard)
        });
        shown.map_err(|error: io::Error| Cause::Unlent {
            message: format!("cannot bring the program's files to the worker: {error}"),
        })
    }

    /// A version that has what an iterator has written for `task`.
    fn version_of_stream(&self, stream: u64, task: TaskId) -> Option<u32> {
        let mut last = self.last_stream.lock();
        let serves = |told: StreamVersion| told.is_final || task.index < told.task_count;
        let known = last.filter(|(batch, told)| *batch == task.batch && told.is_none_or(serves));

        let ask = || self.layout.ask(&Question::VersionOfStream(stream)).flatten();
        let (_, told) = last.insert(known.unwrap_or_else(|| (task.batch, ask())));
        told.map(|told| told.version)
    }

    /// Follows a change of the shown version in the parts that do not track the outputs.
    fn on_shown(&self, path: &Path, entry: &FolderEntry) -> io::Result<()> {
        let layout = &self.layout;
        if layout.is_output(path) {
            self.repairs.on_shown(path, &entry.item);
            return Ok(());
        }

        // The directories above the outputs stay as they are.
        let copy =
            layout.root.as_ref().filter(|_| layout.mount().is_none() && layout.is_input(path));
        if let Some(root) = copy {
            folder::put(root, path, &entry.item, false, layout.relocation_reason.is_some())?;
            self.stray_scanner.lock().add_to_baseline(root, path);
        }
        Ok(())
    }
}

/// Shows `version`, and calls `follow` for each path that differs.
pub(super) fn show(
    layout: &Layout,
    mut outputs: Option<&mut OutputTracker>,
    version: u32,
    is_alone: bool,
    follow: &dyn Fn(&Path, &FolderEntry) -> io::Result<()>,
) -> io::Result<VersionGuard> {
    let Some(link) = layout.folder.as_ref() else { return Ok(VersionGuard::default()) };
    if let Some(guard) = link.guard_if_shown(version) {
        return Ok(guard);
    }

    let kept = outputs.as_ref().map(|outputs| outputs.kept_paths()).unwrap_or_default();
    link.show(version, is_alone, kept, |path, entry| {
        if let Some(outputs) = outputs.as_mut().filter(|_| layout.is_output(path)) {
            bytecode::forget(layout, path);
            let copy = layout.root.as_ref().filter(|_| !link.is_mounted);
            if outputs.on_shown(path, entry)
                && let Some(root) = copy
            {
                outputs.baseline.update(layout, root, path, entry)?;
            }
        }
        follow(path, entry)
    })
}
