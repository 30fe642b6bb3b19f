//! Tasks that are futures. While such a task waits for other tasks, it holds neither a thread nor a
//! lane (a permit to run tasks).
//!
//! A thread with a lane creates and polls the future. If the future waits for other tasks, it is
//! suspended: the worker is told that the task blocks, and the thread moves on. When the future is
//! woken, it is queued in `lanes` and resumed by the next thread with a free lane. If the future
//! waits for something else, such as a timer or a socket, the task counts as running and keeps its
//! thread and lane.
//!
//! The task's thread-locals (`context()`, its arrays, the panic hook's flag) are set for each poll.
//! The process's background runtime drives timers and sockets.

use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use allhands_calls::arrays::handles;
use allhands_calls::arrays::task::MovableTaskArrays;
use allhands_calls::promise::referenced::{self, ReferencedExecution};
use allhands_common::execution::Awaited;
use allhands_common::failure::Cause;
use allhands_os::sync::{Mutex, MutexGuard};

use super::call::{self, AsyncCall, Completion};
use super::lanes::ActiveLoad;
use super::stand_ins::ResolvedArguments;
use super::tasks::{CurrentTask, TaskCallError, TaskHandle};
use super::threads::Executor;
use super::waiters::WaitId;
use crate::program::{CallFuture, CallStatus, Codec};
use crate::{driver, panics};

/// An unfinished task that is a future.
pub(super) struct FutureTask {
    future: CallFuture,
    waker: Arc<FutureWaker>,
    active_load: Arc<ActiveLoad>,
    codec: Codec,
    arrays: MovableTaskArrays,
    has_bad_argument: bool,
    task: TaskHandle,
    /// The wait for which the task was suspended.
    wait_id: WaitId,
}

/// The waker of a [`FutureTask`]. It owns the task while that is suspended.
struct FutureWaker {
    executor: Arc<Executor>,
    state: Mutex<FutureState>,
}

enum FutureState {
    /// A thread polls the future or waits with it. `woken` means that it must be polled again.
    OnThread { thread: Thread, woken: bool },
    /// The future waits without a thread.
    Suspended(Box<FutureTask>),
    /// The future waits for a lane.
    Queued,
}

/// Starts a task on this thread. Returns `None` if it was suspended; this thread is then done with
/// it.
pub(super) fn begin(
    current: &CurrentTask,
    call: AsyncCall<'_>,
    executor: &Arc<Executor>,
    out: &mut Vec<u8>,
    array_refs: &mut Vec<u8>,
) -> Option<Completion> {
    let codec = call.codec;
    // Arrays that an earlier task serialized are not part of this result.
    drop(handles::take());
    match FutureTask::new(current, call, executor) {
        Ok(future) => Box::new(future).drive(current, out, array_refs),
        Err(cause) => {
            let completion = build_outcome(current, codec, Err(cause), Vec::new(), out, array_refs);
            call::mark_unstarted(out);
            Some(completion)
        }
    }
}

fn build_outcome(
    current: &CurrentTask,
    codec: Codec,
    result: Result<CallStatus, Cause>,
    executions: Vec<ReferencedExecution>,
    out: &mut Vec<u8>,
    array_refs: &mut Vec<u8>,
) -> Completion {
    let load = &current.active_load().load;
    array_refs.clear();
    call::build_outcome(
        load.functions(),
        codec.byte(),
        load.identity(),
        result,
        executions,
        out,
        array_refs,
    )
}

impl FutureTask {
    fn new(
        current: &CurrentTask,
        call: AsyncCall<'_>,
        executor: &Arc<Executor>,
    ) -> Result<Self, Cause> {
        let AsyncCall { constructor, codec, encoded_args, arity, stand_ins } = call;
        let filled = match stand_ins {
            0 => None,
            _ => {
                let given = current.active_load().load.inputs();
                Some(ResolvedArguments::resolve(&encoded_args[..arity], stand_ins, codec, given)?)
            }
        };
        let (blobs, strings) = match &filled {
            None => (Vec::new(), encoded_args),
            Some(filled) => (filled.blobs(), filled.encoded_args(&encoded_args[..arity])),
        };
        let mut arrays = MovableTaskArrays::new(blobs);
        let begin = || panics::catch(|| constructor(codec, &strings[..arity]));
        Ok(Self {
            future: arrays.enter(begin)?,
            waker: Arc::new(FutureWaker {
                executor: Arc::clone(executor),
                state: Mutex::new(FutureState::Queued),
            }),
            active_load: Arc::clone(current.active_load()),
            codec,
            arrays,
            task: current.handle(),
            wait_id: 0,
            has_bad_argument: false,
        })
    }

    /// The load that the task belongs to.
    pub(super) const fn active_load(&self) -> &Arc<ActiveLoad> {
        &self.active_load
    }

    pub(super) const fn codec(&self) -> u8 {
        self.codec.byte()
    }

    /// Makes this the current task of this thread, which holds `lane`.
    pub(super) fn enter(&self, lane: u32) -> Rc<CurrentTask> {
        CurrentTask::restore(&self.task, lane)
    }

    /// Resumes the task. Returns `None` if it was suspended again.
    pub(super) fn resume(
        self: Box<Self>,
        current: &CurrentTask,
        out: &mut Vec<u8>,
        array_refs: &mut Vec<u8>,
    ) -> Option<Completion> {
        current.resume(&self.waker.executor, self.wait_id);
        self.drive(current, out, array_refs)
    }

    /// Polls the future until it ends or is suspended.
    fn drive(
        mut self: Box<Self>,
        current: &CurrentTask,
        out: &mut Vec<u8>,
        array_refs: &mut Vec<u8>,
    ) -> Option<Completion> {
        let codec = self.codec;
        self.waker.bind_to_this_thread();
        let mut saw_cancel = false;
        loop {
            if let Some((result, executions)) = self.poll(current, out) {
                let completion = build_outcome(current, codec, result, executions, out, array_refs);
                if self.has_bad_argument {
                    call::mark_unstarted(out);
                }
                return Some(completion);
            }
            let on = current.awaited_outcomes(&self.waker.executor);
            if on.is_empty() {
                self.waker.wait();
                continue;
            }
            if self.waker.take_woken() {
                continue;
            }
            let (future, why) = match self.suspend(current, on) {
                Ok(()) => return None,
                Err(refused) => refused,
            };
            // Poll once more, so that the task can handle the cancellation itself.
            if why == TaskCallError::Cancelled && !saw_cancel {
                self = future;
                saw_cancel = true;
                continue;
            }
            let result = Err(future.abort(why));
            return Some(build_outcome(current, codec, result, Vec::new(), out, array_refs));
        }
    }

    fn poll(
        &mut self,
        current: &CurrentTask,
        out: &mut Vec<u8>,
    ) -> Option<(Result<CallStatus, Cause>, Vec<ReferencedExecution>)> {
        let waker = Waker::from(Arc::clone(&self.waker));
        let mut context = Context::from_waker(&waker);
        let Self { future, arrays, codec, has_bad_argument, .. } = self;
        let functions = current.active_load().load.functions();
        let (result, executions) = referenced::collect_executions(|| {
            let poll = || {
                let _runtime = driver::runtime().enter();
                current.with_polling_flag(|| future.as_mut().poll(&mut context))
            };
            let ended = match arrays.enter(|| panics::catch(poll)) {
                Ok(Poll::Pending) => return None,
                Ok(Poll::Ready((status, bytes))) => {
                    *out = bytes;
                    Ok(status)
                }
                Err(cause) => Err(cause),
            };
            *has_bad_argument = call::is_bad_argument(&ended);
            let ended = arrays.finish_and_check(ended, call::is_bad_argument);
            Some(ended.flatten().and_then(|status| functions.apply_recurrence(*codec, status, out)))
        });
        Some((result?, executions))
    }

    /// Suspends the task until one of `on` arrives.
    ///
    /// # Errors
    /// The task was cancelled, or the reader thread cannot be started.
    fn suspend(
        mut self: Box<Self>,
        current: &CurrentTask,
        on: Vec<Awaited>,
    ) -> Result<(), (Box<Self>, TaskCallError)> {
        let waker = Arc::clone(&self.waker);
        let executor = &waker.executor;
        let wakes = Arc::clone(&waker);
        match current.suspend_future(executor, on, Box::new(move || wakes.wake_by_ref())) {
            Ok(wait) => self.wait_id = wait,
            Err(why) => return Err((self, why)),
        }
        waker.store_suspended(self);
        Ok(())
    }

    /// Drops the pending future, and returns the cause of its failure.
    fn abort(self: Box<Self>, why: TaskCallError) -> Cause {
        let drops = || {
            let _runtime = driver::runtime().enter();
            drop(self);
        };
        match (panics::catch(drops), why) {
            (Err(panicked), _) => panicked,
            (Ok(()), TaskCallError::Cancelled) => Cause::Cancelled { reason: why.to_string() },
            (
                Ok(()),
                TaskCallError::AnotherThread
                | TaskCallError::UnknownTask
                | TaskCallError::Ended
                | TaskCallError::TooManyCalls
                | TaskCallError::NoThread,
            ) => Cause::Program { message: why.to_string() },
        }
    }
}

impl FutureWaker {
    fn state(&self) -> MutexGuard<'_, FutureState> {
        self.state.lock()
    }

    /// Marks the future as owned by this thread.
    fn bind_to_this_thread(&self) {
        *self.state() = FutureState::OnThread { thread: thread::current(), woken: false };
    }

    /// Whether the future was woken since the last poll. Clears the flag.
    fn take_woken(&self) -> bool {
        match &mut *self.state() {
            FutureState::OnThread { woken, .. } => std::mem::take(woken),
            FutureState::Suspended(_) | FutureState::Queued => false,
        }
    }

    /// Parks the owning thread until the future is woken.
    fn wait(&self) {
        while !self.take_woken() {
            thread::park();
        }
    }

    /// Takes the future over from its thread. Queues it at once if it was woken meanwhile.
    fn store_suspended(&self, future: Box<FutureTask>) {
        let mut state = self.state();
        if matches!(*state, FutureState::OnThread { woken: true, .. }) {
            *state = FutureState::Queued;
            drop(state);
            self.executor.wake(future);
        } else {
            *state = FutureState::Suspended(future);
        }
    }
}

impl Wake for FutureWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = self.state();
        if let FutureState::OnThread { thread, woken } = &mut *state {
            *woken = true;
            thread.unpark();
        } else if let FutureState::Suspended(future) =
            std::mem::replace(&mut *state, FutureState::Queued)
        {
            drop(state);
            self.executor.wake(future);
        }
    }
}
