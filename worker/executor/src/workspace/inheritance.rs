//! The files that the running task gets from other tasks, and passes on to its calls and with its
//! outcome. See `docs/decisions/0043-files-follow-dependencies.md`.
//!
//! The files of a task's calls become its own, unless its result has executions. A task that can
//! write to its inputs looks for changes before each call that it makes.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use allhands_calls::arrays::mapping::{self, Mapping};
use allhands_calls::arrays::task::catch_lost_blob;
use allhands_calls::outputs::attributes::AttributeList;
use allhands_calls::outputs::change::{Change, file_clock, truncate_hash};
use allhands_calls::outputs::provenance::{Packed, Predecessors, Provenance};
use allhands_calls::outputs::sources::{DependencyFiles, FileSources, SourceWriter};
use allhands_calls::outputs::task_set::TaskSet;
use allhands_calls::outputs::{Destination, OutputReceiver, ReceivedChange, unpack_rows};
use allhands_common::blob::BlobRef;
use allhands_common::execution::{Dependency, OutcomeReply};
use allhands_common::failure::Cause;
use allhands_common::hash_map::{HashMap, HashSet};
use allhands_common::id::{BatchId, TaskId};
use allhands_common::outputs::{INLINE_BYTES_MAX, Outputs, rows_with_files};
use allhands_common::segment::{Segment, is_value};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::executor::StartedTaskRef;
use allhands_originals::{Keeper, Settings};
use allhands_store::attributes::to_system_time;

use super::ledger::{ChangedPaths, Ledger, OwnChange, Record};
use super::packing::Packer;
use super::{Layout, TaskEnd, bytecode};
use crate::call_batch::CallBatch;

/// At most this many bytes of inherited files are repeated in an outcome or in a batch of calls.
const REPEATED_BYTES_MAX: u64 = 32 << 10;

/// The largest provenance that fits into an outcome, beside a result, its arrays and its own files.
const PROVENANCE_BYTES_MAX: usize = 768 << 10;

/// A time this long ago has not come from a recent task.
const OLD_TIME_AGE_MIN: Duration = Duration::from_secs(24 * 3600);

/// The files of a task's outcome.
#[derive(Debug)]
pub(crate) struct OutcomeFiles {
    pub(crate) own: Option<Packed>,
    pub(crate) provenance: Option<Provenance>,
}

#[derive(Debug)]
pub(super) struct Inheritance {
    /// The id that the task had when it first ran.
    task: TaskId,
    sources: FileSources,
    /// When the shared folder had last changed.
    folder_time: Option<SystemTime>,

    receiver: OutputReceiver,
    ledger: Ledger,
    /// The writers whose files the caller has already.
    from_caller: Predecessors,
    /// The writers whose files the program's folder has already.
    in_folder: TaskSet,
    /// The writers whose files reach the program without this task.
    delivered: TaskSet,
    /// A hash of what the task itself has written before its calls. Each step is a writer of its
    /// own, because a call comes after only some of them.
    last_step: Option<TaskId>,
    /// The task's steps and calls.
    own_batches: HashSet<BatchId>,
    /// The task's single calls whose files have not arrived, each with its dependencies.
    unawaited_calls: HashMap<BatchId, Vec<BatchId>>,
    /// The ledger's revision for each call whose outcome repeats the files that it was given.
    forwardable_calls: HashMap<BatchId, u64>,
    /// A file whose removal does not come back.
    pub(super) removed_file: Option<PathBuf>,
}

/// A lost archive becomes an error, for which a waiter asks again.
fn find_archive(blob: BlobRef) -> Result<Arc<Mapping>, Cause> {
    catch_lost_blob(|| mapping::map_blob(blob)).0
}

impl Inheritance {
    pub(super) fn new(
        layout: &Layout,
        task: TaskId,
        sources: FileSources,
        folder_time: Option<SystemTime>,
    ) -> Self {
        let mut receiver = OutputReceiver::new(match &layout.root {
            Some(root) => Destination::Workspace(root.clone()),
            // The task uses the program's own folder.
            None => Destination::Folder(Arc::new(Keeper::new(Settings::default()).into())),
        });
        receiver.allow(layout.outputs.iter().cloned());
        let unread = sources.unread.iter().filter(|call| !sources.awaited.contains(*call));
        let unawaited_calls = unread.map(|call| (call.batch, Vec::new())).collect();
        Self {
            task,
            folder_time,
            receiver,
            ledger: Ledger::default(),
            from_caller: Predecessors::default(),
            in_folder: sources.in_folder.clone(),
            delivered: TaskSet::default(),
            sources,
            last_step: None,
            own_batches: HashSet::default(),
            unawaited_calls,
            forwardable_calls: HashMap::default(),
            removed_file: None,
        }
    }

    /// Whether the task depends on others, or has called others.
    pub(super) fn is_in_pipeline(&self) -> bool {
        self.sources != FileSources::default() || !self.own_batches.is_empty()
    }

    /// Whether `path` has come from the caller or from a dependency.
    pub(super) fn is_inherited(&self, path: &Path) -> bool {
        self.ledger
            .writer_of(path)
            .is_some_and(|it| it != self.task && !self.own_batches.contains(&it.batch))
    }

    /// Unpacks the files of the caller, and those in the outcomes of the awaited dependencies.
    pub(super) fn inherit(
        &mut self,
        layout: &Layout,
        outcomes: &SortedMap<TaskId, Segment>,
    ) -> Result<(), Cause> {
        if let Some(caller) = &self.sources.caller {
            let provenance = match caller {
                Packed::Inline(bytes) => Provenance::decode(bytes)?,
                Packed::Stored(blob) => Provenance::decode(find_archive(*blob)?.mapped_bytes())?,
            };
            self.unpack(layout, provenance.writer, &provenance, None)?;
            self.from_caller = provenance.predecessors;
        }
        let mut awaited: Vec<TaskId> = self.sources.awaited.iter().collect();
        // What the folder has must be known before another outcome repeats it.
        awaited.sort_by_key(|task| !self.in_folder.contains(*task));
        for task in awaited {
            let Some(outcome) = outcomes.get(&task) else {
                self.receiver.known.separate.insert(task);
                continue;
            };
            if rows_with_files(outcome).next().is_none() {
                continue;
            }
            let provenance = Provenance::of_row(outcome, 0, task)?;
            if self.sources.in_folder.contains(task) {
                provenance.add_writers_to(&mut self.in_folder);
            } else if self.is_delivered(task, &provenance) && !layout.has_writable_inputs() {
                provenance.add_writers_to(&mut self.receiver.known.separate);
            } else {
                self.unpack(layout, task, &provenance, Outputs::of_row(outcome, 0))?;
            }
        }
        Ok(())
    }

    /// Whether the program gets this very outcome of `task`, and not just a forward to it.
    fn is_delivered(&self, task: TaskId, provenance: &Provenance) -> bool {
        self.sources.delivered.contains(task) && provenance.writer == task
    }

    fn unpack(
        &mut self,
        layout: &Layout,
        task: TaskId,
        provenance: &Provenance,
        own: Option<Outputs<'_>>,
    ) -> Result<(), Cause> {
        let is_delivered = self.is_delivered(task, provenance);
        if is_delivered {
            provenance.add_writers_to(&mut self.delivered);
        }
        if self.sources.in_folder.contains(task) {
            provenance.add_writers_to(&mut self.in_folder);
            if layout.outputs.iter().all(|output| layout.is_input(output)) {
                return Ok(());
            }
        }
        // Before its start, a task takes other outputs only to bring them to the program.
        let is_awaited = self.sources.awaited.contains(task);
        let is_wanted =
            |ReceivedChange { path, writer, .. }: &ReceivedChange| match layout.is_input(path) {
                true => !self.in_folder.contains(*writer),
                false => !is_awaited || !is_delivered && layout.is_output(path),
            };
        for received in self.receiver.unpack(task, provenance, own, &find_archive, &is_wanted)? {
            bytecode::forget(layout, &received.path);
            self.ledger
                .add_received(layout.root.as_deref().unwrap_or_else(|| "/".as_ref()), received);
        }
        Ok(())
    }

    /// Unpacks the files of outcomes that the task has asked for, and returns the updated outcomes.
    pub(super) fn receive(
        &mut self,
        layout: &Layout,
        given: &OutcomeReply,
    ) -> Option<OutcomeReply> {
        if self.sources.awaited.contains(given.awaited.task) {
            return None;
        }
        let first = match given.awaited.task.segment_number() {
            Some(_) => TaskId { index: given.first_task_index, ..given.awaited.task },
            None => given.awaited.task,
        };
        let outcomes = Segment::parse(given.outcome.bytes.clone()).ok()?;
        match outcomes.tag_ranges().all(|(tag, _)| is_value(tag)) {
            true => self.mark_awaited(first.batch),
            false => _ = self.unawaited_calls.remove(&first.batch),
        }
        let outcomes = unpack_rows(first, outcomes, |task, provenance, own| {
            self.unpack(layout, task, provenance, own)
        });
        Some(OutcomeReply { outcome: outcomes.ok()?.bytes().clone().into(), ..given.clone() })
    }

    /// Notes that the files of a call come back, and with them those of its dependencies.
    fn mark_awaited(&mut self, call: BatchId) {
        let mut calls = vec![call];
        while let Some(call) = calls.pop() {
            calls.extend(self.unawaited_calls.remove(&call).into_iter().flatten());
        }
    }

    /// Whether nothing brings back the files of one of the task's calls.
    pub(super) fn has_unawaited_calls(&mut self, end: &TaskEnd<'_>) -> bool {
        for (task, _) in end.executions {
            self.mark_awaited(task.batch);
        }
        !self.unawaited_calls.is_empty()
    }

    pub(super) fn record_calls(&mut self, batch: BatchId, calls: &CallBatch, is_native: bool) {
        self.receiver.on_batch_opened(batch, file_clock(), None);
        self.own_batches.insert(batch);
        let dependencies = calls.arguments.dependencies.iter().map(|it| it.target.batch);
        if calls.arguments.task_count > 1 {
            dependencies.for_each(|call| self.mark_awaited(call));
        } else if calls.spec.cache_step().is_none() {
            self.unawaited_calls.insert(batch, dependencies.collect());
        }
        if may_be_forwarded(calls, is_native) {
            self.forwardable_calls.insert(batch, self.ledger.revision());
        }
    }

    /// Gives `calls` the input files that differ from the program's. `changed` has their paths.
    /// Returns an id for what the task itself has written to them.
    pub(super) fn hand_over(
        &mut self,
        layout: &Layout,
        changed: ChangedPaths,
        task: StartedTaskRef,
        calls: &mut CallBatch,
        is_native: bool,
    ) -> io::Result<Option<TaskId>> {
        let mut writer = SourceWriter::new(&calls.spec);
        writer.common.may_be_forwarded = may_be_forwarded(calls, is_native);
        if let Some(root) = layout.root.as_ref().filter(|_| layout.has_writable_inputs()) {
            let found = self.ledger.find_unrecorded(root, changed, |path| layout.is_input(path));
            // A link or a socket fails the task only if it is still there at the end.
            let changes = found.into_iter().filter_map(|(path, it)| Some((path, it.ok()?)));
            self.record_step(layout, changes.collect());
            let inline_bytes_max =
                REPEATED_BYTES_MAX / u64::from(calls.arguments.task_count.max(1));
            let packer = Packer { task, inline_bytes_max };
            let archives = self.ledger.pass_on(root, packer, |path, _| layout.is_input(path))?;
            if !archives.is_empty() {
                let predecessors = self.receiver.known.clone();
                let provenance = Provenance { writer: self.task, predecessors, archives };
                let with_attributes = |encoded| {
                    let mut provenance = provenance.clone();
                    provenance.set_attributes(Packed::Inline(encoded));
                    provenance.encode()
                };
                let attributes = self.ledger.attributes(|path, _| layout.is_input(path));
                let mut encoded = with_attributes(attributes.encode());
                if encoded.len() as u64 > inline_bytes_max || writer.shares_outcomes() {
                    encoded = with_attributes(self.encode_reproducibly(attributes));
                }
                let packed = packer.pack(encoded.len() as u64, |out| out.write_all(&encoded))?;
                calls.arrays.extend(provenance.blobs().chain(packed.blob()));
                calls.arrays.sort_unstable();
                calls.arrays.dedup();
                writer.common.caller = Some(packed);
                // Only in Rust do the keys of cached calls cover their files.
                let inputs = self.ledger.records().filter(|(path, _)| layout.is_input(path));
                let inputs = inputs.map(|(path, record)| (path, record.change));
                writer.key_digest = is_native.then(|| *hash_changes(&[], inputs).as_bytes());
            }
        }
        let describe = |Dependency { target, .. }: &Dependency| DependencyFiles {
            is_delivered: self.sources.delivered.contains(*target),
            is_unread: self.unawaited_calls.contains_key(&target.batch),
            is_in_folder: self.sources.in_folder.contains(*target),
        };
        let arguments = &mut calls.arguments;
        let written = writer.write(&mut arguments.segment, 0, &arguments.dependencies, describe);
        written.map(|()| self.last_step).map_err(io::Error::other)
    }

    /// Leaves out the times that would differ if the task ran again. That must give the same blobs,
    /// and equal calls must have equal rows.
    fn encode_reproducibly(&self, mut attributes: AttributeList) -> Vec<u8> {
        let newest = self.folder_time.max(Some(file_clock() - OLD_TIME_AGE_MIN));
        attributes.retain_times(|time| Some(to_system_time(time)) <= newest);
        attributes.encode()
    }

    fn record_step(&mut self, layout: &Layout, changes: Vec<(PathBuf, OwnChange)>) {
        let changes = self.for_program(layout, changes);
        if changes.is_empty() {
            return;
        }
        let previous = self.last_step.unwrap_or(self.task).to_bytes();
        let hash =
            hash_changes(&previous, changes.iter().map(|(path, it)| (path.as_path(), it.change)));
        let step = TaskId { batch: BatchId(truncate_hash(hash)), index: 0 };
        self.last_step = Some(step);
        self.own_batches.insert(step.batch);
        self.receiver.known.included.insert(step);
        for (path, own) in changes {
            self.receiver.note_written(&path, own.change, step);
            self.ledger.add(path, own, step);
        }
    }

    /// Leaves out the removals outside shared folders, and dates the changes inside them.
    fn for_program(
        &mut self,
        layout: &Layout,
        mut changes: Vec<(PathBuf, OwnChange)>,
    ) -> Vec<(PathBuf, OwnChange)> {
        let is_local = |(path, own): &mut (PathBuf, OwnChange)| {
            matches!(own.change, Change::Removal(_)) && !layout.is_shared(path)
        };
        for (path, _) in changes.extract_if(.., is_local) {
            let file = self.ledger.remove(&path).filter(|it| it.change.contents().is_some());
            if file.is_some_and(|it| !self.own_batches.contains(&it.writer.batch)) {
                self.removed_file = Some(path);
            }
        }
        if let Some(time) = self.folder_time {
            for (_, own) in changes.iter_mut().filter(|(path, _)| layout.is_shared(path)) {
                // Whoever collects a program's files has no record of what it has seen.
                let of_file = own.time_at_start.unwrap_or(SystemTime::UNIX_EPOCH);
                own.change.set_seen_at(if layout.is_driver { of_file } else { time });
            }
        }
        changes
    }

    /// Packs the files for the task's outcome. `changed` has the paths that differ from the
    /// program's folder.
    pub(super) fn finish(
        &mut self,
        layout: &Layout,
        root: &Path,
        changed: ChangedPaths,
        end: &TaskEnd<'_>,
    ) -> io::Result<Option<OutcomeFiles>> {
        let mut changes = Vec::new();
        for (path, change) in self.ledger.find_unrecorded(root, changed, |_| true) {
            let change = change.map_err(|error| {
                io::Error::new(error.kind(), format!("cannot send {}: {error}", path.display()))
            })?;
            changes.push((path, change));
        }
        // A reader may know the outcome at the end of a forward by this task's id.
        let batch = BatchId(truncate_hash(blake3::hash(&self.task.batch.0)));
        let writer = if end.forwards { TaskId { batch, ..self.task } } else { self.task };
        for (path, change) in self.for_program(layout, changes) {
            self.ledger.add(path, change, writer);
        }
        // Unless the result has executions, no reader can get the files of the task's calls in any
        // other way. So they count as the task's own.
        let is_absorbed =
            |batch: &BatchId| end.executions.is_empty() && self.own_batches.contains(batch);
        let is_own = |record: &Record| record.writer == writer || is_absorbed(&record.writer.batch);
        let is_needed = |writer: TaskId| match self.from_caller.contains(writer) {
            true => self.sources.may_be_forwarded,
            false => end.is_execution || !self.delivered.contains(writer),
        };
        let packer = Packer { task: end.task, inline_bytes_max: INLINE_BYTES_MAX };
        let own = self.ledger.pack(root, packer, |_, record| is_own(record))?;
        let packer = Packer { inline_bytes_max: REPEATED_BYTES_MAX, ..packer };
        let archives =
            self.ledger.pass_on(root, packer, |_, it| !is_own(it) && is_needed(it.writer))?;
        let mut attributes = self.ledger.attributes(|_, it| is_own(it) || is_needed(it.writer));
        let mut predecessors = std::mem::take(&mut self.receiver.known);
        predecessors.included.retain_batches(|batch| !is_absorbed(batch));
        let needs_writer = end.forwards || self.sources.may_be_forwarded;
        let has_provenance = !archives.is_empty()
            || predecessors != self.from_caller
            || own.is_some() && (needs_writer || !predecessors.is_empty());
        let mut provenance = Provenance { writer, predecessors, archives };
        let has_attributes = !attributes.is_empty();
        if has_attributes {
            attributes.is_alone = !has_provenance;
            let encoded = attributes.encode();
            provenance.set_attributes(
                match encoded.len() + provenance.encode().len() < PROVENANCE_BYTES_MAX - 16 {
                    true => Packed::Inline(encoded),
                    false => {
                        let encoded = self.encode_reproducibly(attributes);
                        let packer = Packer { inline_bytes_max: 0, ..packer };
                        packer.pack(encoded.len() as u64, |out| out.write_all(&encoded))?
                    }
                },
            );
        }
        let provenance = (has_provenance || has_attributes).then_some(provenance);
        let bytes = provenance.as_ref().map_or(0, |it| it.encode().len());
        if bytes > PROVENANCE_BYTES_MAX {
            return Err(io::Error::other(format!(
                "the list of earlier tasks whose files it passes on takes {bytes} bytes, the limit \
                 is {PROVENANCE_BYTES_MAX}: let the program wait for those tasks before it makes \
                 this call"
            )));
        }
        Ok((own.is_some() || has_provenance).then_some(OutcomeFiles { own, provenance }))
    }

    /// What the files of other tasks have given cause to warn of: each a subject and a text.
    pub(super) fn take_warnings(&mut self) -> Vec<(&'static str, String)> {
        std::mem::take(&mut self.receiver.warnings)
    }

    /// Whether `path` has come from another task, or has been given to one.
    pub(super) fn has_record(&self, path: &Path) -> bool {
        self.ledger.writer_of(path).is_some()
    }

    /// A file that the execution which the task has returned does not bring along.
    pub(super) fn unforwarded_file(&self, layout: &Layout, end: &TaskEnd<'_>) -> Option<&Path> {
        let (returned, _) = end.executions.first().filter(|_| end.forwards)?;
        let given = self.forwardable_calls.get(&returned.batch).copied().unwrap_or(0);
        let mut files = self.ledger.records().filter(|(_, it)| it.change != Change::Directory);
        files.find(|(path, it)| it.revision > given || !layout.is_input(path)).map(|it| it.0)
    }
}

/// Only Rust has forwards. An outcome that other callers share must not have this task's files.
fn may_be_forwarded(calls: &CallBatch, is_native: bool) -> bool {
    is_native
        && calls.arguments.task_count == 1
        && !SourceWriter::new(&calls.spec).shares_outcomes()
}

fn hash_changes<'a>(
    seed: &[u8],
    changes: impl Iterator<Item = (&'a Path, Change)>,
) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    hasher.update(seed);
    for (path, change) in changes {
        hasher.update(path.as_os_str().as_bytes()).update(&[0]).update(&change.digest());
    }
    hasher.finalize()
}
