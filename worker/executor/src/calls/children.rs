//! `Parallel` inside a task. Its calls are the task's children, and the task gives up its slot
//! while it waits for them.
//!
//! Each segment of calls becomes one batch. The task requests a batch's outcomes one segment at a
//! time, so there is no message per call. A batch's id derives from its content. Segments are cut
//! by call count alone, never by time, so that a retried task finds the batches of its earlier try.

use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use allhands_calls::caller::Carrier;
use allhands_calls::inbox::{Inbox, InboxState, WaitCondition};
use allhands_calls::outbox::{Outbox, OutboxChanges};
use allhands_calls::outcomes::Outcomes;
use allhands_calls::promise::renewal::is_failed_fetch;
use allhands_calls::promise::signal::Signal;
use allhands_calls::reads;
use allhands_calls::writer::CallSegment;
use allhands_common::batch_end::BatchEnd;
use allhands_common::codec;
use allhands_common::execution::{Awaited, OutcomeReply};
use allhands_common::failure::Failed;
use allhands_common::hash_map::HashMap;
use allhands_common::id::BatchId;
use allhands_common::lineage::LOSSES_PER_READ_MAX;
use allhands_common::policy::{BatchSpec, Policy};
use allhands_common::range::TaskRange;
use allhands_common::segment::{ERROR, Segment};
use allhands_common::sorted::SortedMap;
use allhands_os::sync::{Mutex, MutexGuard};
use bytes::Bytes;

use crate::tasks::{self, AwaitGuard, CallBatch};

/// The calls that a task has made with one `Parallel`.
#[derive(Debug)]
pub(super) struct ChildCalls {
    inbox: Arc<Inbox>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    parts: HashMap<u32, PartCalls>,
    /// Batches with missing outcomes.
    open_batches: SortedMap<BatchId, ChildBatch>,
    /// Identifies this `Parallel` within the task, so that the cluster applies `n_jobs` to all its
    /// batches together.
    call_number: Option<u32>,
    /// Woken when the next segment arrives.
    waker: Option<Waker>,
}

/// The calls of one part of the `Parallel`, which share a policy.
#[derive(Debug)]
struct PartCalls {
    spec: BatchSpec,
    context: Bytes,
    started_at: Instant,
    /// Number of calls submitted.
    submitted: u32,
    /// Number of batches with missing outcomes.
    open_batches: u32,
    sealed: bool,
    ended: bool,
}

/// A submitted batch.
#[derive(Debug)]
struct ChildBatch {
    part: u32,
    /// Its calls, as indices within the part.
    range: TaskRange,
    /// Number of calls without an outcome.
    remaining: u32,
    /// The index of the next segment of outcomes.
    next_segment: u32,
    /// How often that segment has arrived with a lost value.
    losses: u8,
    /// Set once the next segment has been requested.
    request: Option<AwaitGuard>,
}

impl PartCalls {
    /// The spec of the next batch. The deadline covers the whole `Parallel`, so the elapsed time is
    /// subtracted.
    fn spec(&self) -> BatchSpec {
        let passed = u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let deadline_ms = self.spec.policy.deadline_ms.map(|limit| limit.saturating_sub(passed));
        let policy = Policy { deadline_ms, ..self.spec.policy.clone() };
        BatchSpec { policy, ..self.spec.clone() }
    }

    /// Returns `true` once, when the part is sealed and has all its outcomes.
    fn try_finish(&mut self) -> bool {
        let over = self.sealed && self.open_batches == 0 && !self.ended;
        self.ended |= over;
        over
    }
}

impl ChildCalls {
    pub(super) fn new(inbox: &Arc<Inbox>) -> Self {
        Self { inbox: Arc::clone(inbox), state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Submits the calls in `arguments` as one batch. No lock is held meanwhile, because submitting
    /// may wait for earlier calls, whose outcomes call back into `self`.
    ///
    /// # Errors
    /// The calls are too large, or the task cannot submit.
    fn submit_segment(&self, outbox: &Outbox, mut arguments: CallSegment) -> Result<(), BatchEnd> {
        let tasks = arguments.task_count;
        let part = outbox.part_index;
        let state = self.state();
        let Some(calls) = state.parts.get(&part) else { return Ok(()) };
        let call_number = state.call_number;
        let spec = calls.spec();
        let context = calls.context.clone();
        // Dependencies are indexed from the part's first call, so rebase them to the batch's first
        // call.
        for dependency in &mut arguments.dependencies {
            dependency.dependent_index -= calls.submitted;
        }
        let range = TaskRange::new(calls.submitted, calls.submitted + tasks);
        drop(state);
        let arrays = outbox.arrays_of(range);
        // The arrays can be released here, because the worker keeps them for as long as the task or
        // its calls need them.
        outbox.release_keep_alives(range);
        let called = CallBatch { call_number, spec, context, arguments, arrays };
        let (batch, call) = tasks::submit(called)?;
        tasks::record_request();
        let mut state = self.state();
        state.call_number = Some(call);
        let Some(calls) = state.parts.get_mut(&part) else { return Ok(()) };
        calls.submitted = range.end;
        calls.open_batches += 1;
        state.open_batches.insert(
            batch,
            ChildBatch { part, range, remaining: tasks, next_segment: 0, losses: 0, request: None },
        );
        drop(state);
        self.inbox.mark_committed(part, tasks);
        Ok(())
    }

    /// The id with which `self` subscribes to outcomes, which is its memory address.
    fn waiter_id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// Requests the next segment of each open batch. Returns the segments that the task has to wait
    /// for.
    fn request_segments(self: &Arc<Self>) -> Vec<Awaited> {
        let mut on = Vec::new();
        let mut new = Vec::new();
        for (batch, child) in self.state().open_batches.iter_mut() {
            let of = Awaited::segment(*batch, child.next_segment);
            if child.request.is_none() {
                child.request = Some(tasks::mark_awaited([of]));
                new.push(of);
            }
            on.push(of);
        }
        for of in new {
            let children = Arc::downgrade(self);
            let receive = move |given: &OutcomeReply| {
                if let Some(children) = children.upgrade() {
                    children.receive(given);
                }
            };
            tasks::subscribe(self.waiter_id(), of, Box::new(receive));
        }
        on
    }

    /// Handles a segment of outcomes, or the reason why a batch will have no more.
    fn receive(&self, given: &OutcomeReply) {
        let Ok(outcomes) = Segment::parse(given.outcome.bytes.clone()) else { return };
        reads::include_outcomes(&outcomes);

        let mut state = self.state();
        let State { parts, open_batches, .. } = &mut *state;
        let batch = given.awaited.task.batch;
        let Some(child) = open_batches.get_mut(&batch) else { return };
        if has_lost_value(&outcomes) && child.losses < LOSSES_PER_READ_MAX {
            // The leader answers the next request when the value has been recomputed.
            child.losses += 1;
            child.request = None;
            drop(state);
            return self.wake();
        }
        child.losses = 0;
        let part = child.part;
        let first = child.range.start + given.first_task_index.min(child.range.len());
        let Some(calls) = parts.get_mut(&part) else { return };
        child.next_segment += 1;
        child.request = None;
        let range = TaskRange::new(first, first + outcomes.task_count());
        let rest = (!child.range.covers(range)).then(|| failure_of(&outcomes));
        child.remaining = child.remaining.saturating_sub(range.len());
        if child.remaining == 0 || rest.is_some() {
            open_batches.remove(&batch);
            calls.open_batches -= 1;
        }
        let is_over = calls.try_finish();
        let stops = rest.is_some() && !std::mem::replace(&mut calls.ended, true);
        if stops {
            state.cancel(part, self.waiter_id());
        }
        drop(state);
        if rest.is_none() {
            self.inbox.deliver(part, range, Outcomes::from_segment(outcomes));
        }
        if is_over || stops {
            self.inbox.end_part(part, BatchEnd::Complete { remaining_tasks_error: rest.flatten() });
        }
        // Wake last: a waker registered before this point may have seen nothing new.
        self.wake();
    }

    fn wake(&self) {
        let waker = self.state().waker.take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Blocks the task until `wanted` holds or `timeout` has passed. The task stays blocked between
    /// segments: if it resumed briefly, another task's thread could be attributed to it.
    fn wait_for(self: &Arc<Self>, wanted: WaitCondition, timeout: Option<Duration>) {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        Signal::with_current(|signal, waker| {
            let Some(on) = self.poll_condition(wanted, waker) else { return };
            if on.is_empty() {
                // Outcomes already on their way arrive without a request.
                signal.wait(deadline);
                return;
            }
            let wakes = Arc::clone(signal);
            let wait = || {
                let further = signal.wait(deadline).then(|| self.poll_condition(wanted, waker));
                further.flatten().filter(|on| !on.is_empty())
            };
            if let Err(error) = tasks::block_while(on, Box::new(move || wakes.notify()), wait) {
                self.inbox.end_part(0, error.into());
            }
        });
    }

    /// Registers `waker`. Returns `None` if the condition `wanted` holds, and otherwise the
    /// segments to wait for.
    fn poll_condition(
        self: &Arc<Self>,
        wanted: WaitCondition,
        waker: &Waker,
    ) -> Option<Vec<Awaited>> {
        // Register the waker before checking, so that no arrival is missed.
        self.state().waker = Some(waker.clone());
        let is_there = self.inbox.lock_state().can_stop_waiting(wanted, self.inbox.rules());
        (!is_there).then(|| self.request_segments())
    }
}

impl Carrier for ChildCalls {
    /// Submits the pending calls of a part.
    fn collect_changes(&self, outbox: &Arc<Outbox>) {
        let part = outbox.part_index;
        let OutboxChanges { batch_to_open, segments, sealed, cancel_reason, .. } =
            outbox.take_without_cutting();
        if let Some((spec, context)) = batch_to_open {
            let submitted = 0;
            let open_batches = 0;
            let sealed = false;
            let ended = false;
            let started_at = Instant::now();
            let opened =
                PartCalls { spec, context, started_at, submitted, open_batches, sealed, ended };
            self.state().parts.insert(part, opened);
        }
        if cancel_reason.is_some() {
            return self.state().cancel(part, self.waiter_id());
        }
        for cut in segments {
            if let Err(end) = self.submit_segment(outbox, cut) {
                return self.inbox.end_part(part, end);
            }
        }
        let mut state = self.state();
        let Some(calls) = state.parts.get_mut(&part) else { return };
        calls.sealed |= sealed;
        let is_over = calls.try_finish();
        drop(state);
        if is_over {
            self.inbox.end_part(part, BatchEnd::Complete { remaining_tasks_error: None });
        }
    }

    fn wait<'a>(
        self: Arc<Self>,
        inbox: &'a Inbox,
        wanted: WaitCondition,
        timeout: Option<Duration>,
    ) -> MutexGuard<'a, InboxState> {
        self.wait_for(wanted, timeout);
        inbox.lock_state()
    }

    fn register_waker(
        self: Arc<Self>,
        inbox: &Inbox,
        wanted: WaitCondition,
        waker: &Waker,
    ) -> bool {
        while self.poll_condition(wanted, waker).is_some() {
            match tasks::is_polled_by_executor() {
                Ok(true) => return true,
                Ok(false) => self.wait_for(wanted, None),
                Err(error) => inbox.end_part(0, error.into()),
            }
        }
        false
    }
}

impl State {
    /// Cancels the open batches of a part. `waiter` is the id under which their segments were
    /// requested.
    fn cancel(&mut self, part: u32, waiter: usize) {
        let theirs = self.open_batches.extract_if(.., |_, child| child.part == part);
        for (batch, child) in theirs {
            // The calls of a cancelled task end with it, unless another attempt still needs them.
            if !tasks::is_current_cancelled() {
                tasks::cancel(batch, TaskRange::new(0, child.range.len()));
            }
            if child.request.is_some() {
                tasks::unsubscribe(waiter, Awaited::segment(batch, child.next_segment));
            }
        }
    }
}

/// Decodes the reason why the remaining tasks of a batch have no outcome.
fn failure_of(outcomes: &Segment) -> Option<Failed> {
    let (_, text) = outcomes.tag_and_value(0).filter(|(tag, _)| *tag == ERROR)?;
    codec::decode(text).ok()
}

fn has_lost_value(outcomes: &Segment) -> bool {
    let errors = outcomes.tag_ranges().filter(|(tag, _)| *tag == ERROR);
    let rows = errors.flat_map(|(_, rows)| rows.start..rows.end);
    rows.filter_map(|row| outcomes.tag_and_value(row))
        .any(|(tag, bytes)| is_failed_fetch(tag, bytes))
}
