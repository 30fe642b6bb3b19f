//! The context of a running task.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task;
use std::time::Instant;

use allhands_calls::limits::truncate_reason;
use allhands_calls::task_log;
use allhands_common::id::{AttemptId, JobId, TaskId};
use allhands_common::log_level::Level;
use allhands_common::policy::GROUP_NAME_BYTES_MAX;
use allhands_common::wire::note::Line;

use crate::backend::task::{TaskToken, current_token};

/// Returns the context of the task that runs on this thread.
///
/// Outside a task, and under `n_jobs(1)`, the context is empty: its ids are `None`, and it is never
/// cancelled. It is also empty on a thread that a task has started, until that thread
/// [enters](Context::enter) the task's context.
///
/// ```
/// fn render(frame: u32) -> Option<Vec<u8>> {
///     let cancelled = allhands::context().cancelled();
///     for _row in 0..1080 {
///         if cancelled.is_set() {
///             return None;
///         }
///         // ...
///     }
///     Some(vec![0; frame as usize])
/// }
/// # assert!(render(3).is_some());
/// ```
pub fn context() -> Context {
    Context { token: current_token() }
}

/// A running task's view of itself. See [`context`].
#[derive(Debug, Clone)]
pub struct Context {
    token: Option<TaskToken>,
}

impl Context {
    /// Calls `work` as a part of this context's task, on a thread that the task has started.
    ///
    /// A thread needs `enter` to submit calls or to use [`put`](crate::put) only if it could belong
    /// to several tasks of the process, as with [`Prefer::Threads`](crate::Prefer). `enter` also
    /// gives the thread the task's [`context`] and logger.
    ///
    /// ```no_run
    /// # use allhands::{Failure, delayed};
    /// # fn weight(n: u64) -> u64 { n }
    /// fn total(n: u64) -> Result<u64, Failure> {
    ///     let context = allhands::context();
    ///     let call = move || context.enter(|| Ok(delayed(weight)(n).submit()?.result()?));
    ///     std::thread::spawn(call).join().expect("it does not panic")
    /// }
    /// ```
    ///
    /// Once the task has ended, calls that are submitted on its behalf fail. With an empty context,
    /// this method just calls `work`.
    pub fn enter<R>(&self, work: impl FnOnce() -> R) -> R {
        match &self.token {
            Some(token) => token.enter(work),
            None => work(),
        }
    }

    /// The task's id, which is the same in every try, and when a lost result is computed again.
    pub fn task(&self) -> Option<TaskId> {
        self.token.as_ref().map(|token| token.first_run)
    }

    /// The current attempt. Later attempts have greater ids.
    pub fn attempt(&self) -> Option<AttemptId> {
        self.token.as_ref().map(|token| token.attempt)
    }

    /// The id of the task's job, which you can pass to `allhands job`.
    pub fn job(&self) -> Option<JobId> {
        self.token.as_ref().map(|token| token.job)
    }

    /// The time at which the task will be stopped, as of the call of [`context`].
    ///
    /// This comes from its [`timeout`](crate::Parallel::timeout), its own
    /// [`deadline`](crate::Delayed::deadline), or the deadline of the
    /// [whole call](crate::Parallel::deadline). It is `None` if none of them is set. Time spent
    /// waiting for other tasks does not count towards the timeout.
    pub fn deadline(&self) -> Option<Instant> {
        self.token.as_ref()?.deadline
    }

    /// Logs a line with named fields.
    ///
    /// The line goes to [`Cluster::listen`](crate::Cluster::listen) in the calling program, and to
    /// `allhands job ID --logs`. Outside a task on a cluster, it becomes a `tracing` event in this
    /// process.
    ///
    /// Logging never blocks, so lines may be dropped. Dropped lines are counted. A process sends
    /// a few thousand lines at once and then some 400 a second, of up to 4 KiB each, and keeps room
    /// for more severe ones. The cluster keeps a job's last 1,024 lines.
    ///
    /// ```
    /// use allhands::{Level, context};
    ///
    /// fn read(path: String) -> usize {
    ///     let rows = path.len();
    ///     context().log(Level::Info, "read", &[("path", &path), ("rows", &rows)]);
    ///     rows
    /// }
    /// # read("here".into());
    /// ```
    pub fn log(&self, level: Level, text: impl AsRef<str>, fields: &[(&str, &dyn fmt::Display)]) {
        let line = Line::new(level, text.as_ref(), fields);
        match &self.token {
            Some(token) => token.log(line),
            None => task_log::emit_log_line(&line, &format_args!("{line}")),
        }
    }

    /// Reports the task's progress, in any unit, to [`Cluster::listen`](crate::Cluster::listen) and
    /// to `allhands job ID`.
    ///
    /// Call this as often as you like: only the latest value is sent, every 100 ms. Outside a task
    /// on a cluster, this does nothing.
    pub fn progress(&self, done: u64, total: u64) {
        if let Some(token) = &self.token {
            token.progress(done, total);
        }
    }

    /// A key that stays the same each time this task runs, and is unique across all clusters. Pass
    /// it to services that deduplicate requests. In a [loop](crate::iter), the items of a piece
    /// share one key, so add the item to it.
    pub fn idempotency_key(&self) -> Option<String> {
        let task = self.task()?;
        Some(format!("{}-{}", task.batch, task.index))
    }

    /// Cancels the unfinished calls in the group `name` of this task's job, like
    /// [`Cluster::cancel_group`](crate::Cluster::cancel_group). Outside a task on a cluster, this
    /// does nothing.
    pub fn cancel_group(&self, name: impl Into<String>) {
        let name = name.into();
        // No group has a longer name.
        if name.len() <= GROUP_NAME_BYTES_MAX
            && let Some(token) = &self.token
        {
            token.cancel_job(
                Some(name),
                "a task of this job called `cancel_group` on this task's group".into(),
            );
        }
    }

    /// Cancels the whole job, including this task, like
    /// [`Cluster::cancel`](crate::Cluster::cancel). Outside a task on a cluster, this does nothing.
    pub fn cancel_job(&self, reason: impl Into<String>) {
        if let Some(token) = &self.token {
            token.cancel_job(None, truncate_reason(reason.into()));
        }
    }

    /// Returns a signal that is set when the task is cancelled.
    ///
    /// Calling this gives a cancelled task a second to return before its process is killed. The
    /// task gets half a minute if other tasks have started in the same process. A task that has not
    /// called this is killed after 50 ms.
    pub fn cancelled(&self) -> Cancelled {
        if let Some(token) = &self.token {
            token.listen_for_cancel();
        }
        Cancelled { token: self.token.clone() }
    }
}

/// A task's cancellation signal: a flag, and a future that completes on cancellation. Outside a
/// task it is never set.
#[derive(Clone)]
#[must_use = "check the cancellation signal with `is_set`, or await it"]
pub struct Cancelled {
    token: Option<TaskToken>,
}

impl Cancelled {
    /// Whether the task was cancelled.
    pub fn is_set(&self) -> bool {
        self.token.as_ref().is_some_and(TaskToken::is_cancelled)
    }
}

impl Future for Cancelled {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut task::Context<'_>) -> task::Poll<()> {
        match &self.token {
            Some(token) if token.wake_when_cancelled(context.waker()) => task::Poll::Ready(()),
            Some(_) | None => task::Poll::Pending,
        }
    }
}

impl fmt::Debug for Cancelled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cancelled({})", self.is_set())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_context_is_unavailable_outside_a_task() {
        let context = context();
        assert_eq!((context.task(), context.attempt(), context.job()), (None, None, None));
        assert_eq!(context.deadline(), None);
        // Outside a task, `progress` and `log` should not panic.
        context.progress(1, 2);
        context.log(Level::Info, "nobody listens", &[("n", &1)]);
        assert_eq!(context.idempotency_key(), None);
        let mut cancelled = context.cancelled();
        assert!(!cancelled.is_set());
        let mut nobody = task::Context::from_waker(task::Waker::noop());
        assert!(Pin::new(&mut cancelled).poll(&mut nobody).is_pending());
    }
}
