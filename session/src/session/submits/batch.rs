//! One kept batch on the callers' side.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Weak};

use allhands_common::execution::Awaited;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{BatchId, TaskId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::segment::{SAME, Segment, is_value};
use allhands_common::time::Instant;
use allhands_scheduler::client::End;
use bytes::Bytes;

use super::Submission;
use super::unheard::{Unheard, root_of};
use crate::arrays::whole::Whole;
use crate::session::inbox::Kept;
use crate::session::recipe::Called;
use crate::session::writer::{Cut, Writer};
use crate::slot::{Outcome, Settled, Slot, error_said};

/// A batch takes at most so many appends: each leaves a record in the state until its tasks have ended.
const APPENDS_MAX: u32 = 512;

/// ... and so many tasks: the cluster keeps the outcomes of all of them for as long as one is held.
const TASKS_MAX: u32 = 1 << 13;

/// An outcome that is longer is not copied out of its segment, which it keeps.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// By what calls join a batch: the same function, and the same said of it.
pub trait Key: Any + fmt::Debug + Send + Sync {
    /// Whether the other is of such calls too.
    fn is_same(&self, other: &dyn Key) -> bool;

    /// The group of such calls.
    fn group(&self) -> Option<&str>;

    /// One that lasts.
    fn to_box(&self) -> Box<dyn Key>;
}

/// What is kept for a task until it has ended.
pub type Keeps = Vec<Arc<dyn Any + Send + Sync>>;

/// A kept batch that somebody may join, that is not over, or of which somebody has an execution.
#[derive(Debug)]
pub(super) struct Submitted {
    pub(super) key: Box<dyn Key>,
    writer: Writer,
    appends: u32,
    /// Arguments of tasks that have not ended, for their errors.
    arguments: Kept,
    /// Slots of tasks without an outcome, from `first` on.
    slots: VecDeque<Weak<Slot>>,
    first: u32,
    keeps: BTreeMap<u32, Keeps>,
    /// What is not committed, in order.
    ahead: VecDeque<Ahead>,
    committed: u32,
    /// Outcome segments that have come.
    pub(super) delivered: u32,
    /// Tasks that have ended.
    pub(super) ended: u32,
    /// Tasks whose outcome is here, or that nobody in this process wants any more.
    pub(super) settled: RangeSet,
    /// Tasks whose outcome came from the cache, and that have not ended for the cluster.
    pub(super) early: RangeSet,
    /// Slots of it that there are.
    pub(super) alive: usize,
    /// Calls may join it.
    pub(super) is_open: bool,
    /// The loop was told that nobody has an execution of it any more.
    pub(super) is_released: bool,
    /// Nothing more will come of it.
    pub(super) is_over: bool,
    /// The last time that the loop saw that somebody had joined, once it has.
    pub(super) joined: Option<Instant>,
    seen: u32,
}

/// A call that is not committed.
#[derive(Debug)]
struct Ahead {
    bytes: usize,
    /// Executions that it names: its mention keeps them once it is committed.
    named: Vec<Arc<Slot>>,
}

/// Calls that need no room any more. To be dropped when nothing is locked: what they named may be the last of its
/// slots.
#[derive(Debug, Default)]
pub(super) struct Committed {
    pub(super) calls: usize,
    pub(super) bytes: usize,
    named: Vec<Arc<Slot>>,
}

/// Outcomes that have come, to be put into their slots when nothing is locked.
#[derive(Debug, Default)]
pub(super) struct Came {
    settled: Vec<(Arc<Slot>, Settled)>,
    /// Slots of calls that are the same as others: their outcomes are still to come.
    same: Vec<Arc<Slot>>,
    keeps: Keeps,
    pub(super) unheard: Unheard,
    /// Calls because of which others have failed, of which somebody hears.
    pub(super) roots: Vec<TaskId>,
}

/// What is left of a batch that has ended, to be dealt with when nothing is locked.
#[derive(Debug)]
pub(super) struct Ended {
    slots: Vec<Arc<Slot>>,
    pub(super) committed: Committed,
    keeps: BTreeMap<u32, Keeps>,
}

impl Came {
    /// The slots whose outcomes have to be asked for.
    pub(super) fn take_same(&mut self) -> Vec<Arc<Slot>> {
        std::mem::take(&mut self.same)
    }

    pub(super) fn settle(self) {
        self.settled.into_iter().for_each(|(slot, settled)| slot.settle(settled));
        drop(self.keeps);
    }
}

impl Ended {
    /// Says to whoever waits why nothing more will come.
    pub(super) fn settle(self, end: &End) {
        let end = match end {
            End::Complete { rest: None } => {
                let cause = Cause::Cancelled { reason: "its batch ended before it".into() };
                let rest = Some(Failed { cause, worker: None, attempt: None, tries: 0 });
                End::Complete { rest }
            }
            end => end.clone(),
        };
        self.slots.iter().for_each(|slot| slot.settle(Settled::Ended(end.clone())));
        drop(self.keeps);
    }
}

impl Submitted {
    pub(super) fn new(key: Box<dyn Key>) -> Self {
        Self {
            key,
            writer: Writer::default(),
            appends: 0,
            arguments: Kept::default(),
            slots: VecDeque::new(),
            first: 0,
            keeps: BTreeMap::new(),
            ahead: VecDeque::new(),
            committed: 0,
            delivered: 0,
            ended: 0,
            settled: RangeSet::new(),
            early: RangeSet::new(),
            alive: 0,
            is_open: true,
            is_released: false,
            is_over: false,
            joined: None,
            seen: 0,
        }
    }

    /// Whether another has to follow it.
    pub(super) const fn is_long(&self) -> bool {
        self.appends >= APPENDS_MAX || self.tasks() >= TASKS_MAX
    }

    /// Its tasks so far.
    pub(super) const fn tasks(&self) -> u32 {
        self.writer.tasks()
    }

    /// Whether what is open has to go out before a call of so many bytes, mentions included.
    pub(super) fn is_full(&self, codec: u8, bytes: usize, mentions: usize) -> bool {
        !self.writer.fits(codec, bytes, mentions)
    }

    /// Whether a task has not gone to the loop.
    pub(super) const fn is_uncut(&self, task: u32) -> bool {
        task >= self.writer.tasks() - self.writer.open_tasks()
    }

    /// Adds a call; whether what is open is to go out.
    pub(super) fn push(&mut self, call: Submission<'_>, bytes: usize, slot: &Arc<Slot>) -> bool {
        if !call.keeps.is_empty() {
            self.keeps.insert(self.tasks(), call.keeps);
        }
        call.maps.into_iter().for_each(|parts| self.writer.maps(parts));
        let strings = call.strings.iter().copied();
        self.writer.push((call.codec, call.tag), strings, call.needs, call.stored_bytes);
        let named = call.needs.iter().map(|named| Arc::clone(&named.slot)).collect();
        self.ahead.push_back(Ahead { bytes, named });
        self.slots.push_back(Arc::downgrade(slot));
        self.alive += 1;
        self.writer.is_due()
    }

    /// What is open, for the loop.
    pub(super) fn cut(&mut self) -> Option<Cut> {
        let cut = self.writer.cut()?;
        self.arguments.push(cut.tasks, cut.segment.clone(), cut.stored);
        self.appends += 1;
        Some(cut)
    }

    /// The loop has looked: it was joined since, or not.
    pub(super) fn look(&mut self, now: Instant) {
        if std::mem::replace(&mut self.seen, self.writer.tasks()) != self.tasks()
            || self.joined.is_none()
        {
            self.joined = Some(now);
        }
    }

    /// The cluster has so many tasks of it.
    pub(super) fn commit(&mut self, tasks: u32) -> Committed {
        let tasks = tasks.min(self.tasks());
        let calls = (tasks.saturating_sub(self.committed) as usize).min(self.ahead.len());
        self.committed = self.committed.max(tasks);
        self.arguments.commit(tasks);
        let mut committed = Committed { calls, ..Committed::default() };
        for Ahead { bytes, named } in self.ahead.drain(..calls) {
            committed.bytes += bytes;
            committed.named.extend(named);
        }
        committed
    }

    /// Tasks that have not ended, and that somebody may want.
    pub(super) fn left_running(&self) -> usize {
        (self.tasks() - self.settled.len()) as usize
    }

    /// Nobody here wants any of its tasks any more.
    pub(super) fn want_none(&mut self) {
        self.settled.insert(TaskRange::new(0, self.tasks()));
    }

    /// Outcomes of these tasks were cached: for whoever waits. They have not ended for the cluster.
    pub(super) fn recalled(
        &mut self,
        range: TaskRange,
        segment: &Segment,
    ) -> Vec<(Arc<Slot>, Settled)> {
        self.settled.insert(range);
        let settled = (0u32..).zip(range.start..range.end).filter_map(|(row, task)| {
            let slot = self.slots.get(task.checked_sub(self.first)? as usize)?.upgrade()?;
            let (tag, string) = segment.value(row)?;
            self.early.insert(TaskRange::new(task, task + 1));
            let (codec, bytes) = (segment.codec(), string_of(segment, string));
            let arrays = Arc::default();
            let error = error_said(segment, row);
            let outcome = Outcome { tag, codec, bytes, arguments: None, arrays, error };
            Some((slot, Settled::Outcome(outcome)))
        });
        settled.collect()
    }

    /// A task that has not ended, as it was called.
    pub(super) fn called(&self, task: u32) -> Option<Called> {
        let arguments = self.arguments.of(task)?;
        let row = task - arguments.range.start;
        Some(Called { arguments, row, keeps: self.keeps.get(&task).cloned().unwrap_or_default() })
    }

    /// These tasks have ended.
    pub(super) fn came(
        &mut self,
        id: BatchId,
        range: TaskRange,
        segment: &Segment,
        arrays: &Arc<[Arc<Whole>]>,
    ) -> Came {
        self.ended += range.len();
        self.early.remove(range);
        self.settled.insert(range);
        let valueless = segment.runs().any(|(tag, _)| !is_value(tag));
        let kept = if valueless { self.arguments.covering(range) } else { Vec::new() };
        self.arguments.finish(range);
        let mut came = Came::default();
        for (row, task) in (0u32..).zip(range.start..range.end) {
            came.keeps.extend(self.keeps.remove(&task).unwrap_or_default());
            let at = task.checked_sub(self.first).map(|at| at as usize);
            let slot = at.and_then(|at| self.slots.get_mut(at)).map(std::mem::take);
            let Some(slot) = slot.and_then(|slot| slot.upgrade()) else {
                came.unheard.note(TaskId { batch: id, index: task }, segment, row);
                continue;
            };
            let settled = match segment.value(row) {
                Some((SAME, _)) => {
                    came.same.push(slot);
                    continue;
                }
                Some((tag, string)) => {
                    came.roots.extend(root_of(tag, string));
                    let of = kept.iter().find(|kept| !is_value(tag) && kept.range.contains(task));
                    let arguments =
                        of.map(|kept| (kept.arguments.clone(), task - kept.range.start));
                    let bytes = string_of(segment, string);
                    let (codec, arrays) = (segment.codec(), arrays.clone());
                    let error = error_said(segment, row);
                    Settled::Outcome(Outcome { tag, codec, bytes, arguments, arrays, error })
                }
                None => Settled::Ended(End::Unreadable("an outcome segment is damaged".into())),
            };
            came.settled.push((slot, settled));
        }
        while self.slots.pop_front_if(|slot| slot.strong_count() == 0).is_some() {
            self.first += 1;
        }
        came
    }

    /// Nothing more will come of it.
    pub(super) fn end(&mut self) -> Ended {
        (self.is_over, self.is_open) = (true, false);
        self.ended = self.tasks();
        self.early = RangeSet::new();
        let committed = self.commit(self.tasks());
        self.arguments = Kept::default();
        drop(self.writer.cut());
        let slots = std::mem::take(&mut self.slots);
        let slots = slots.iter().filter_map(Weak::upgrade).collect();
        Ended { slots, committed, keeps: std::mem::take(&mut self.keeps) }
    }

    /// The slot of a task that has no outcome yet.
    pub(super) fn slot(&self, of: Awaited) -> Option<Arc<Slot>> {
        let at = of.task.index.checked_sub(self.first)? as usize;
        self.slots.get(at).filter(|_| !of.follow)?.upgrade()
    }
}

/// A string of a segment, without the segment unless it is long.
pub(in crate::session) fn string_of(segment: &Segment, string: &[u8]) -> Bytes {
    match string.len() <= COPIED_BYTES_MAX {
        true => Bytes::copy_from_slice(string),
        false => segment.bytes().slice_ref(string),
    }
}
