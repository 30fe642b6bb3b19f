//! Takes in the calls of a `Parallel` and single calls, and answers for their outcomes.

use std::any::Any;
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::{Duration, Instant};

use allhands_calls::caller::{Caller, Carrier};
use allhands_calls::caller_span::CallerSpan;
use allhands_calls::inbox::{Inbox, InboxState, WaitCondition};
use allhands_calls::keep_alive::KeepAlive;
use allhands_calls::outbox::{Destination, Outbox, OutboxChanges};
use allhands_calls::promise::{OutcomeSource, Promise, PromiseParams, ResultReference};
use allhands_calls::submission::{BatchingKey, Submission};
use allhands_calls::writer::CallSegment;
use allhands_common::batch_end::BatchEnd;
use allhands_common::execution::{Awaited, Dependency};
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::policy::BatchSpec;
use allhands_common::segment::Segment;
use allhands_portable::sync::MutexGuard;

use crate::batch::{Batch, CallRecord, Calls, Need, Origin, Reader, Settings};
use crate::executions;
use crate::pool::{Pool, State};
use crate::task::{self, TaskToken, Wait};

/// How many kinds of single calls keep their settings. A program seldom alternates between more.
const KNOWN_SETTINGS_MAX: usize = 16;

/// The interface of a pool for programs and for tasks.
#[derive(Debug)]
struct PoolCaller(Arc<Pool>);

impl Pool {
    pub fn caller(self: &Arc<Self>) -> Arc<dyn Caller> {
        Arc::new(PoolCaller(Arc::clone(self)))
    }

    /// The pool that `source` answers for.
    pub fn of_source(source: &dyn OutcomeSource) -> Option<&Arc<Self>> {
        let source: &dyn Any = source;
        source.downcast_ref().map(|PoolCaller(pool)| pool)
    }

    fn settings_for(
        &self,
        key: &dyn BatchingKey,
        spec: &dyn Fn() -> BatchSpec,
    ) -> Result<Arc<Settings>, BatchEnd> {
        let mut known = self.known_settings.lock();
        if let Some((_, settings)) = known.iter().find(|(other, _)| key.can_share_batch(&**other)) {
            return Ok(Arc::clone(settings));
        }

        let settings = Arc::new(Settings::new(spec())?);
        known.truncate(KNOWN_SETTINGS_MAX - 1);
        known.insert(0, (key.to_box(), Arc::clone(&settings)));
        Ok(settings)
    }

    fn calls(
        self: &Arc<Self>,
        batch: &Arc<Batch>,
        first_task: u32,
        segment: CallSegment,
        keep_alives: Vec<KeepAlive>,
    ) -> Calls {
        let need = |Dependency { dependent_index, target, kind }| {
            let awaited = Awaited { task: target, follow: true };
            let promise = executions::find(awaited).unwrap_or_else(|| {
                Promise::new(promise_params(awaited, Arc::new(PoolCaller(Arc::clone(self)))))
            });
            Need { task: dependent_index, kind, promise }
        };

        Calls {
            batch: Arc::clone(batch),
            segment: Segment::parse(segment.segment).expect("this process has written it"),
            first_task,
            needs: segment.dependencies.into_iter().map(need).collect(),
            submitted_at: Instant::now(),
            _keep_alives: keep_alives,
        }
    }

    /// Passes on what a `Parallel` has done with its open batch `id`.
    fn apply(self: &Arc<Self>, state: &mut State, id: BatchId, changes: OutboxChanges) {
        let OutboxChanges { segments, sealed, cancel_reason, cancel_from, needs_polling, .. } =
            changes;
        let scheduler = &mut state.scheduler;

        if let Some(reason) = cancel_reason {
            scheduler.stop(id, Cause::Cancelled { reason });
        }
        for segment in segments {
            let Some((batch, first_task)) = scheduler.batch(id) else { break };
            scheduler.append(self.calls(batch, first_task, segment, Vec::new()));
        }
        if let Some(first) = cancel_from {
            scheduler.cancel_from(id, first, Instant::now());
        }
        if sealed {
            scheduler.seal(id);
        }

        if needs_polling {
            state.polled.insert(id);
        }
    }

    /// Takes the calls that a slow iterator has left in open segments.
    pub(crate) fn poll_outboxes(self: &Arc<Self>, state: &mut State) {
        for id in std::mem::take(&mut state.polled) {
            if let Some((batch, _)) = state.scheduler.batch(id)
                && let Reader::Parallel(outbox) = &batch.reader
            {
                let changes = outbox.take_changes_on_tick();
                self.apply(state, id, changes);
            }
        }
    }
}

fn promise_params(awaited: Awaited, source: Arc<PoolCaller>) -> PromiseParams {
    PromiseParams {
        awaited,
        cluster: source.0.id(),
        source,
        function: None,
        return_type: None,
        parent: None,
        flattens_parent_result: false,
        is_ref_counted: false,
        is_outcome_expected: false,
    }
}

/// The end of a call that is made for a task that is over. Nothing would ever cancel that call.
fn refusal_of(token: Option<&TaskToken>) -> Option<BatchEnd> {
    token?.refusal().map(BatchEnd::from)
}

fn record_of(token: Option<&TaskToken>) -> Weak<CallRecord> {
    token.and_then(|token| token.record.as_ref()).map(Arc::downgrade).unwrap_or_default()
}

impl Caller for PoolCaller {
    fn open(self: Arc<Self>, _: &Arc<Inbox>) -> Arc<dyn Carrier> {
        let token = task::current_token();
        let origin = task::origin(token.as_ref());
        Arc::new(Run { pool: Arc::clone(&self.0), token, origin })
    }

    fn submit(
        self: Arc<Self>,
        mut call: Submission<'_>,
        spec: &dyn Fn() -> BatchSpec,
    ) -> Result<Arc<Promise>, BatchEnd> {
        let pool = Arc::clone(&self.0);
        let key = call.batching_key;
        let settings = pool.settings_for(key, spec)?;
        let token = task::current_token();

        let (id, number) = pool.next_batch_id();
        let awaited = Awaited { task: TaskId { batch: id, index: 0 }, follow: false };
        let promise = Promise::new(PromiseParams {
            function: call.function,
            is_ref_counted: true,
            is_outcome_expected: true,
            ..promise_params(awaited, self)
        });
        executions::register(&promise);

        let batch = Arc::new(Batch {
            id,
            settings,
            context: key.context().cloned().unwrap_or_default(),
            reader: Reader::Execution(Arc::clone(&promise)),
            origin: task::origin(token.as_ref()),
            record: record_of(token.as_ref()),
            call_number: key.call_number().map(|it| *it.get_or_init(|| number as u32)),
            caller_span: CallerSpan::capture(),
            opened_at: Instant::now(),
        });
        let keep_alives = std::mem::take(&mut call.keep_alives);
        let calls = pool.calls(&batch, 0, call.to_segment(), keep_alives);
        if let Some(earlier) =
            batch.record.upgrade().and_then(|it| it.replay_single(&calls, &promise))
        {
            return Ok(earlier);
        }

        pool.update(|scheduler| {
            let closed = scheduler.is_closed().then_some(BatchEnd::Closed);
            if let Some(end) = refusal_of(token.as_ref()).or(closed) {
                return Err(end);
            }

            scheduler.open(batch);
            scheduler.append(calls);
            scheduler.seal(id);
            Ok(())
        })?;
        Ok(promise)
    }
}

impl OutcomeSource for PoolCaller {
    fn request_outcome(&self, promise: &Arc<Promise>) {
        executions::settle_from(promise, promise.awaited().task);
    }

    fn find_promise(&self, awaited: Awaited) -> Result<Arc<Promise>, bool> {
        executions::find(awaited).ok_or(false)
    }

    fn withdraw_request(&self, _: &Promise) {}

    fn release(&self, task: TaskId) {
        executions::forget(task);
    }

    fn cancel(&self, promise: &Promise) -> bool {
        let task = promise.awaited().task;
        self.0.update(|scheduler| scheduler.cancel_call(executions::last_of_chain(task)));
        true
    }

    fn excuse_failure(&self, task: TaskId) {
        self.0.lock().scheduler.excuse_failure(task);
    }

    fn abandon(&self, task: TaskId) {
        self.0.update(|scheduler| scheduler.note_abandoned(task));
    }

    fn fetch_large_result(&self, _: &Arc<Promise>, _: ResultReference) {
        unreachable!("a pool's outcomes hold their results");
    }

    fn is_outdated(&self, _: &Promise) -> bool {
        false
    }
}

/// The calls of one `Parallel`.
#[derive(Debug)]
struct Run {
    pool: Arc<Pool>,
    /// The task that makes them.
    token: Option<TaskToken>,
    origin: Origin,
}

impl Run {
    /// Opens the batch of `outbox`, whose first changes these are.
    fn open(
        &self,
        state: &mut State,
        outbox: &Arc<Outbox>,
        changes: &mut OutboxChanges,
    ) -> Result<(), BatchEnd> {
        let Some((spec, context)) = changes.batch_to_open.take() else { return Ok(()) };
        refusal_of(self.token.as_ref()).map_or(Ok(()), Err)?;

        let (id, number) = self.pool.next_batch_id();
        state.scheduler.open(Arc::new(Batch {
            id,
            settings: Arc::new(Settings::new(spec)?),
            context,
            reader: Reader::Parallel(Arc::clone(outbox)),
            origin: self.origin,
            record: record_of(self.token.as_ref()),
            call_number: Some(outbox.inbox.get_or_init_call_number(number as u32)),
            caller_span: outbox.inbox.caller_span.get().and_then(Weak::upgrade),
            opened_at: Instant::now(),
        }));
        outbox.set_destination(Destination::OwnBatch(id));
        Ok(())
    }
}

impl Carrier for Run {
    fn collect_changes(&self, outbox: &Arc<Outbox>) {
        // The clock takes changes too. The lock keeps the segments in order.
        let mut state = self.pool.lock();
        let mut changes = outbox.take_changes();

        if let Err(end) = self.open(&mut state, outbox, &mut changes) {
            drop(state);
            return Reader::Parallel(Arc::clone(outbox)).end(end);
        }
        if let Some(Destination::OwnBatch(id)) = outbox.destination() {
            self.pool.apply(&mut state, id, changes);
            self.pool.react(state);
        }
    }

    fn wait<'a>(
        self: Arc<Self>,
        inbox: &'a Inbox,
        wanted: WaitCondition,
        timeout: Option<Duration>,
    ) -> MutexGuard<'a, InboxState> {
        if task::is_running() && !inbox.lock_state().can_stop_waiting(wanted, inbox.rules()) {
            // The inbox must be free while the task waits to get its slot back.
            let wait = Wait::begin();
            drop(inbox.wait(wanted, timeout));
            drop(wait);
            return inbox.lock_state();
        }
        inbox.wait(wanted, timeout)
    }

    fn register_waker(
        self: Arc<Self>,
        inbox: &Inbox,
        wanted: WaitCondition,
        waker: &Waker,
    ) -> bool {
        task::mark_parallel_awaited();
        inbox.register_waker(wanted, waker)
    }
}
