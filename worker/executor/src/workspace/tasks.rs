//! Follows the running tasks from their start to their outcome: whose files each one gets, what it
//! has looked for, and whether it is refused.
//!
//! Most tasks touch no file. They get no record, and their end costs a few loads from memory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use allhands_calls::lookups::Kind;
use allhands_calls::outputs::doubts::Doubts;
use allhands_calls::outputs::provenance::Packed;
use allhands_calls::outputs::sources::FileSources;
use allhands_calls::outputs::unpack_rows;
use allhands_common::execution::OutcomeReply;
use allhands_common::failure::Cause;
use allhands_common::hash_map::HashMap;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::options::process::surroundings;
use allhands_common::outputs::{Outputs, rows_with_files};
use allhands_common::segment::Segment;
use allhands_common::sorted::SortedMap;
use allhands_common::wire::executor::StartedTaskRef;
use allhands_common::wire::note::Line;
use allhands_os::observe::{self, unobserved};
use allhands_store::tree::under_root;

use super::accesses::{Accesses, Claims, TaskKey, key_of};
use super::inheritance::{Inheritance, OutcomeFiles};
use super::inquiry::Judgement;
use super::ledger::ChangedPaths;
use super::lookups::{Candidate, Finder};
use super::outputs::OutputTracker;
use super::{Task, TaskEnd, Workspace, attribute_to, packing};
use crate::call_batch::CallBatch;
use crate::tasks::TaskHandle;

const NO_FOLDER: &str = "a task needs the files that another has written, but its worker cannot \
    show it the program's folder unasked. Name the folder: set ALLHANDS_SHARE=. or the option \
    `share`";

#[derive(Debug)]
pub(super) struct Running {
    tasks: HashMap<TaskKey, TaskRecord>,
    /// The tasks that wait for outcomes of each batch.
    readers: HashMap<BatchId, Vec<TaskKey>>,
    /// `None` if tasks send no files.
    pub(super) outputs: Option<OutputTracker>,
}

#[derive(Debug, Default)]
pub(super) struct TaskRecord {
    pub(super) accesses: Accesses,
    pub(super) inheritance: Option<Inheritance>,
    doubts: Doubts,
    /// Whether the task was refused for a read, which its process may remember.
    taints_process: bool,
    read_batches: Vec<BatchId>,
}

/// What the workspace adds to the outcome of a task.
#[derive(Debug, Default)]
pub(crate) struct Ended {
    pub(crate) files: Option<OutcomeFiles>,
    pub(crate) doubts: Doubts,
    pub(crate) taints_process: bool,
    /// Whether other tasks are running in this process.
    pub(crate) has_company: bool,
    pub(crate) warnings: Vec<Line>,
}

impl TaskRecord {
    fn refuse(&mut self, message: impl Into<String>) {
        self.doubts.refusal.get_or_insert_with(|| message.into());
    }

    fn take_judgement(&mut self, judgement: Judgement) {
        match judgement {
            Judgement::Open(lookups) => self.doubts.add(Doubts { lookups, ..Doubts::default() }),
            Judgement::Refused { message, is_about_read } => {
                self.refuse(message);
                self.taints_process |= is_about_read;
            }
        }
    }

    /// Refuses this task too, since the files in `own` will not come back through it.
    fn refuse_for_files(&mut self, message: String, own: Option<Outputs<'_>>) {
        self.refuse(message);
        self.doubts.unapplied.extend(own.map(Packed::from));
    }
}

impl Running {
    pub(super) fn new(outputs: Option<OutputTracker>) -> Self {
        Self { tasks: HashMap::default(), readers: HashMap::default(), outputs }
    }
}

impl Workspace {
    /// Starts a task. Another lane may be resetting the workspace, which must finish first.
    #[inline]
    pub(crate) fn begin_task(&self, task: StartedTaskRef, has_several_lanes: bool) {
        attribute_to(task);
        let _resetting = has_several_lanes.then(|| self.running.lock());
        if self.task_count.fetch_add(1, Ordering::Relaxed) == 0
            && let Some(mount) = self.layout.mount()
        {
            mount.note_busy();
        }
    }

    /// Ends a task for which [`Self::needs_end_task`] does not hold.
    #[inline]
    pub(crate) fn end_task_quickly(&self) {
        self.task_count.fetch_sub(1, Ordering::Relaxed);
    }

    /// Whether [`Self::end_task`] must be called after the running task, even if more tasks follow
    /// at once.
    #[inline]
    pub(crate) fn needs_end_task(&self) -> bool {
        self.has_records.load(Ordering::Relaxed)
            || self.observer.has_records()
            || self.layout.may_have_changes()
    }

    /// Whether a task with named outputs has begun and not ended.
    pub(crate) fn has_task_with_outputs(&self) -> bool {
        surroundings().has_outputs() && self.task_count.load(Ordering::Relaxed) > 0
    }

    pub(super) fn is_alone(&self) -> bool {
        self.task_count.load(Ordering::Relaxed) <= 1
    }

    /// Calls `act` with the record of a task, its claims, and the outputs if there are any.
    pub(super) fn with_record<R>(
        &self,
        key: TaskKey,
        act: impl FnOnce(&mut TaskRecord, Others<'_>, Option<&mut OutputTracker>) -> R,
    ) -> R {
        unobserved(|| {
            let running = &mut *self.running.lock();
            let mut record = self.take_record(running, key);
            let others = Others { tasks: &running.tasks, is_alone: self.is_alone() };
            let result = act(&mut record, others, running.outputs.as_mut());

            running.tasks.insert(key, record);
            self.has_records.store(true, Ordering::Relaxed);
            result
        })
    }

    /// Hands the journal's records to their tasks, and takes out what is known of one of them.
    fn take_record(&self, running: &mut Running, key: TaskKey) -> TaskRecord {
        let Self { layout, observer, .. } = self;
        let (records, has_overflowed) = observer.take_records();
        for record in records {
            let task =
                running.tasks.entry(if record.task == 0 { key } else { record.task }).or_default();
            task.accesses.add(record, |path| observer.output_path(layout, path));
        }

        let mut record = running.tasks.remove(&key).unwrap_or_default();
        if self.is_alone() {
            running.tasks.retain(|_, other| {
                record.accesses.absorb(std::mem::take(&mut other.accesses));
                other.inheritance.is_some() || !other.read_batches.is_empty()
            });
        }
        // A search of the program's directory stands in for the misses that had no room.
        if has_overflowed && layout.root.is_some() && !layout.is_input(&layout.program_directory) {
            record
                .accesses
                .unjudged
                .searches
                .extend(std::env::current_dir().map(|it| (it, "*".into())));
        }
        record
    }

    /// What this process's only task has changed so far, and what of that cannot come back.
    pub(super) fn changed_so_far(&self) -> io::Result<(ChangedPaths, Vec<PathBuf>)> {
        let Some(handle) = TaskHandle::only_running() else { return Ok(Default::default()) };
        let task = handle.workspace_task();
        self.with_record(key_of(task.id), |record, others, outputs| {
            let Some(outputs) = outputs else { return Ok(Default::default()) };
            let inheritance = self.inheritance_of(task, &mut record.inheritance);
            outputs.changed_so_far(&self.layout, (inheritance, &others.claims(&record.accesses)))
        })
    }

    /// Makes a task fail with `message` when it ends.
    pub(crate) fn refuse(&self, task: Task<'_>, message: &str) {
        self.with_record(key_of(task.id), |record, _, _| record.refuse(message));
    }

    /// Lets a task take on the doubts of the `outcomes` that are its arguments.
    pub(crate) fn inherit_doubts<'a>(
        &self,
        task: Task<'_>,
        outcomes: impl Iterator<Item = &'a Segment>,
    ) {
        for doubts in outcomes.flat_map(|outcome| Doubts::of_row(outcome, 0)) {
            let doubts = Doubts { lookups: doubts.lookups, ..Doubts::default() };
            if !doubts.is_empty() {
                self.with_record(key_of(task.id), |record, _, _| record.doubts.add(doubts));
            }
        }
    }

    /// Unpacks the files of a task's caller, and those in its dependencies' `outcomes`.
    pub(crate) fn inherit(
        &self,
        task: Task<'_>,
        sources: &FileSources,
        outcomes: &SortedMap<TaskId, Segment>,
    ) -> Result<(), Cause> {
        let with_files = |outcome: &Segment| rows_with_files(outcome).next().is_some();
        let has_files = sources.caller.is_some() || outcomes.values().any(with_files);

        self.with_record(key_of(task.id), |record, others, outputs| {
            let Some(outputs) = outputs else {
                let is_needed = |(from, outcome): (_, &Segment)| {
                    !sources.delivered.contains(from) && Outputs::of_row(outcome, 0).is_some()
                };
                if sources.caller.is_some()
                    || outcomes.iter().map(|(from, it)| (*from, it)).any(is_needed)
                {
                    record.refuse(NO_FOLDER);
                }
                return Ok(());
            };

            let inheritance =
                record.inheritance.insert(Inheritance::new(&self.layout, task, sources.clone()));
            let claims = others.claims(&record.accesses);
            outputs.receive(
                &self.layout,
                (inheritance, &claims),
                has_files,
                |inheritance, appends| inheritance.inherit(&self.layout, appends, outcomes),
            )
        })
    }

    /// Has the program judge what a task has read so far, since its `calls` may depend on that.
    /// Then lets them see the task's files. Returns an id for those that it has written.
    pub(crate) fn hand_over(
        &self,
        task: Task<'_>,
        calls: &mut CallBatch,
        is_native: bool,
    ) -> io::Result<Option<TaskId>> {
        self.with_record(key_of(task.id), |record, others, outputs| {
            self.judge_reads(task, record);
            if let Some(refusal) = &record.doubts.refusal {
                return Err(io::Error::other(refusal.clone()));
            }

            let Some(outputs) = outputs.filter(|_| calls.spec.cache_step().is_none()) else {
                return Ok(None);
            };
            let inheritance = self.inheritance_of(task, &mut record.inheritance);
            let claims = others.claims(&record.accesses);
            outputs.hand_over(&self.layout, (inheritance, &claims), task.id, calls, is_native)
        })
    }

    fn inheritance_of<'a>(
        &self,
        task: Task<'_>,
        slot: &'a mut Option<Inheritance>,
    ) -> &'a mut Inheritance {
        slot.get_or_insert_with(|| Inheritance::new(&self.layout, task, FileSources::default()))
    }

    /// Records that a task has submitted a batch.
    pub(crate) fn record_calls(
        &self,
        task: Task<'_>,
        batch: BatchId,
        calls: &CallBatch,
        is_native: bool,
    ) {
        let running = &mut *self.running.lock();
        let record = running.tasks.get_mut(&key_of(task.id));
        if let Some(inheritance) = record.and_then(|record| record.inheritance.as_mut()) {
            inheritance.record_calls(batch, calls, is_native);
        }
    }

    /// Records that a task asks for outcomes of `batch`, and so is to get their files.
    pub(crate) fn expect_outcomes(&self, task: Task<'_>, batch: BatchId) {
        let (running, key) = (&mut *self.running.lock(), key_of(task.id));
        let readers = running.readers.entry(batch).or_default();
        if readers.contains(&key) {
            return;
        }
        readers.push(key);

        let record = running.tasks.entry(key).or_default();
        record.read_batches.push(batch);
        if running.outputs.is_some() {
            self.inheritance_of(task, &mut record.inheritance);
        }
        self.has_records.store(true, Ordering::Relaxed);
    }

    /// Gives the tasks that have asked for them the files and doubts of outcomes. Returns the
    /// outcomes without those, if there are any.
    pub(crate) fn receive_outputs(&self, given: &OutcomeReply) -> Option<OutcomeReply> {
        let readers = self.running.lock().readers.get(&given.awaited.task.batch)?.clone();
        let outcomes = Segment::parse(given.outcome.bytes.clone()).ok()?;
        let first = match given.awaited.task.segment_number() {
            Some(_) => TaskId { index: given.first_task_index, ..given.awaited.task },
            None => given.awaited.task,
        };

        let received =
            readers.into_iter().filter_map(|key| self.receive_for(key, first, &outcomes));
        let outcome = received.last()?.bytes().clone().into();
        Some(OutcomeReply { outcome, ..given.clone() })
    }

    fn receive_for(&self, key: TaskKey, first: TaskId, outcomes: &Segment) -> Option<Segment> {
        let has_files = rows_with_files(outcomes).next().is_some();
        {
            let mut running = self.running.lock();
            let inheritance = running.tasks.get_mut(&key)?.inheritance.as_mut();
            if !inheritance.is_none_or(|it| it.note_arrival(first, outcomes)) || !has_files {
                return None;
            }
        }

        self.with_record(key, |record, others, mut outputs| {
            let unpack = |task, provenance: &_, own: Option<Outputs<'_>>, doubts| {
                record.doubts.add(doubts);
                let (Some(outputs), Some(inheritance)) = (&mut outputs, &mut record.inheritance)
                else {
                    if own.is_some() {
                        record.refuse_for_files(NO_FOLDER.into(), own);
                    }
                    return Ok(());
                };

                let claims = others.claims(&record.accesses);
                let unpacked = outputs.receive(
                    &self.layout,
                    (inheritance, &claims),
                    true,
                    |inheritance, appends| {
                        inheritance.unpack(&self.layout, appends, task, provenance, own)
                    },
                );
                // A lost archive is asked for again.
                if let Err(Cause::BadResult { message }) = &unpacked {
                    record.refuse_for_files(message.clone(), own);
                }
                unpacked
            };
            unpack_rows(first, outcomes.clone(), unpack).ok()
        })
    }

    fn judge_reads(&self, task: Task<'_>, record: &mut TaskRecord) {
        let reads = self.take_reads(record);
        if record.doubts.refusal.is_none() {
            record.take_judgement(self.inquiry.judge(&self.layout, task, &reads));
        }
    }

    fn take_reads(&self, record: &mut TaskRecord) -> Vec<Candidate> {
        let mut unjudged = std::mem::take(&mut record.accesses.unjudged);
        unjudged.withheld =
            self.layout.mount().map(|mount| mount.take_withheld()).unwrap_or_default();
        // A driver judges its program itself.
        if self.layout.is_driver {
            Vec::new()
        } else {
            self.finder(&record.accesses).reads(&unjudged)
        }
    }

    const fn finder<'a>(&'a self, accesses: &'a Accesses) -> Finder<'a> {
        Finder { layout: &self.layout, observer: &self.observer, accesses }
    }

    /// Ends a task whose function has given this `result`.
    ///
    /// # Errors
    /// Its files cannot be collected.
    pub(crate) fn end_task(&self, end: &TaskEnd<'_>, result: &[u8]) -> Result<Ended, Cause> {
        let ended = unobserved(|| {
            let running = &mut *self.running.lock();
            let key = key_of(end.task.id);
            let mut record = self.take_record(running, key);
            for batch in &record.read_batches {
                let readers = running.readers.get_mut(batch).map(|all| {
                    all.retain(|it| *it != key);
                    all.len()
                });
                if readers == Some(0) {
                    running.readers.remove(batch);
                }
            }

            let others = Others { tasks: &running.tasks, is_alone: self.is_alone() };
            let mut warnings = Vec::new();
            if !self.layout.is_driver {
                self.judge_end(end, result, &mut record, others, &mut warnings);
            }
            let ended = self.collect(end, record, others, running.outputs.as_mut());

            let is_dirty = running.outputs.as_ref().is_some_and(OutputTracker::is_dirty);
            self.has_records.store(is_dirty || !running.tasks.is_empty(), Ordering::Relaxed);
            self.end_task_quickly();
            ended.map(|ended| Ended { warnings, ..ended })
        });
        observe::observe_new_libraries();
        ended
    }

    /// Has the program judge all that a task has done outside its outputs. If that refuses the
    /// task, the files that it has left there go along.
    fn judge_end(
        &self,
        end: &TaskEnd<'_>,
        result: &[u8],
        record: &mut TaskRecord,
        others: Others<'_>,
        warnings: &mut Vec<Line>,
    ) {
        let mut candidates = self.take_reads(record);
        let finder = self.finder(&record.accesses);
        candidates.extend(finder.writes());
        if record.accesses.has_untracked && end.has_value && !self.layout.runs_commands {
            candidates.extend(finder.temporary_files(result));
        }

        let is_forced = record.accesses.has_untracked
            || candidates.iter().any(|it| it.lookup.kind == Kind::Lost);
        let strays = self.stray_scanner.lock().scan(&self.layout, is_forced, end.is_last, warnings);
        let is_own = |stray: &Candidate| {
            let place = self.observer.resolve(&self.layout, &stray.place);
            !place.is_hidden()
                && !others.tasks.values().any(|it| it.accesses.paths.contains_key(&stray.place))
        };
        candidates.extend(strays.into_iter().map(|path| self.stray_candidate(path)).filter(is_own));

        if record.doubts.refusal.is_none() {
            record.take_judgement(self.inquiry.judge(&self.layout, end.task, &candidates));
        }
        if let Some(message) = self.repairs.end_task(&self.layout, end.has_value) {
            warnings.push(Line::warning("rename", &message));
        }
        if !record.doubts.is_empty() {
            self.send_left_files(end, record, &candidates);
        }
    }

    fn stray_candidate(&self, path: PathBuf) -> Candidate {
        let place = match self.observer.roots.first() {
            Some(root) => under_root(root, &path),
            None => path.clone(),
        };
        Candidate { place, ..Candidate::of_program(path, Kind::Lost) }
    }

    /// Packs the files that a task has left outside its outputs, and clears them away.
    fn send_left_files(
        &self,
        end: &TaskEnd<'_>,
        record: &mut TaskRecord,
        candidates: &[Candidate],
    ) {
        // Until the program has spoken, a file on the worker may be where it belongs.
        let is_refused = record.doubts.refusal.is_some();
        let is_left = |it: &&Candidate| match &it.lookup.kind {
            Kind::Lost => true,
            Kind::Written { .. } | Kind::Temporary { .. } => {
                is_refused && !self.inquiry.is_harmless(&it.lookup)
            }
            _ => false,
        };
        let left = candidates.iter().filter(|it| it.lookup.path.is_absolute()).filter(is_left);
        let left: SortedMap<&Path, &Candidate> = left.map(|it| (&*it.lookup.path, it)).collect();

        let root = self.observer.roots.first().map_or_else(|| Path::new("/"), PathBuf::as_path);
        let (in_workspace, on_worker): (Vec<_>, Vec<_>) =
            left.values().partition(|it| it.lookup.kind == Kind::Lost);
        for (root, files) in [(root, &in_workspace), ("/".as_ref(), &on_worker)] {
            let paths = files.iter().map(|it: &&Candidate| &*it.lookup.path);
            match packing::pack_files(end.task.id, root, paths) {
                Ok(archive) => record.doubts.unapplied.extend(archive),
                // They then stay where they are.
                Err(_) => return,
            }
        }

        let finder = self.finder(&record.accesses);
        on_worker.iter().for_each(|it| finder.remove_if_in_new_directory(&it.place));
        self.stray_scanner
            .lock()
            .remove(&self.layout, in_workspace.iter().map(|it| &*it.lookup.path));
    }

    fn collect(
        &self,
        end: &TaskEnd<'_>,
        mut record: TaskRecord,
        others: Others<'_>,
        outputs: Option<&mut OutputTracker>,
    ) -> Result<Ended, Cause> {
        let mut files = None;
        if let Some(outputs) = outputs.filter(|it| it.has_work(&self.layout, &record)) {
            let mut inheritance = record.inheritance.take().unwrap_or_else(|| {
                Inheritance::new(&self.layout, end.task, FileSources::default())
            });
            let claims = others.claims(&record.accesses);
            let collected =
                outputs.collect(&self.layout, (&mut inheritance, &claims), &self.repairs, end)?;
            files = collected.files;
            collected.refusal.into_iter().for_each(|message| record.refuse(message));
        }

        if let Some(files) = files.as_mut().filter(|_| record.doubts.refusal.is_some()) {
            record.doubts.unapplied.extend(files.own.take());
        }
        let TaskRecord { doubts, taints_process, .. } = record;
        Ok(Ended {
            files,
            doubts,
            taints_process,
            has_company: !others.is_alone,
            warnings: Vec::new(),
        })
    }
}

/// The other tasks of the process.
#[derive(Clone, Copy)]
pub(super) struct Others<'a> {
    tasks: &'a HashMap<TaskKey, TaskRecord>,
    is_alone: bool,
}

impl<'a> Others<'a> {
    pub(super) fn claims(self, own: &'a Accesses) -> Claims<'a> {
        let others = self.tasks.values().map(|other| &other.accesses);
        let others = others.filter(|other| other.outputs().next().is_some());
        Claims { own, others: others.collect(), is_alone: self.is_alone }
    }
}
