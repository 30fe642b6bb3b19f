//! Merges equal calls of a job. Memoised (*memo*) calls merge into the first equal call. *Deferred*
//! calls that have not started merge into the newest equal call.
//!
//! A merged call ends with a reference to the surviving call, and its waiters then wait for the
//! surviving call. A memo call is merged at once, and a deferred call when the leader confirms that
//! it has not started. Calls are compared by their settings and the bytes of their arguments,
//! without decoding, and only if the policy asks for it.
//!
//! The surviving call is cancelled once all callers have cancelled (`cancel.rs`).

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use allhands_common::execution::{Dependency, DependencyKind};
use allhands_common::id::{BatchId, TaskId};
use allhands_common::limit::FORWARD_CHAIN_MAX;
use allhands_common::options::released::surroundings_digest;
use allhands_common::policy::{BatchSpec, EqualCalls};
use allhands_common::range::TaskRange;
use allhands_common::segment::{ARITY_MAX, MERGED, Segment, SegmentBuilder, split_argument_tag};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::links::SurvivingChildren;
use super::{Batch, State, TaskStatus};
use crate::Effect;

/// The hash that equal calls of a job share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallKey([u8; 16]);

impl CallKey {
    /// Computes the key of the call whose arguments are in `row` of `segment`.
    fn from_arguments(
        spec: &BatchSpec,
        how: &EqualCalls,
        settings: Option<blake3::Hash>,
        segment: &Segment,
        row: u32,
    ) -> Option<Self> {
        let mut strings = [&[][..]; ARITY_MAX];
        let (tag, arity) = segment.row(row, &mut strings)?;
        let (number, stand_ins) = split_argument_tag(tag);
        let name = spec.functions.get(usize::from(number))?.name;
        let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 equal calls of a job");
        hasher.update(&name.module.to_le_bytes());
        hasher.update(&name.offset.to_le_bytes());
        let mut add = |string: &[u8]| {
            hasher.update(&(string.len() as u64).to_le_bytes());
            hasher.update(string);
        };
        match how {
            EqualCalls::Defer { key: Some(key) } => add(key),
            EqualCalls::Memo | EqualCalls::Defer { key: None } => {
                add(&[segment.codec(), stand_ins]);
                for string in &strings[..arity] {
                    add(string);
                }
                if let Some(settings) = settings {
                    add(settings.as_bytes());
                }
            }
        }
        add(match how {
            EqualCalls::Memo => b"memo",
            EqualCalls::Defer { key: Some(_) } => b"defer by key",
            EqualCalls::Defer { key: None } => b"defer",
        });
        let hash = hasher.finalize();
        let (key, _) = hash.as_bytes().split_first_chunk()?;
        Some(Self(*key))
    }
}

impl State {
    /// Merges the new tasks in `range` with equal calls, if the policy asks for it.
    pub(super) fn merge_equal_calls(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        arguments: Bytes,
        out: &mut Vec<Effect>,
    ) {
        let Some(batch_state) =
            self.batches.get(&batch).filter(|batch_state| batch_state.keeps_outcomes)
        else {
            return;
        };
        let spec = batch_state.spec.clone();
        let job = batch_state.job;
        let Some(how) = &spec.policy.equal_calls else { return };
        let Ok(segment) = Segment::parse(arguments) else { return };
        let settings = self
            .features
            .settings_in_call_keys
            .then(|| surroundings_digest(&spec.options.surroundings));
        for index in range.start..range.end {
            let task = TaskId { batch, index };
            let Some(key) =
                CallKey::from_arguments(&spec, how, settings, &segment, index - range.start)
            else {
                return;
            };
            let existing = self.jobs.get(&job).and_then(|job| job.equal_calls.get(&key)).copied();
            let first =
                existing.filter(|first| *how == EqualCalls::Memo && self.may_yield_value(*first));
            if let Some(first) = first {
                self.merge_into(task, first, out);
                continue;
            }
            if let Some(job) = self.jobs.get_mut(&job) {
                job.equal_calls.insert(key, task);
            }
            if let Some(batch_state) = self.batches.get_mut(&batch) {
                batch_state.links_mut().call_keys.insert(index, key);
            }
            let older = existing.filter(|older| self.task_status(*older) == TaskStatus::Unfinished);
            if let Some(older) = older {
                out.push(Effect::Superseded { task: older });
            }
        }
    }

    /// Whether a task has a value that can be read, or may get one.
    fn may_yield_value(&self, task: TaskId) -> bool {
        let (end, status) = self.follow_forwards(task);
        matches!(status, TaskStatus::Unfinished | TaskStatus::Value)
            && !self.resident_value(end).is_some_and(|it| self.is_value_lost(it))
    }

    /// The newest deferred call that is equal to `task`. `None` if that is `task` itself, or if
    /// `task` has ended.
    pub fn newest_equal_call(&self, task: TaskId) -> Option<TaskId> {
        let batch = self.batches.get(&task.batch)?;
        let key = batch.links()?.call_keys.get(&task.index)?;
        let newest = *self.job_of(batch)?.equal_calls.get(key)?;
        Some(newest)
            .filter(|newest| *newest != task && self.task_status(task) == TaskStatus::Unfinished)
    }

    /// Merges a deferred call that has not started into the newest equal call, unless that one has
    /// failed or was cancelled.
    pub(super) fn merge_deferred_call(&mut self, task: TaskId, out: &mut Vec<Effect>) {
        if self.task_status(task) != TaskStatus::Unfinished {
            return;
        }
        let newest = self.newest_equal_call(task).filter(|newest| self.may_yield_value(*newest));
        match newest {
            Some(newest) => self.merge_into(task, newest, out),
            None => out.push(Effect::ForwardFailed { task }),
        }
    }

    /// Ends `task` by merging it into the equal call `target`.
    fn merge_into(&mut self, task: TaskId, target: TaskId, out: &mut Vec<Effect>) {
        let target = self.merge_target(target);
        let TaskId { batch, index: dependent_index } = task;
        if let Some(batch_state) = self.batches.get_mut(&target.batch)
            && !batch_state.has_ended(target.index)
        {
            let wanted = &mut batch_state.links_mut().wanted_by;
            wanted.entry(target.index).or_insert_with(|| [target].into()).insert(task);
        }
        // Tasks that were merged into `task` are now merged into `target`.
        let theirs = self.batches.get_mut(&batch);
        let theirs = theirs.and_then(|batch_state| {
            batch_state.links_mut().wanted_by.update(|wanted| wanted.remove(&dependent_index))
        });
        if let (Some(theirs), Some(batch_state)) = (theirs, self.batches.get_mut(&target.batch))
            && let Some(wanted) = batch_state.links_mut().wanted_by.get_mut(&target.index)
        {
            // `task` stays wanted only if its own caller has not cancelled it.
            if !theirs.contains(&task) {
                wanted.remove(&task);
            }
            wanted.extend(theirs);
        }
        let one = TaskRange::new(dependent_index, dependent_index + 1);
        let outcome = SegmentBuilder::repeated(0, MERGED, &[&target.to_bytes()], 1);
        let dependency = Dependency { dependent_index, target, kind: DependencyKind::Handle };
        self.accept_outcomes(batch, one, outcome, &[dependency], SurvivingChildren::All, out);
    }

    /// The equal call that `task` was merged into, or `task` itself if it was not merged.
    pub fn merge_target(&self, task: TaskId) -> TaskId {
        let mut end = task;
        for _ in 0..FORWARD_CHAIN_MAX {
            let links = self.batches.get(&end.batch).and_then(Batch::links);
            let links = links.filter(|links| links.merged.contains(&end.index));
            let merged = links.and_then(|links| links.forwards.get(&end.index)).copied();
            match merged.or_else(|| self.lineage.merged_into(end)) {
                Some(to) => end = to,
                None => return end,
            }
        }
        end
    }

    /// If a task in `ended` takes its outcome from another task, moves its list of interested
    /// callers to that other task. So the other task is cancelled only when all of them cancel.
    pub(super) fn transfer_interested_callers(&mut self, batch: BatchId, ended: TaskRange) {
        let Some(links) = self.batches.get(&batch).and_then(Batch::links) else { return };
        let wanted = links.wanted_by.range(ended.start..ended.end);
        let forwarded = wanted.filter(|(index, _)| links.forwards.contains_key(index));
        let forwarded: Vec<(u32, BTreeSet<TaskId>)> =
            forwarded.map(|(index, theirs)| (*index, theirs.clone())).collect();
        for (index, theirs) in forwarded {
            let task = TaskId { batch, index };
            let (end, TaskStatus::Unfinished) = self.follow_forwards(task) else { continue };
            let is_descendant = self.is_descendant_of(end, task);
            let batch_state = self
                .batches
                .get_mut(&end.batch)
                .filter(|batch_state| end.index < batch_state.task_count);
            let Some(batch_state) = batch_state else { continue };
            let wanted = &mut batch_state.links_mut().wanted_by;
            let wanted = wanted.entry(end.index).or_insert_with(|| [end].into());
            if is_descendant {
                wanted.remove(&end);
            }
            wanted.extend(theirs);
        }
    }
}
