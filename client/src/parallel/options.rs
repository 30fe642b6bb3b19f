//! The options of a `Parallel`.

use std::borrow::Cow;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::time::Duration;

use allhands_calls::arrays::handles::ReferencedArray;
use allhands_calls::inbox::CallNumber;
use allhands_common::limit::REPLICAS_MAX;
use allhands_common::options::{BatchOptions, Surroundings};
use allhands_common::policy::Prefer;
use allhands_common::resources::Resources;
use allhands_variables::ALLHANDS_N_JOBS;

use super::initializer::Initializer;
use super::{Collect, FailAfter, OnError, Parallel};
use crate::backend::files::{Check, NamedPaths, RunFiles, expand_home};
use crate::backend::task;
use crate::cluster::Cluster;
use crate::env_settings;
use crate::error::RunFailure;
use crate::function::call::{CallOptions, CallResources, ceil_millis, check_group_name};
use crate::progress::{Callback, ItemCounter, Progress, ProgressDisplay};

/// How many tasks an executor gets at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum BatchSize {
    /// Enough tasks for about 50 ms, judging by their measured run time.
    #[default]
    Auto,
    /// Exactly this many tasks.
    Tasks(u32),
}

impl From<u32> for BatchSize {
    fn from(tasks: u32) -> Self {
        Self::Tasks(tasks)
    }
}

/// The default of `max_nbytes`. As in joblib, a larger argument is stored once instead of being
/// sent with each task.
const DEFAULT_MAX_NBYTES: usize = 1 << 20;

/// How long the results of a named run stay usable by default: a week, so that they survive a
/// weekend.
const DEFAULT_RETENTION_MS: u64 = 7 * 24 * 3_600_000;

/// All options except the `OnError` mode.
#[derive(Clone)]
pub(crate) struct Options {
    /// The default options for each call. Options on the `#[task]` or on the call take precedence.
    pub(crate) call_options: CallOptions,
    pub(crate) env: Vec<(String, String)>,
    pub(crate) paths: NamedPaths,
    /// The call that each executor process makes before its first task, or the reason why that call
    /// cannot be sent.
    pub(super) initializer: Option<Result<Arc<Initializer>, String>>,
    /// Whether a Rust program has chosen `Prefer::Threads`, which raises the executors' thread
    /// limit. Python never sets this, because its executors need the lower limit.
    pub(super) raises_thread_limit: bool,
    pub(crate) name: Option<String>,
    /// The name under which a later program can resume these calls.
    pub(crate) resume_name: Option<String>,
    /// Whether a resumed run may use results from other builds of the program. `None` if the
    /// program has not chosen.
    pub(crate) resume_any_build: Option<bool>,
    /// The files of an interpreter's named run, which are not in `paths`.
    pub(crate) run_files: Option<Arc<RunFiles>>,
    pub(crate) retention_ms: u64,
    pub(crate) pre_dispatch: Option<usize>,
    pub(crate) max_nbytes: Option<usize>,

    pub(crate) verbose: u32,
    pub(crate) progress: Option<Callback>,
    /// Set if progress is shown, and counts the items of pieces.
    pub(super) item_counter: Option<ItemCounter>,
    pub(crate) cluster: Option<Cluster>,
    /// A number that this run shares with other calls, so that one `n_jobs` limit covers them all.
    pub(crate) call_number: Option<CallNumber>,
    /// Whether `ALLHANDS_N_JOBS` is set to 0 or to something other than an integer.
    is_n_jobs_invalid: bool,
}

impl Options {
    pub(super) fn new() -> Self {
        let mut call_options = CallOptions::UNSET;
        // `ALLHANDS_N_JOBS` applies only to the main program, not to calls that tasks submit.
        let setting = std::env::var(ALLHANDS_N_JOBS)
            .ok()
            .filter(|setting| !setting.is_empty() && !task::is_running());
        let n_jobs = setting.map(|text| text.trim().parse());
        if let Some(Ok(n_jobs)) = n_jobs {
            call_options.n_jobs = Some(n_jobs);
        }
        Self {
            is_n_jobs_invalid: matches!(n_jobs, Some(Err(_) | Ok(0))),
            ..Self::with_env_settings(call_options)
        }
    }

    /// Options with the settings from environment variables such as `ALLHANDS_SHARE`.
    fn with_env_settings(call_options: CallOptions) -> Self {
        let settings = env_settings::at_startup();
        let env = settings.env.clone();
        Self { env, paths: settings.current_paths(), ..Self::from_call_options(call_options) }
    }

    /// Builds the batch options for `cluster`: the environment, the files and the initializer.
    /// Appends the initializer's arrays to `arrays`, which the caller must keep alive until the
    /// tasks have ended.
    pub(super) fn batch_options(
        &self,
        cluster: Option<&Cluster>,
        arrays: &mut Vec<ReferencedArray>,
    ) -> crate::Result<BatchOptions> {
        let mut surroundings = Surroundings::with_variables(self.env.clone());
        if let Some(cluster) = cluster {
            cluster.link().add_files(&self.paths, Check::Walk, &mut surroundings)?;
        }
        if let Some(Ok(initializer)) = &self.initializer {
            surroundings.initializer = Some(initializer.describe(cluster, arrays)?);
        }
        let inputs = self.paths.inputs();
        let supports_many_threads = self.raises_thread_limit;
        Ok(BatchOptions { supports_many_threads, inputs, ..surroundings.into() })
    }

    /// A digest of the initializer's name and arguments, for cache keys. `None` if there is no
    /// initializer.
    pub(crate) fn initializer_digest(&self) -> Option<&[u8; 32]> {
        Some(&self.initializer.as_ref()?.as_ref().ok()?.digest)
    }

    pub(crate) const fn from_call_options(call_options: CallOptions) -> Self {
        Self {
            is_n_jobs_invalid: false,
            call_options,
            env: Vec::new(),
            paths: NamedPaths {
                files: Vec::new(),
                outputs: Vec::new(),
                shared: Vec::new(),
                wants_default: false,
            },
            initializer: None,
            raises_thread_limit: false,
            name: None,
            resume_name: None,
            resume_any_build: None,
            run_files: None,
            retention_ms: DEFAULT_RETENTION_MS,
            pre_dispatch: None,
            max_nbytes: Some(DEFAULT_MAX_NBYTES),

            verbose: 0,
            progress: None,
            item_counter: None,
            cluster: None,
            call_number: None,
        }
    }

    /// The progress display for a call of `total` tasks, if one is wanted.
    pub(super) fn progress_display(&self, total: Option<u64>) -> Option<ProgressDisplay> {
        let items = self.item_counter.clone();
        ProgressDisplay::new(
            self.progress.as_ref(),
            self.verbose,
            self.name.as_deref(),
            total,
            items,
        )
    }

    /// Whether these options let tasks run in the caller's thread. A call's own options may still
    /// require a cluster.
    pub(crate) fn runs_inline(&self) -> bool {
        self.call_options.n_jobs == Some(1)
            && !self.call_options.policy().needs_cluster()
            && self.env.is_empty()
            && !self.paths.has_inputs()
            && self.initializer.is_none()
            && self.call_options.replicas.is_none()
            && self.run_name().is_none()
            && self.cluster.as_ref().is_none_or(Cluster::is_embedded)
    }

    /// The number of threads that `n_jobs` explicitly requests. It is 0 for processes, or if
    /// `pre_dispatch` is set.
    pub(super) fn requested_threads(&self) -> usize {
        let wanted = self.call_options.n_jobs.and_then(|n| usize::try_from(n).ok()).unwrap_or(0);
        if self.raises_thread_limit && self.pre_dispatch.is_none() { wanted } else { 0 }
    }

    /// The name of the run, if it can be resumed. A run inside a task cannot, because its calls end
    /// with the task.
    pub(crate) fn run_name(&self) -> Option<&str> {
        self.resume_name.as_deref().filter(|_| !task::is_running())
    }

    /// Validates the options when the run starts, so that the builder's setters never have to
    /// panic.
    pub(crate) fn validate(&self, stop_after: Option<u32>) -> Result<(), RunFailure> {
        let Self { call_options, pre_dispatch, .. } = self;
        if self.is_n_jobs_invalid {
            return Err(RunFailure::InvalidOption(
                "the variable ALLHANDS_N_JOBS must be a non-zero integer: the number of tasks \
                 that may run at once, or -1 for all slots",
            ));
        }
        if let Some(Err(why)) = &self.initializer {
            return Err(RunFailure::Initializer(why.clone()));
        }
        if task::is_running() {
            self.warn_if_ignored_in_task();
        }
        call_options.validate().map_err(RunFailure::InvalidOption)?;
        if self.env.iter().any(|(name, value)| name.contains('\0') || value.contains('\0')) {
            return Err(RunFailure::InvalidOption(
                "an environment variable cannot contain NUL: pass the value as an argument",
            ));
        }
        if call_options.n_jobs == Some(0) {
            return Err(RunFailure::InvalidOption(
                "n_jobs(0) is invalid: use n_jobs(-1) for all slots of the cluster, n_jobs(1) to \
                 run in this thread, or the maximum number of tasks that may run at once",
            ));
        }
        if call_options.batch_size == Some(0) {
            return Err(RunFailure::InvalidOption(
                "batch_size(0) is invalid: give the number of tasks that a worker process gets at \
                 a time, or BatchSize::Auto",
            ));
        }
        if *pre_dispatch == Some(0) {
            return Err(RunFailure::InvalidOption(
                "pre_dispatch(0) is invalid: at least one task must be dispatched",
            ));
        }
        if let (Some(ahead), Some(size)) = (*pre_dispatch, call_options.batch_size)
            && ahead < size as usize
        {
            return Err(RunFailure::InvalidOption(
                "pre_dispatch is less than batch_size, so a batch could never be filled: raise \
                 pre_dispatch or lower batch_size",
            ));
        }
        if self.resume_name.as_ref().is_some_and(|name| check_group_name(name).is_err()) {
            return Err(RunFailure::InvalidOption(
                "the name passed to `resume` must be 1 to 128 bytes long",
            ));
        }
        if stop_after == Some(0) {
            return Err(RunFailure::InvalidOption(
                "fail_after(0) is invalid: give the number of failures that ends the call, or \
                 use on_error(Collect) to never end it early",
            ));
        }
        Ok(())
    }

    /// Warns once about options that have no effect inside a task. Earlier releases accepted them,
    /// so they are not errors.
    fn warn_if_ignored_in_task(&self) {
        static WARNED: [Once; 2] = [const { Once::new() }; 2];
        if self.resume_name.is_some() {
            WARNED[0].call_once(|| {
                task::print_notice(
                    "`resume` has no effect inside a task, whose calls end with the program: set \
                     it on the program's own `Parallel`, or cache the function",
                );
            });
        }
        if !self.paths.is_empty() && task::is_remote() {
            WARNED[1].call_once(|| {
                task::print_notice(
                    "`share`, `files` and `outputs` have no effect inside a task, whose calls get \
                     those of the task: name them in the program's own `Parallel`",
                );
            });
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("policy", &self.call_options.policy())
            .field("env", &self.env)
            .field("paths", &self.paths)
            .field("name", &self.name)
            .field("resume", &self.resume_name)
            .field("pre_dispatch", &self.pre_dispatch)
            .field("verbose", &self.verbose)
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl<M: OnError> Parallel<M> {
    /// Sets how many tasks of this call may run at once.
    ///
    /// * `-1` uses all slots of the cluster. `-2` uses all but one, and so on, but at least one.
    /// * `1` runs the tasks on the caller's thread, for debugging.
    /// * `0` makes the call fail.
    ///
    /// The default is the environment variable `ALLHANDS_N_JOBS`, or else `-1`.
    ///
    /// With `1`, arguments and results are still encoded and decoded. Calls run on the cluster, one
    /// at a time, if they have an option that a thread cannot honour: [`env`](Self::env),
    /// [`files`](Self::files), [`share`](Self::share), [`initializer`](Self::initializer),
    /// [`timeout`](Self::timeout), [`deadline`](Self::deadline), [`resources`](Self::resources),
    /// [`group`](Self::group), [`replicas`](Self::replicas), [`resume`](Self::resume), a cache, a
    /// detached job, or [`on`](Self::on) with a cluster that is not embedded. If the first call has
    /// one, all calls run there.
    pub fn n_jobs(mut self, n: i32) -> Self {
        self.options.call_options.n_jobs = Some(n);
        self.options.is_n_jobs_invalid = false;
        self
    }

    /// Chooses between processes (the default) and threads in one process. Threads suit tasks that
    /// wait more than they compute. With threads, [`n_jobs`](Self::n_jobs) may exceed the number of
    /// slots, up to 4,096 tasks on each worker.
    pub fn prefer(mut self, prefer: Prefer) -> Self {
        self.options.call_options.prefer = Some(prefer);
        self.options.raises_thread_limit = prefer == Prefer::Threads;
        self
    }

    /// Sets how many tasks an executor gets at a time. The default adapts to their run time.
    ///
    /// A fixed number is followed exactly, unless the tasks' arguments together exceed the message
    /// size of 4 MiB.
    pub fn batch_size(mut self, size: impl Into<BatchSize>) -> Self {
        self.options.call_options.batch_size = match size.into() {
            BatchSize::Auto => None,
            BatchSize::Tasks(tasks) => Some(tasks),
        };
        self
    }

    /// Limits how far the iterator of calls is read ahead.
    ///
    /// At most `tasks` tasks are pending. Results that were not yet taken from `run_iter` or
    /// `run_unordered` count as pending. The default adapts to the slots, the rate at which tasks
    /// finish, and the size of the arguments. On a cluster, it also includes spare calls for
    /// workers that may yet join. [`start`](Self::start) always reads all calls.
    pub fn pre_dispatch(mut self, tasks: usize) -> Self {
        self.options.pre_dispatch = Some(tasks);
        self
    }

    /// Sets the encoded size above which an argument is stored instead of sent with its task. The
    /// default is 1 MiB.
    ///
    /// Equal arguments are stored once, and tasks read them from the store. With `None` nothing is
    /// stored, and a call's arguments are limited to 4 MiB.
    ///
    /// If many calls take the same array, wrap it in an [`Arc`](std::sync::Arc) or
    /// [`put`](crate::Cluster::put) it. Then it is also encoded and hashed only once.
    pub fn max_nbytes(mut self, bytes: impl Into<Option<usize>>) -> Self {
        self.options.max_nbytes = bytes.into();
        self
    }

    /// Sets how many workers keep each [`Shared`](crate::Shared) array that a task returns, and
    /// each large result that stays on workers. The maximum is eight, or the number of workers.
    ///
    /// The default is one, because the task can run again if that worker is lost. With
    /// [`idempotent(false)`](Self::idempotent) the default is two.
    ///
    /// Copies are made after this program has received the handle. A lost copy is replaced as long
    /// as another is left. This option has no effect on an embedded cluster.
    pub fn replicas(mut self, workers: u8) -> Self {
        self.options.call_options.replicas = Some(workers.clamp(1, REPLICAS_MAX));
        self
    }

    /// Limits how long each task may run, from its start on the executor.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.call_options.timeout_ms = Some(ceil_millis(timeout));
        self
    }

    /// Limits how long the whole call may take.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.options.call_options.deadline_ms = Some(ceil_millis(deadline));
        self
    }

    /// Limits how long each task may wait for a slot. The time counts from when the task's
    /// dependencies have ended and its delay is over.
    pub fn queue_timeout(mut self, timeout: Duration) -> Self {
        self.options.call_options.queue_timeout_ms = Some(ceil_millis(timeout));
        self
    }

    /// Sets how often a task runs again after a panic, a timeout or an `Err`. The default is 0.
    ///
    /// Tasks of a lost worker run again regardless of this option.
    pub fn retries(mut self, retries: u32) -> Self {
        self.options.call_options.retries = Some(retries);
        self
    }

    /// Sets the pause before the first retry. The pause doubles with each retry, up to `max`.
    pub fn backoff(mut self, first: Duration, max: Duration) -> Self {
        self.options.call_options.set_backoff(first, max);
        self
    }

    /// Sets the priority. Among the calls of one user identity, those with a higher priority start
    /// first. The default is 0.
    pub fn priority(mut self, priority: i16) -> Self {
        self.options.call_options.priority = Some(priority);
        self
    }

    /// Sets the resources that each task needs while it runs. The default is one slot.
    pub fn resources(mut self, resources: Resources) -> Self {
        self.options.call_options.resources = Some(CallResources::Owned(resources));
        self
    }

    /// Sets whether a started task may run again after its worker is lost. The default is `true`.
    ///
    /// With `false`, such a task ends as abandoned. A task then never runs twice, so
    /// [`retries`](Self::retries) has no effect.
    pub fn idempotent(mut self, idempotent: bool) -> Self {
        self.options.call_options.idempotent = Some(idempotent);
        self
    }

    /// Sets whether a call that takes far longer than its peers starts again on an idle worker. The
    /// default is `false`.
    ///
    /// The first result counts, and the other copy is cancelled. Both copies run at once, so their
    /// side effects overlap. This option cannot be combined with
    /// [`idempotent(false)`](Self::idempotent).
    pub fn speculate(mut self, speculate: bool) -> Self {
        self.options.call_options.speculate = Some(speculate);
        self
    }

    /// Sets whether the cluster records these tasks for `allhands job ID --timeline` and `--graph`.
    /// The default is `true`. Recording costs a little per range of tasks, and nothing per task.
    pub fn record(mut self, record: bool) -> Self {
        self.options.call_options.record = Some(record);
        self
    }

    /// Adds an environment variable for the tasks.
    pub fn env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.options.env.push((name.into(), value.into()));
        self
    }

    /// Shares files or directories with the tasks. On any worker, tasks see them as they were when
    /// the run began, and what they write there comes back before their results. A file travels
    /// only when a task reads it.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// let convert = |n: u32| std::fs::copy(format!("raw/{n}.csv"), format!("clean/{n}.csv"));
    /// Parallel::new().share(["."]).try_run((0..100).map(delayed(convert)))?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// This is [`files`](Self::files) and [`outputs`](Self::outputs) together. Credentials, `.git`,
    /// Cargo's `target` and virtual environments inside a directory are left out.
    ///
    /// Unless one of the three is named, tasks share the working directory. An empty list turns
    /// that off.
    pub fn share(mut self, paths: impl IntoIterator<Item: Into<PathBuf>>) -> Self {
        self.options.paths.wants_default = false;
        self.options.paths.shared.extend(paths.into_iter().map(|path| expand_home(path.into())));
        self
    }

    /// Adds files or directories that the tasks only read. Tasks open them by their usual paths,
    /// and find the contents that they had when the run began.
    ///
    /// The copies on workers are read-only. Credentials, `.env` and `.git` inside a directory are
    /// not sent.
    pub fn files(mut self, paths: impl IntoIterator<Item: Into<PathBuf>>) -> Self {
        self.options.paths.wants_default = false;
        self.options.paths.files.extend(paths.into_iter().map(|path| expand_home(path.into())));
        self
    }

    /// Adds files or directories that the tasks write. A task's output files reach this program
    /// before the task's result does, even if the worker does not share this program's file system.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// # fn render(frame: u32) -> Vec<u8> { Vec::new() }
    /// std::fs::create_dir_all("frames")?;
    /// let save = |n: u32| std::fs::write(format!("frames/{n}.png"), render(n));
    /// Parallel::new().outputs(["frames"]).try_run((0..100).map(delayed(save)))?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// On a worker without the shared file system, the output directories exist, but contain only
    /// the files that are also listed in [`files`](Self::files).
    pub fn outputs(mut self, paths: impl IntoIterator<Item: Into<PathBuf>>) -> Self {
        self.options.paths.wants_default = false;
        self.options.paths.outputs.extend(paths.into_iter().map(|path| expand_home(path.into())));
        self
    }

    /// Sets the name under which the call is shown. The default is the name of its first function.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.options.name = Some(name.into());
        self
    }

    /// Makes this a named run, which the program resumes when it is started again.
    ///
    /// The restarted program gets the finished results, waits for the calls that are still running,
    /// and runs only the missing or failed calls. On a cluster, calls that were already sent keep
    /// running after the program exits.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// # fn simulate(seed: u64) -> f64 { seed as f64 }
    /// let results = Parallel::new().resume("sweep").run((0..10_000).map(delayed(simulate)))?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// A result is reused only if all of these are unchanged: the build of the program, the
    /// arguments, the context, the working directory, [`env`](Self::env),
    /// [`outputs`](Self::outputs) and the contents of [`files`](Self::files). Equal calls within
    /// one program each get their own result. With `n_jobs(1)` the calls run on the cluster, one at
    /// a time. Inside a task, this option only prints a warning.
    ///
    /// The run reports on standard error how many results it has reused, and how many results of
    /// [other builds](Self::resume_any_build) it has ignored.
    pub fn resume(mut self, name: impl Into<String>) -> Self {
        let name = self.options.resume_name.insert(name.into());
        self.options.name.get_or_insert_with(|| name.clone());
        self
    }

    /// Sets how long the results of a [named run](Self::resume) stay usable after they were
    /// computed. The default is a week. The results are stored in the result cache, which may evict
    /// them sooner when it is full.
    pub fn keep(mut self, time: Duration) -> Self {
        self.options.retention_ms = ceil_millis(time);
        self
    }

    /// Puts the calls into a group, unless a call names its own. The group is shown with the job,
    /// and can be cancelled with [`cancel_group`](Cluster::cancel_group).
    pub fn group(mut self, name: impl Into<String>) -> Self {
        self.options.call_options.group = Some(Cow::Owned(name.into()));
        self
    }

    /// Shows progress on standard error. The default, `0`, shows nothing.
    ///
    /// A terminal gets a bar with the rate and the remaining time. Other outputs get a line every
    /// `10 / n` seconds.
    pub fn verbose(mut self, n: u32) -> Self {
        self.options.verbose = n;
        self
    }

    /// Calls `show` with the progress, at most a few times a second, and once at the end. `show`
    /// runs on the thread that waits for the results.
    pub fn progress(mut self, show: impl Fn(&Progress) + Send + Sync + 'static) -> Self {
        self.options.progress = Some(Arc::new(show));
        self
    }

    /// Runs the calls on `cluster` instead of on [`Cluster::from_env`].
    pub fn on(mut self, cluster: &Cluster) -> Self {
        self.options.cluster = Some(cluster.clone());
        self
    }

    /// Chooses how failed tasks are handled: [`FailFast`](super::FailFast), [`Collect`] or
    /// [`FailAfter`].
    pub fn on_error<N: OnError>(self, mode: N) -> Parallel<N> {
        Parallel { options: self.options, mode }
    }

    /// Collects each task's outcome, but ends the call when `failures` tasks have failed.
    pub fn fail_after(self, failures: u32) -> Parallel<FailAfter> {
        self.on_error(FailAfter(failures))
    }

    /// Returns a copy that collects failures instead of stopping at them.
    pub(super) fn with_collect_mode(&self) -> Parallel<Collect> {
        self.clone().on_error(Collect)
    }
}
