//! Makes the saves of a program's files, has the job keep them, and warns of what they lack.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use allhands::interpreter::workspace::driver::{ChangedPath, changed_paths, is_disk_full};
use allhands_calls::arrays::blob_socket::room_in_store;
use allhands_calls::outputs::save::{Checkpoints, Index};
use allhands_common::chain::chain;
use allhands_common::time::ClusterTime;
use allhands_common::wire::saves::{Orders, ProgramEnd, Save, SaveReport};
use allhands_os::proc;
use allhands_store::scratch::usable_bytes;
use allhands_variables::ALLHANDS_WORKSPACE;
use anyhow::ensure;
use bytesize::ByteSize;
use humantime::format_duration;
use serde::{Deserialize, Serialize};

use super::copies::{Copies, Omission, OpenFiles, Round};
use super::quiet::{OPEN_TO_QUIET_RATIO, Watch};
use super::schedule::{Due, Schedule};
use super::uplink::Uplink;
use super::worker_store::WorkerStore;
use crate::orphans;
use crate::run::summary::{list, list_with};

/// The longest pause between two questions for the copies of a save.
const POLL_DELAY_MAX: Duration = Duration::from_millis(500);

/// How long a save may be without any worker that keeps it, as after a change of the leader.
const UNKEPT_TIME_MAX: Duration = Duration::from_secs(30);

/// How long workers get to free the blobs of the previous save.
const RELEASE_DELAY: Duration = Duration::from_secs(1);

/// The value of `ALLHANDS_DRIVER_SAVES`, and so a format
/// on disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::run) struct SaveSettings {
    pub(in crate::run) interval: Duration,
    /// With zero, the checkpoints need not belong together, and each is saved as it is.
    pub(in crate::run) quiet_time: Duration,
    /// Resolved paths of the user's machine.
    pub(in crate::run) checkpoints: Vec<OsString>,
}

pub(super) struct Saver<'a> {
    uplink: Uplink<'a>,
    settings: SaveSettings,
    copies: Copies<WorkerStore>,
    watch: Watch,
    is_in_place: bool,
    /// The file in which the program's session notes its warnings.
    warnings_file: PathBuf,
    notices: Sender<String>,
    warned_subjects: BTreeSet<&'static str>,
    last_save: Option<Save>,
}

impl<'a> Saver<'a> {
    /// Without a `root`, the program uses the user's folder itself.
    pub(super) fn new(
        uplink: Uplink<'a>,
        mut settings: SaveSettings,
        (root, copies): (Option<PathBuf>, Copies<WorkerStore>),
        warnings_file: PathBuf,
        notices: Sender<String>,
    ) -> Self {
        let is_in_place = root.is_none();
        settings.checkpoints.retain(|_| !is_in_place);
        let paths = settings.checkpoints.clone();
        let watch = Watch::new(root.unwrap_or_default(), paths, settings.quiet_time);
        let (warned_subjects, last_save) = Default::default();
        Self {
            uplink,
            settings,
            copies,
            watch,
            is_in_place,
            warnings_file,
            notices,
            warned_subjects,
            last_save,
        }
    }

    /// Makes the saves that are due or wanted, until no more orders come.
    pub(super) fn serve(&mut self, all_orders: &Receiver<Orders>) {
        let SaveSettings { interval, quiet_time, .. } = self.settings;
        let mut schedule = Schedule::new(Instant::now(), interval, quiet_time);
        while let Ok(orders) = all_orders.recv() {
            let orders = all_orders.try_iter().last().unwrap_or(orders);
            let has_new = self.watch.unsaved_since.is_some();
            let Some(due) = schedule.due(Instant::now(), &orders, has_new) else { continue };
            let checkpoints = self.attend_to_checkpoints(due.checkpoints, orders.now);
            let files = due.files || checkpoints;
            if files && let Err(error) = self.save_meanwhile(&orders) {
                let why = chain(&*error);
                self.warn("failure", &format!("cannot save the files: {why}"));
                // If this is refused, the attempt is over.
                _ = self.uplink.report(SaveReport::Failed(orders.now, why));
            }
            schedule.record(Instant::now(), &orders, Due { files, checkpoints });
        }
    }

    /// Looks at the checkpoints. If they are due, new and quiet, copies them and returns true.
    fn attend_to_checkpoints(&mut self, are_due: bool, as_of: ClusterTime) -> bool {
        if self.settings.checkpoints.is_empty() {
            return false;
        }
        let open = open_files();
        let is_quiet = self.watch.look(Instant::now(), &open);
        let Some(unsaved_since) = self.watch.unsaved_since.filter(|_| are_due) else {
            return false;
        };
        if is_quiet && self.copy_checkpoints(&open, as_of) {
            self.warn_of_open_checkpoints();
            return true;
        }
        let SaveSettings { interval, quiet_time, .. } = self.settings;
        if unsaved_since.elapsed() > interval + (OPEN_TO_QUIET_RATIO + 2) * quiet_time
            && let Some(path) = self.watch.last_changed_path().filter(|_| !is_quiet)
        {
            let text = format!(
                "the checkpoints are not being saved, because they never stay unchanged for {}. \
                 The last change was to {}. If that is a log, open it for appending. Otherwise \
                 write less often, or lower `--checkpoints-quiet`",
                format_duration(quiet_time),
                path.display()
            );
            self.warn("restless", &text);
        }
        false
    }

    fn copy_checkpoints(&mut self, open: &OpenFiles, as_of: ClusterTime) -> bool {
        let checkpoints = Checkpoints { as_of, pages: Vec::new(), layout: self.watch.layout() };
        let copied = changed_paths().and_then(|mut changed| {
            changed.retain(|it| self.is_checkpoint(&it.path));
            let round = Round { changed: &changed, open, budget: spare_bytes() };
            let is_unchanged = || {
                self.watch.confirm(Instant::now(), &open_files())
                    || self.settings.quiet_time.is_zero()
            };
            self.copies.copy_checkpoints(checkpoints, round, is_unchanged)
        });
        let why = match copied {
            Ok(Ok(is_copied)) => return is_copied,
            Ok(Err(omissions)) => describe(&omissions),
            Err(error) => error.to_string(),
        };
        self.warn("checkpoints", &format!("cannot save the checkpoints: {why}"));
        false
    }

    fn warn_of_open_checkpoints(&mut self) {
        let open: Vec<_> = self.watch.open_for_good().map(Path::to_owned).collect();
        if !open.is_empty() {
            let text = format!(
                "the program keeps {} open. It is saved as it lies on the disk, and may be \
                 incomplete: close each checkpoint after writing it",
                list(&open)
            );
            self.warn("open", &text);
        }
    }

    fn save_meanwhile(&mut self, orders: &Orders) -> anyhow::Result<()> {
        let (changed, open) = (changed_paths()?, open_files());
        let round = Round { changed: &changed, open: &open, budget: spare_bytes() };
        let (omissions, copies) = self.save(round, orders.now, |_| None)?;
        if !omissions.is_empty() {
            self.warn("omissions", &incomplete_save_warning(&omissions));
        }
        // The copy of a worker that drains is not counted.
        if copies < 2 && !self.is_in_place && !orders.is_draining {
            let text = "only one worker keeps the program's saved files, because no other is there or \
                        has room. They are lost if that worker's disk is";
            self.warn("copies", text);
        }
        Ok(())
    }

    /// Saves the files of a program that has ended, and returns `end` with the job's failure.
    pub(super) fn finish(mut self, end: ProgramEnd) -> anyhow::Result<ProgramEnd> {
        self.warned_subjects.clear();
        if is_disk_full() {
            self.warn("disk", "the worker's disk is full, so the program's files may be cut short");
        }
        let as_of = self.uplink.report(SaveReport::Listening)?.now;
        let failure = self.save_last(as_of, &end).unwrap_or_else(|error| {
            Some(format!("the program's files could not be saved: {}", chain(&*error)))
        });
        Ok(ProgramEnd { failure, ..end })
    }

    fn save_last(
        &mut self,
        as_of: ClusterTime,
        end: &ProgramEnd,
    ) -> anyhow::Result<Option<String>> {
        let (changed, open) = (changed_paths()?, OpenFiles::new());
        self.warn_of_removals(&changed);
        // A signal may have torn the checkpoints. A shell reports one as a status above 128.
        let keeps_earlier = end.status > 128 && !self.watch.look(Instant::now(), &open);
        let round = Round { changed: &changed, open: &open, budget: u64::MAX };
        let conclude =
            |omissions: &[Omission]| ProgramEnd { failure: failure(omissions), ..end.clone() };
        self.copies.prepare_last_save();
        let mut omissions = Vec::new();
        if self.last_save.is_some() || self.copies.checkpoint_bytes().is_some() {
            // The earlier save takes room until this one replaces it.
            (omissions, _) = self.save(round, as_of, |_| None)?;
            if !omissions.is_empty() {
                self.uplink.poll_after(RELEASE_DELAY)?;
            }
        }
        // The earlier checkpoints give way only if the new ones then fit.
        let missing = omissions.iter().filter(|it| self.is_checkpoint(&it.path)).map(|it| it.bytes);
        let room = 2 * spare_bytes() + self.copies.checkpoint_bytes().unwrap_or(0);
        let is_short = !omissions.is_empty();
        if (is_short || !keeps_earlier) && missing.sum::<u64>() <= room {
            self.copies.drop_checkpoints();
            if is_short {
                self.save(round, as_of, |_| None)?;
                self.uplink.poll_after(RELEASE_DELAY)?;
            }
        }
        let (omissions, _) = self.save(round, as_of, |it| Some(conclude(it)))?;
        let (strays, own): (Vec<_>, _) = omissions.into_iter().partition(|it| it.is_stray);
        if !strays.is_empty() {
            self.warn("strays", &format!("these files are lost: {}", describe(&strays)));
        }
        Ok(failure(&own))
    }

    fn is_checkpoint(&self, path: &Path) -> bool {
        self.settings.checkpoints.iter().any(|checkpoint| path.starts_with(checkpoint))
    }

    fn warn_of_removals(&mut self, changed: &[ChangedPath]) {
        let local = changed.iter().filter(|it| it.stat.is_none() && it.seen_at.is_none());
        let paths: Vec<_> = local.map(|it| it.path.clone()).collect();
        if !paths.is_empty() {
            let text = format!(
                "the program has removed {}, but only on its worker. A removal comes back only \
                 from a folder in `--share`",
                list(&paths)
            );
            self.warn("removed", &text);
        }
    }

    /// Returns what the save lacks, and how many machines keep it. It is final if it has an `end`.
    fn save(
        &mut self,
        round: Round<'_>,
        as_of: ClusterTime,
        end: impl Fn(&[Omission]) -> Option<ProgramEnd>,
    ) -> anyhow::Result<(Vec<Omission>, u8)> {
        let of_tasks = fs::read(&self.warnings_file).unwrap_or_default();
        let of_tasks = String::from_utf8_lossy(&of_tasks);
        let has_checkpoints = self.copies.checkpoint_bytes().is_some();
        let index = |omissions: &[Omission]| {
            let end = end(omissions);
            let mut warnings: Vec<_> = of_tasks.split_terminator('\0').map(String::from).collect();
            if end.is_none() && !omissions.is_empty() {
                warnings.push(incomplete_save_warning(omissions));
            }
            let checkpoint_paths = self.settings.checkpoints.clone();
            let mut index = Index { checkpoint_paths, warnings, end, ..Index::default() };
            index.is_in_place = self.is_in_place;
            index.are_checkpoints_unsound = index.end.is_none()
                || has_checkpoints && omissions.iter().any(|it| index.is_checkpoint(&it.path));
            index
        };
        let (index, packs, omissions) = self.copies.save(round, index)?;
        let save = Save { index, as_of, is_final: end(&omissions).is_some() };
        let mut orders = self.uplink.report(SaveReport::Offer { save, packs })?;
        let (mut delay, mut kept_at) = (Duration::from_millis(5), Instant::now());
        let copies = loop {
            match orders.copies {
                Some(copies @ 1..) => break copies,
                _ if orders.save == Some(save) => break u8::MAX,
                Some(0) => ensure!(kept_at.elapsed() < UNKEPT_TIME_MAX, "no worker can keep them"),
                None => kept_at = Instant::now(),
            }
            orders = self.uplink.poll_after(delay)?;
            delay = POLL_DELAY_MAX.min(delay * 3 / 2);
        };
        self.uplink.report(SaveReport::Confirm(save))?;
        self.last_save = Some(save);
        Ok((omissions, copies))
    }

    fn warn(&mut self, subject: &'static str, text: &str) {
        if self.warned_subjects.insert(subject) {
            _ = self.notices.send(format!("warning: {text}"));
        }
    }
}

fn open_files() -> OpenFiles {
    orphans::descendants().into_iter().flat_map(proc::files_open_for_overwriting).collect()
}

/// While the program runs, a save leaves half of the store and of the disk to it and to tasks.
fn spare_bytes() -> u64 {
    let disk =
        std::env::var_os(ALLHANDS_WORKSPACE).and_then(|path| usable_bytes(path.as_ref()).ok());
    room_in_store().min(disk.unwrap_or(u64::MAX)) / 2
}

fn incomplete_save_warning(omissions: &[Omission]) -> String {
    format!("a save lacks files, or has older versions of them: {}", describe(omissions))
}

fn failure(omissions: &[Omission]) -> Option<String> {
    let own: Vec<_> = omissions.iter().filter(|it| !it.is_stray).collect();
    (!own.is_empty()).then(|| format!("these files are lost: {}", describe(own)))
}

/// Names the largest files, and why they are missing.
fn describe<'a>(omissions: impl IntoIterator<Item = &'a Omission>) -> String {
    let mut all: Vec<_> = omissions.into_iter().collect();
    all.sort_by_key(|it| std::cmp::Reverse(it.bytes));
    let names = list_with(&all, |Omission { path, bytes, error, .. }| {
        let error = error.as_ref().map(|error| format!(", {error}")).unwrap_or_default();
        format!("{} ({}{error})", path.display(), ByteSize(*bytes))
    });
    match all.iter().any(|it| it.error.is_none()) {
        true => format!(
            "{names}. The worker's store has too little room for them: give it a larger disk, or \
             raise its `--store-bytes`"
        ),
        false => names,
    }
}
