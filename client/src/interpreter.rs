//! Hooks for an interpreter's extension module. Not part of the public API.
//!
//! An extension has two main Rust functions. The first runs individually submitted calls, and has
//! an [alias](Function::alias) for each function of the interpreted language. The second runs the
//! encoded calls of an [`UntypedRun`].

use std::ffi::OsString;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use allhands_calls::arrays::{handles, mapping};
use allhands_calls::context;
use allhands_calls::outputs::collection::Collection;
use allhands_calls::promise::referenced;
use allhands_calls::running::program::{Callable, Program};
use allhands_common::blob::BlobRef;
use allhands_common::codec;
use allhands_common::failure::Cause;
use allhands_common::function::FunctionName;
use allhands_common::id::{BatchId, JobId};
use allhands_common::options::BatchOptions;
use allhands_session::program::{JOB_NAME, SCRIPT};
use allhands_session::{kept_blob, thread};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use allhands_calls::outputs::protection::set_import_path;
pub use allhands_os::exit_status::fail_at_exit;

pub use crate::cluster::disconnect;
pub use crate::env_settings::EnvSettings;
pub use crate::execution::abandon;
pub use crate::execution::reading::{TentativeRead, read_tentatively};
pub use crate::execution::watch::Watch;
pub use crate::function::call::{BatchContext, CallOptions, CallResources};
pub use crate::function::entry::TextFn;
pub use crate::parallel::batch_context::lend as lend_context;
pub use crate::parallel::growth::{
    CHECK_INTERVAL as GROWTH_CHECK_INTERVAL, next_spare_slots, spare_slots_max,
};
pub use crate::parallel::untyped::{
    MapValue, OtherDigest, Part, ReadAhead, UntypedCall, UntypedRun,
};
pub use allhands_calls::inbox::CallNumber;
pub use allhands_calls::running::last_error::{note_failed_call, record_verbatim as note_error};
pub use allhands_calls::running::program::{CallFn, CallStatus, Codec};
pub use allhands_calls::{language, reads};
pub use allhands_common::chain::chain;
pub use allhands_common::options::CacheStep;
pub use allhands_common::policy::Backoff;
pub use allhands_common::wire::report::Exit;
pub use allhands_executor::tasks::{owning_task, retire, set_importing};
pub use allhands_executor::{
    Stopwatch, become_template, coarse_now_ms, is_executor, note_call_time, reads as task_reads,
    store_pieces, workspace,
};
pub use allhands_os::observe;
pub use allhands_os::proc::umask;
pub use allhands_os::variables;
pub use allhands_session::data_plane::trees;
pub use allhands_session::ending::wait_for_calls;
pub use allhands_session::plan::{Plan, exit_with};
pub use allhands_session::program::Script;
pub use allhands_session::warnings;
pub use allhands_store::in_place::Copies;
pub use allhands_store::tree::{Kind as RootKind, Selection, withhold_modules};

use crate::backend::jobs::JobLink;
use crate::cluster::{self, Cluster};
use crate::entry_point::ThisProgram;
use crate::error::{
    Error, PartialOutcomes, Result, RunError, RunFailure, TaskError, TaskErrorKind,
};
use crate::function::call::{ParallelOptions, ceil_millis, find_cached_results};
use crate::function::delayed::Delayed;
use crate::function::entry::{self, Entry, NotATask, extension};
use crate::function::predicate::RetryWhen;
use crate::function::registry::{Task, TaskCaching, Version};
use crate::function::{Args, NoCapture, Value};
use crate::init_check;
use crate::job::{Job, Results};
use crate::parallel::Options;
use crate::payload;
use crate::shared::Shared;
use crate::source::Digest;

/// Attaches to the job of a whole program, whose files go where `collection` allows.
///
/// # Errors
/// As for [`Cluster::job`].
pub fn collect(cluster: &Cluster, job: JobId, collection: Collection) -> Result<Job> {
    Ok(Job::new(JobLink::attach(cluster.link(), job, Some(collection))?))
}

/// Returns a handle on a blob that a job of `cluster` keeps.
///
/// # Errors
/// The cluster is embedded, or this process cannot hold the blob.
pub fn open_kept_blob(cluster: &Cluster, blob: BlobRef) -> Result<Arc<mapping::Mapping>, Cause> {
    let embedded = || Cause::Unlent { message: "an embedded cluster keeps no jobs".into() };
    kept_blob::open(cluster.link().blobs().data_plane().ok_or_else(embedded)?, blob)
}

/// A Rust function of the extension that returns `R`, possibly under another name.
#[derive(Debug)]
pub struct Function<R>(&'static Entry, PhantomData<fn() -> R>);

/// The name and options under which the extension's Rust function stands for a function of the
/// interpreted language.
#[derive(Debug)]
pub struct Alias {
    pub name: String,
    /// A bit for each argument whose executions must end before the task starts.
    pub waits: u8,
    /// How the function's results are cached, or `None` if they are not.
    pub cache: Option<Cache>,
    /// Formats the encoded arguments of a call for display.
    pub format_arguments: TextFn,
}

/// How the results of an [`Alias`] are cached.
#[derive(Debug)]
pub struct Cache {
    pub namespace: String,
    /// A digest of the function's code.
    pub version: u128,
    pub max_age_ms: Option<u64>,
    /// A bit for each argument that is left out of the key.
    pub ignored: u8,
}

impl<R: DeserializeOwned> Function<R> {
    pub fn of<F: crate::Function<A, Ret = R> + NoCapture, A: Args>(function: F) -> Self
    where
        R: Serialize,
    {
        Self(entry::of::<F, A, Value, NotATask>(&function), PhantomData)
    }

    /// Returns this function under another name. The result is never freed. `retry_when` decides
    /// which errors are retried.
    pub fn alias<K>(&self, alias: Alias, retry_when: impl RetryWhen<R, K>) -> Self {
        let retry_when = Some(entry::for_predicate(&retry_when));
        self.with_options(alias, CallOptions { retry_when, ..CallOptions::UNSET })
    }

    /// Like [`Self::alias`], for a function that returns no errors.
    pub fn named(&self, alias: Alias) -> Self {
        self.with_options(alias, CallOptions::UNSET)
    }

    fn with_options(&self, alias: Alias, options: CallOptions) -> Self {
        let Alias { name, waits: wait, cache, format_arguments } = alias;
        let digest = Digest(cache.as_ref().map_or(0, |cache| cache.version));
        let caching = cache.map(|Cache { namespace, max_age_ms, ignored, .. }| TaskCaching {
            version: Version::Digest,
            namespace: namespace.leak(),
            max_age_ms,
            ignored,
        });
        let name = name.leak();
        let task = Task {
            name,
            digest,
            library: None,
            options,
            caching,
            wait,
            path: || "",
            functions: &[],
            begin: None,
        };
        Self(extension::copy_with_task(self.0, task, format_arguments), PhantomData)
    }

    /// Returns a copy of this function with the name, policy and cache keys of `other`. The copy is
    /// never freed.
    pub fn standing_in_for(&self, other: &Self) -> Self {
        Self(extension::copy_named_like(self.0, other.0), PhantomData)
    }

    /// Builds a call of this function, to be submitted alone with `settings`. Its task can read
    /// `context` through [`lend_context`]. A call that a task makes must have none.
    pub fn call(
        &self,
        arguments: &impl Args,
        settings: &Settings,
        context: Option<BatchContext>,
    ) -> Delayed<R> {
        let call = Delayed::new(self.0, |writer| arguments.put(writer));
        call.with_overrides(|patch| {
            patch.parallel_options = Some(Arc::clone(&settings.single_call));
            patch.context = context;
        })
    }

    /// Creates a function that runs `call` on encoded arguments, and formats them with `text`. Its
    /// errors have the same encoding and retry predicate as those of `self`. The new function is
    /// never freed.
    pub fn untyped(&self, call: CallFn, text: TextFn) -> UntypedFunction {
        UntypedFunction(extension::copy_with_trampoline::<UntypedFunction>(self.0, call, text))
    }
}

/// The function of an [`UntypedRun`].
#[derive(Debug, Clone, Copy)]
pub struct UntypedFunction(&'static Entry);

impl UntypedFunction {
    /// Adds a batch of tasks to `run`. The tasks are displayed as `label`, get the additional
    /// `options`, and can read `context` through [`lend_context`].
    ///
    /// # Errors
    /// The context cannot be encoded.
    pub fn part(
        self,
        run: &UntypedRun,
        label: String,
        options: BatchOptions,
        context: &impl Serialize,
    ) -> Result<Part> {
        Ok(run.new_part(self.0, label, options, context)?)
    }
}

/// How calls are run, whether one by one or in an [`UntypedRun`].
#[derive(Debug)]
pub struct Settings {
    options: Options,
    single_call: Arc<ParallelOptions>,
}

impl Settings {
    /// Validates the options. All calls with the same number `call` share one `n_jobs` limit. A
    /// deadline applies to a whole run, or to each call that is submitted alone. Of
    /// `batch_options`, a run takes only the variables: its [parts](UntypedFunction::part) have
    /// their own.
    ///
    /// # Errors
    /// An option is invalid.
    pub fn new(
        call_options: CallOptions,
        batch_options: BatchOptions,
        call: Option<CallNumber>,
    ) -> Result<Self> {
        let mut options = Options::from_call_options(call_options.clone());
        options.env.clone_from(&batch_options.surroundings.variables);
        options.call_number.clone_from(&call);
        let single_call = Arc::new(ParallelOptions::new(call_options, batch_options, call));

        options
            .validate(None)
            .map_err(|reason| RunError::new(reason, PartialOutcomes::default()))?;
        Ok(Self { options, single_call })
    }

    /// Returns a copy of these settings for calls that perform only one `step` of caching, such as
    /// the lookup.
    #[must_use]
    pub fn for_step(&self, step: CacheStep) -> Self {
        let options =
            BatchOptions { cache_step: Some(step), ..self.single_call.batch_options.clone() };
        let single_call = ParallelOptions::new(
            self.options.call_options.clone(),
            options,
            self.options.call_number.clone(),
        );
        Self { options: self.options.clone(), single_call: Arc::new(single_call) }
    }

    /// Opens a run. A run with a `name` can be resumed for the duration `keep`. The interpreter
    /// stores large arguments itself.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub fn open(
        &self,
        name: Option<String>,
        keep: Option<Duration>,
        files: Option<Arc<trees::RunFiles>>,
        ahead: ReadAhead,
    ) -> Result<UntypedRun> {
        let mut options = self.options.clone();
        options.run_files = files;
        options.resume_name = name.clone();
        options.name = name;
        options.max_nbytes = None;
        options.retention_ms = keep.map_or(options.retention_ms, ceil_millis);
        options.pre_dispatch = (!ahead.grows).then_some(ahead.calls).filter(|calls| *calls > 0);
        Ok(UntypedRun::open(&options, ahead)?)
    }
}

/// Encodes a context for single calls. It must be small, and refer to no array.
///
/// # Errors
/// The value cannot be encoded.
pub fn batch_context(value: &impl Serialize) -> Result<BatchContext> {
    let mut bytes = vec![Codec::Bincode.byte()];
    payload::encode(Codec::Bincode, value, &mut bytes).map_err(|source| {
        RunError::new(RunFailure::Context { source }, PartialOutcomes::default())
    })?;
    Ok(BatchContext(bytes.into()))
}

/// Appends `value` to the result of the running task. The cluster retains the arrays and executions
/// that `value` refers to.
///
/// # Errors
/// The value cannot be encoded.
pub fn encode_result(value: &impl Serialize, out: &mut Vec<u8>) -> Result<(), String> {
    referenced::recording(0, || handles::recording(|| payload::encode(Codec::Bincode, value, out)))
        .map_err(|error| error.to_string())
}

/// Reads what [`encode_result`] or [`UntypedCall::with_handles`] has written.
///
/// # Errors
/// The bytes do not decode as a `T`, or an array is unavailable.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    payload::decode(Codec::Bincode, bytes).map_err(|error| error.to_string())
}

/// Like [`Job::results`], but takes a shared reference, so that other threads can use `job` too.
/// Only one thread may read the results at a time.
pub fn results<R: DeserializeOwned>(job: &Job) -> Results<'_, R> {
    job.read_results(|_| true)
}

/// The age in milliseconds of the result that the default cluster has cached for `call`. The result
/// is not fetched, so its files are not restored. A task finds none.
///
/// # Errors
/// The cache does not answer.
pub fn cached_result_age_ms<R>(call: &Delayed<R>) -> Result<Option<u64>> {
    let found = find_cached_results(Vec::from_iter(call.call.arguments.cache_key()), None)?;
    Ok(found.into_iter().flatten().next().map(|result| result.age_ms))
}

/// Whether a single call was cancelled because the session's lease had expired.
pub fn has_expired(error: &TaskError) -> bool {
    let TaskErrorKind::Cluster(error) = error.kind() else { return false };
    error.as_cluster_error().is_some_and(|error| error.is_expiry())
}

/// The batch of the task on this thread.
#[inline]
pub fn batch() -> Option<[u8; 16]> {
    context::current_batch().map(|batch| batch.0)
}

/// Resizes an embedded `cluster`, and waits up to a second until it has at least `slots` slots. A
/// cluster shrinks only when it is idle.
#[expect(clippy::disallowed_methods, reason = "nothing signals a change of slots, and it is rare")]
pub fn resize(cluster: &Cluster, slots: u32) {
    let session = cluster.link().session();
    let begun = std::time::Instant::now();
    session.resize(slots);
    while session.slots() < slots && begun.elapsed() < Duration::from_secs(1) {
        std::thread::sleep(Duration::from_micros(100));
    }
}

/// Whether the default cluster would accept a single call of `bytes` bytes without waiting.
pub fn has_room_for_call(bytes: usize) -> bool {
    cluster::default_cluster()
        .as_ref()
        .is_some_and(|it| it.link().session().has_room_for_call(bytes))
}

/// Tells the default cluster how many single calls were made since the program asked for a result.
pub fn set_burst(calls: usize) {
    if let Some(cluster) = cluster::default_cluster().as_ref() {
        cluster.link().session().set_burst(calls);
    }
}

/// The time that a message takes to the leader of `cluster` and back.
pub fn round_trip(cluster: &Cluster) -> Duration {
    cluster.link().session().round_trip()
}

/// Returns an identifier of the array's storage. Two handles on the same bytes have equal
/// identifiers if both were stored or opened in the same way.
pub fn fingerprint(array: &Shared<[u8]>) -> Vec<u8> {
    let mut bytes = Vec::new();
    // Encoding plain numbers cannot fail.
    _ = codec::encode(&array.location(), &mut bytes);
    bytes
}

/// Registers the extension's three functions, so that other processes can find them. This includes
/// the aliases and the retry predicate of `function`.
pub fn list<R>(function: &Function<R>, other: &Function<R>, untyped: UntypedFunction) {
    let predicate =
        function.0.task().and_then(|task| task.options.retry_when).map(|predicate| predicate.0);
    let first = [entry::identity(), function.0];
    _ = extension::FUNCTIONS
        .set(first.into_iter().chain(predicate).chain([other.0, untyped.0]).collect());
}

/// Like [`list`], for a program that has only this function.
pub fn list_one<R>(function: &Function<R>) {
    _ = extension::FUNCTIONS.set(vec![entry::identity(), function.0]);
}

/// Like [`list`], for a program that has only the function of its runs.
pub fn list_untyped(function: UntypedFunction) {
    _ = extension::FUNCTIONS.set(vec![entry::identity(), function.0]);
}

/// Sets how executors are started. An embedded cluster passes `arguments` to the interpreter. Only
/// the first call counts.
pub fn describe(script: Script, arguments: Vec<String>) {
    _ = SCRIPT.set(script);
    init_check::mark_initialized(|| arguments.into_iter().map(Into::into).collect());
}

/// Names the job of the next session. By default it has the program's name.
pub fn name_job(name: Option<String>) {
    *JOB_NAME.lock() = name;
}

pub use allhands_executor::leave_stacks_to_interpreter;

/// If a worker started this process as an executor, runs tasks on this thread and then returns
/// `true`. Otherwise returns `false` at once.
pub fn enter(hooks: &'static Hooks) -> bool {
    allhands_executor::enter_on_this_thread(hooks)
}

/// The callbacks that an executor needs from its interpreter, besides running calls.
#[derive(Debug)]
pub struct Hooks {
    /// Drops the data that the tasks of a batch have shared, after the batch has ended.
    pub forget: fn([u8; 16]),
    /// Calls the given closure while holding the interpreter's lock.
    pub locked: fn(&mut dyn FnMut()),
    /// The directories of the interpreter and its packages.
    pub installation: fn() -> Vec<PathBuf>,
}

impl Program for Hooks {
    fn find(&self, name: FunctionName) -> Result<&'static dyn Callable, String> {
        ThisProgram.find(name)
    }

    fn forget_arguments(&self, batch: BatchId) {
        ThisProgram.forget_arguments(batch);
        (self.forget)(batch.0);
    }

    fn run_many(&self, tasks: &mut dyn FnMut()) {
        (self.locked)(tasks);
    }

    fn interpreter_directories(&self) -> Option<Vec<PathBuf>> {
        Some((self.installation)())
    }
}

/// Copies `bytes` into a new file of `copies`, and returns an array that maps that file directly.
///
/// # Errors
/// As [`Copies::put`].
pub fn copy(copies: &Copies, bytes: &[u8]) -> Result<Shared<[u8]>> {
    let file = Arc::new(copies.put(bytes).map_err(Error::from_array_error)?);
    Shared::new(mapping::Mapping::from_file_in_place(file)?, 0, &[bytes.len() as u64])
}

/// Creates a [`Plan`], which tells the default cluster how many more tasks the job expects. Returns
/// `None` without a session.
pub fn plan() -> Option<Plan> {
    cluster::default_cluster().as_ref().map(|cluster| cluster.link().session().plan())
}

/// Removes the callbacks of the default cluster, and waits until the output received so far is
/// printed. The session stays open.
pub fn stop_listening() {
    let cluster = cluster::default_cluster().clone();
    if let Some(cluster) = &cluster {
        cluster.link().session().listeners.shut_down();
    }
}

/// Like [`Cluster::from_env`]. A new session with a real cluster gets `lease`.
///
/// # Errors
/// As [`Cluster::from_env`].
pub fn connect(lease: Option<Duration>) -> Result<Cluster> {
    Cluster::from_env_with_lease(lease)
}

/// Connects to what these values of `ALLHANDS_CLUSTER` and `ALLHANDS_IDENTITY` name.
///
/// # Errors
/// As [`Cluster::from_env`].
pub fn connect_to(cluster: OsString, identity: Option<PathBuf>) -> Result<Cluster> {
    Cluster::from_variables(Some(cluster), identity, None)
}

/// Makes `cluster` the default cluster.
pub fn adopt(cluster: Cluster) {
    *cluster::default_cluster() = Some(cluster);
}

/// Call this in the child of a fork. It forgets the parent's session without ending it, so the
/// child can start its own.
pub fn forked() {
    std::mem::forget(cluster::default_cluster().take());
    thread::forget_sessions();
    mapping::clear_after_fork();
}
