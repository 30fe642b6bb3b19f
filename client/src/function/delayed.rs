//! A call that has not been made: a function's entry and its encoded arguments.
//!
//! Building a call of `fn(u64) -> u64` costs about as much as writing eight bytes: the arguments are stored inline, the
//! function's state is found with one comparison, and nothing is formatted.

mod encoded;
mod first;
mod key;
mod options;
mod patch;
mod validation;

pub(crate) use encoded::Encoded;
pub(crate) use patch::{ParallelOptions, Patch, check_group, check_resources, millis};
pub(crate) use validation::{Validated, Validation};

use std::fmt;
use std::panic::Location;
use std::sync::Arc;

use allhands_common::caching::{CacheKey, Caching};
use allhands_common::execution::Need;
use allhands_common::function::FunctionName;
use allhands_common::policy::Policy;
use allhands_session::arrays::mention;
use allhands_session::promise::named::{self, NamedExecution};
use serde::de::DeserializeOwned;

use crate::cluster::Cluster;
use crate::error::NotInExecutable;
use crate::function::entry::{self, Entry, Marker, NotATask};
use crate::function::into_arg::IntoArgs;
use crate::function::registry::{Cached, Task, known};
use crate::function::{Args, Function, NoCapture, Ret};
use crate::payload::{
    ArgWriter, ArgumentError, Arguments, Codec, DecodeError, EncodeError, decode_received,
    stand_ins_text,
};

/// Turns a function into one that records its calls: `delayed(f)(a, b)` is the call `f(a, b)`, which
/// [`Parallel`](crate::Parallel) can run later.
///
/// `f` is a safe `fn` item or a closure that captures nothing, of up to eight owned serde arguments.
/// It may return a serde value, a `Result`, or a future of either. A `#[task]` function keeps its policy.
///
/// ```
/// use allhands::{Delayed, delayed};
///
/// fn square(n: u64) -> u64 {
///     n * n
/// }
/// let calls: Vec<Delayed<u64>> = (0..10).map(delayed(square)).collect();
/// assert_eq!(calls.len(), 10);
/// ```
///
/// Closures must not capture. `cargo check` reports it, except for moved `Copy` values, which `cargo build` reports.
///
/// A captured value of size zero is not detected. Do not capture proof tokens (CPU features, "initialised" markers):
/// they would be re-created in another process.
#[inline]
#[track_caller]
pub fn delayed<F, A, K>(f: F) -> F::Call<<F::Ret as Ret<K>>::Value>
where
    F: Function<A> + NoCapture,
    A: Args,
    F::Ret: Ret<K>,
{
    known(entry::of::<F, A, K, NotATask>(&f)).set_place(Location::caller());
    f.into_call::<K>()
}

/// Builds a call of `f` from a tuple of arguments. [`IntoArg`](crate::IntoArg) converts each one: a `&str` to a
/// `String`, a slice to a `Vec`.
///
/// ```
/// use allhands::call;
///
/// fn repeat(text: String, times: usize) -> String {
///     text.repeat(times)
/// }
/// let call = call(repeat, ("ab", 3));
/// # let _: allhands::Delayed<String> = call;
/// ```
#[inline]
#[track_caller]
pub fn call<F, A, K, X>(f: F, args: X) -> Delayed<<F::Ret as Ret<K>>::Value>
where
    F: Function<A> + NoCapture,
    A: Args,
    F::Ret: Ret<K>,
    X: IntoArgs<A>,
{
    let entry = entry::of::<F, A, K, NotATask>(&f);
    known(entry).set_place(Location::caller());
    Delayed::given(entry, args, IntoArgs::put_all, IntoArgs::give_all)
}

/// Builds a call of a `#[task]` function. `M` is the marker type that the attribute generated.
#[doc(hidden)]
#[inline]
pub fn task_call<M, F, A, K, X>(f: F, args: X) -> Delayed<<F::Ret as Ret<K>>::Value>
where
    M: Marker,
    F: Function<A> + NoCapture,
    A: Args,
    F::Ret: Ret<K>,
    X: IntoArgs<A>,
{
    let entry = entry::of::<F, A, K, M>(&f);
    Delayed::given(entry, args, IntoArgs::put_all, IntoArgs::give_all)
}

/// A call that has not been made, of a function that returns `R`.
///
/// Nothing runs until the call is passed to [`Parallel`](crate::Parallel). Options set on the call override the
/// function's `#[task]`, which overrides the batch's policy:
///
/// ```
/// # use std::time::Duration;
/// # use allhands::delayed;
/// # fn fetch(id: u32) -> String { id.to_string() }
/// let call = delayed(fetch)(7).retries(3).timeout(Duration::from_secs(30));
/// # let _: allhands::Delayed<String> = call;
/// ```
#[must_use = "a delayed call does nothing until it is run, by `Parallel::run` for example"]
pub struct Delayed<R> {
    entry: &'static Entry,
    arguments: Arguments,
    decode: ResultDecoder<R>,
    extra: Option<Box<Extra>>,
}

/// Rarely used fields of a call, boxed to keep `Delayed` small.
#[derive(Debug, Clone, Default)]
struct Extra {
    patch: Patch,
    error: Option<ArgumentError>,
    /// Arrays that the arguments refer to.
    named: Vec<mention::NamedArray>,
    /// Executions that the arguments depend on or contain.
    needs: Vec<NamedExecution>,
    /// The cluster to submit to, if the call is bound to one.
    cluster: Option<Cluster>,
    /// Decides whether a cached result may be used.
    validation: Option<Validation>,
}

impl<R: DeserializeOwned> Delayed<R> {
    #[inline]
    pub(crate) fn new(
        entry: &'static Entry,
        put: impl Fn(&mut ArgWriter<'_>) -> Result<(), EncodeError>,
    ) -> Self {
        let mut call = Self::unwritten(entry);
        call.write(put, false);
        call
    }

    /// Builds a call that owns `args`. `put` encodes them, but may postpone long ones until the call is sent. `give`
    /// then moves those into the call.
    #[inline]
    pub(crate) fn given<X>(
        entry: &'static Entry,
        args: X,
        put: impl Fn(&X, &mut ArgWriter<'_>) -> Result<(), EncodeError>,
        give: impl FnOnce(X, &ArgWriter<'_>),
    ) -> Self {
        let mut call = Self::unwritten(entry);
        call.write(|writer| put(&args, writer), true);
        if call.arguments.has_once() {
            give(args, &ArgWriter::new(&mut call.arguments));
        }
        call
    }

    #[inline(always)]
    fn unwritten(entry: &'static Entry) -> Self {
        let codec = known(entry).plain_codec().unwrap_or(Codec::Bincode);
        let (arguments, decode) = (Arguments::new(codec), ResultDecoder(decode_received::<R>));
        Self { entry, arguments, decode, extra: None }
    }

    /// Encodes the arguments in their final place: copying freshly written bytes would stall on the stores.
    #[inline(always)]
    fn write(
        &mut self,
        put: impl Fn(&mut ArgWriter<'_>) -> Result<(), EncodeError>,
        is_given: bool,
    ) {
        let known = known(self.entry);
        let is_plain = known.plain_codec().is_some();
        let ((), needs) = named::gather(|| {
            if !is_plain || put(&mut ArgWriter::new(&mut self.arguments)).is_err() {
                first::write(
                    self.entry,
                    known,
                    &put,
                    is_given,
                    &mut self.arguments,
                    &mut self.extra,
                );
            }
        });
        if !needs.is_empty() {
            let waits = known.task().map_or(0, |task| task.wait);
            self.extra.get_or_insert_default().needs = waiting(needs, waits);
        }
        let named = mention::take();
        if !named.is_empty() {
            self.extra.get_or_insert_default().named = named;
        }
    }
}

/// The settings that a `Memory` gives to the calls of one function.
#[derive(Debug)]
pub(crate) struct MemorySettings {
    pub(crate) cluster: Cluster,
    /// `None` if the function's version cannot be determined.
    pub(crate) cached: Option<Arc<Cached>>,
    pub(crate) validation: Option<Validation>,
}

impl<R: DeserializeOwned> Delayed<R> {
    /// Builds a call whose result is cached with the settings in `memory`.
    pub(crate) fn with_memory(
        entry: &'static Entry,
        memory: &MemorySettings,
        put: impl Fn(&mut ArgWriter<'_>) -> Result<(), EncodeError>,
    ) -> Self {
        let mut call = Self::new(entry, &put);
        let extra = call.extra.get_or_insert_default();
        extra.cluster = Some(memory.cluster.clone());
        extra.validation = memory.validation.clone();
        let Some(cached) = &memory.cached else { return call };
        if extra.error.is_none() {
            let named = named::places_of(&extra.needs);
            let write = || key::write(entry, cached, named, &put, &mut call.arguments);
            extra.error = named::gather(write).0.err();
        }
        extra.patch.cached = Some(Arc::clone(cached));
        call
    }
}

/// Makes the call wait for the executions in those arguments whose bit is set in `waits`.
fn waiting(mut needs: Vec<NamedExecution>, waits: u8) -> Vec<NamedExecution> {
    for named in &mut needs {
        if named.need == Need::Handle && waits & 1 << named.place != 0 {
            named.need = Need::End;
        }
    }
    needs
}

/// A call without the type of its result.
#[derive(Debug)]
pub(crate) struct UntypedCall {
    entry: &'static Entry,
    arguments: Arguments,
    extra: Option<Box<Extra>>,
}

impl UntypedCall {
    /// Borrows the call for submitting.
    pub(crate) fn encoded(&self) -> Encoded<'_> {
        let extra = self.extra.as_deref();
        Encoded {
            entry: self.entry,
            arguments: &self.arguments,
            patch: extra.map(|extra| &extra.patch).filter(|patch| !patch.is_empty()),
            named: extra.map_or(&[], |extra| &extra.named),
            needs: extra.map_or(&[], |extra| &extra.needs),
        }
    }
}

impl<R> Delayed<R> {
    /// Erases the type of the result.
    pub(crate) fn into_untyped(self) -> UntypedCall {
        UntypedCall { entry: self.entry, arguments: self.arguments, extra: self.extra }
    }

    /// The cache settings, if the result is cached.
    pub(crate) fn caching(&self) -> Option<&Caching> {
        let at_call = self.extra.as_ref().and_then(|extra| extra.patch.cached.as_deref());
        at_call.or_else(|| known(self.entry).cached()).map(|cached| &cached.caching)
    }

    /// The cache settings, if a cached result may be used: not for `refresh` or recurrent calls.
    pub(crate) fn recalled(&self) -> Option<&Caching> {
        let patch = self.extra.as_ref().map(|extra| &extra.patch);
        let anew = patch.is_some_and(|patch| patch.refresh || patch.recurs.is_some());
        self.caching().filter(|_| !anew)
    }

    #[cold]
    pub(crate) fn patched(mut self, change: impl FnOnce(&mut Patch)) -> Self {
        change(&mut self.extra.get_or_insert_default().patch);
        self
    }

    /// The function's record.
    #[inline]
    pub(crate) const fn entry(&self) -> &'static Entry {
        self.entry
    }

    /// The codec of the arguments and of the outcome.
    #[inline]
    pub(crate) const fn codec(&self) -> Codec {
        self.arguments.codec()
    }

    /// The encoded arguments, one byte string each.
    #[inline]
    pub(crate) fn arguments(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.arguments.iter()
    }

    /// The encoded arguments in their buffer.
    #[inline]
    pub(crate) const fn encoded(&self) -> &Arguments {
        &self.arguments
    }

    /// Takes the error from encoding the arguments. Check it before sending the call: `run` and `submit` return it.
    #[inline]
    pub(crate) fn take_error(&mut self) -> Option<ArgumentError> {
        self.extra.as_mut().and_then(|extra| extra.error.take())
    }

    /// Arrays that the arguments refer to. They must be kept until the call has ended.
    #[inline]
    pub(crate) fn named(&self) -> &[mention::NamedArray] {
        self.extra.as_ref().map_or(&[], |extra| &extra.named)
    }

    /// Executions that the arguments depend on or contain.
    #[inline]
    pub(crate) fn needs(&self) -> &[NamedExecution] {
        self.extra.as_ref().map_or(&[], |extra| &extra.needs)
    }

    /// Takes the cluster that the call is bound to, if any.
    pub(crate) fn take_cluster(&mut self) -> Option<Cluster> {
        self.extra.as_mut()?.cluster.take()
    }

    /// The options set on the call, if any.
    pub(crate) fn patch(&self) -> Option<&Patch> {
        self.extra.as_ref().map(|extra| &extra.patch).filter(|patch| !patch.is_empty())
    }

    /// Applies the `#[task]` options, then the call's options, to the batch's `policy`.
    pub(crate) fn apply_policy(&self, policy: &mut Policy) {
        apply_policy(self.entry, self.patch(), policy);
    }

    /// The function's name between processes.
    ///
    /// # Errors
    /// The function, or a predicate of the call, is not in the executable.
    pub(crate) fn function_name(&self) -> Result<FunctionName, NotInExecutable> {
        function_name(self.entry, self.patch())
    }

    /// The function's display name.
    pub(crate) fn label(&self) -> String {
        self.entry.label()
    }

    /// Formats the arguments for an error message.
    pub(crate) fn debug_text(&self) -> String {
        let stand_ins = self.arguments.stand_ins();
        self.arguments.with_slices(|args| self.entry.text(self.codec(), args, stand_ins))
    }

    /// A decoder for the result that can outlive the call.
    #[inline]
    pub(crate) const fn result_decoder(&self) -> ResultDecoder<R> {
        self.decode
    }

    /// Decodes the result. Also decodes a `Failed` outcome, which holds the whole `Result`.
    pub(crate) fn decode_result(&self, codec: Codec, bytes: &[u8]) -> Result<R, DecodeError> {
        self.decode.decode(codec, bytes)
    }
}

impl<R> fmt::Debug for Delayed<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Delayed({} {})", self.label(), self.debug_text())
    }
}

/// Applies the `#[task]` options, then the call's options, to `policy`.
pub(crate) fn apply_policy(entry: &'static Entry, patch: Option<&Patch>, policy: &mut Policy) {
    let known = known(entry);
    if let Some(task) = known.task() {
        task.policy.apply(policy);
    }
    policy.caching = known.cached().map(|cached| cached.caching.clone());
    if let Some(patch) = patch {
        patch.apply(policy);
    }
}

/// The function's name between processes.
///
/// # Errors
/// The function, or a predicate in `patch`, is not in the executable.
pub(crate) fn function_name(
    entry: &'static Entry,
    patch: Option<&Patch>,
) -> Result<FunctionName, NotInExecutable> {
    let judges = patch.into_iter().flat_map(|patch| [patch.retry_when, patch.recurs]).flatten();
    judges.into_iter().try_for_each(|judge| judge.name().map(drop))?;
    entry.name()
}

/// The parts of a call, for tests and benchmarks that run one by hand.
#[derive(Debug)]
pub struct Parts<'a, R> {
    /// The function.
    pub entry: &'static Entry,
    /// Codec of the arguments and of the result.
    pub codec: Codec,
    /// The arguments.
    pub args: Vec<&'a [u8]>,
    /// The cache key, if the result is cached.
    pub key: Option<CacheKey>,
    /// Reads the result.
    pub decode: fn(Codec, &[u8]) -> Result<R, DecodeError>,
    /// The policy, on top of the default one.
    pub policy: Policy,
    /// The function's display name.
    pub label: String,
    /// The arguments as text.
    pub text: String,
}

/// The parts of a call.
pub fn parts<R>(call: &Delayed<R>) -> Parts<'_, R> {
    let mut policy = Policy::default();
    call.apply_policy(&mut policy);
    Parts {
        entry: call.entry,
        codec: call.codec(),
        args: call.arguments().take(call.arguments.arity()).collect(),
        key: call.arguments.key(),
        decode: call.decode.0,
        policy,
        label: call.label(),
        text: call.debug_text(),
    }
}

/// Reads results of type `R`.
pub(crate) struct ResultDecoder<R>(fn(Codec, &[u8]) -> Result<R, DecodeError>);

impl<R> ResultDecoder<R> {
    /// Reads one result that came over the network.
    pub(crate) fn decode(self, codec: Codec, bytes: &[u8]) -> Result<R, DecodeError> {
        (self.0)(codec, bytes)
    }
}

impl<R> Clone for ResultDecoder<R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<R> Copy for ResultDecoder<R> {}

impl<R> fmt::Debug for ResultDecoder<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ResultDecoder({})", std::any::type_name::<R>())
    }
}

impl Entry {
    /// The function's display name: the task's name, or else its path. A closure also gets its file and line.
    pub(crate) fn label(&'static self) -> String {
        let known = known(self);
        if let Some(task) = known.task() {
            return task.name.to_owned();
        }
        let path = self.type_name();
        match known.place() {
            Some(place) if path.contains("{{closure}}") => {
                format!("{path} ({}:{})", place.file(), place.line())
            }
            _ => path.to_owned(),
        }
    }

    /// Formats encoded arguments in parentheses, without the cache key. `stand_ins` has a bit for each stand-in.
    pub(crate) fn text(&self, codec: Codec, args: &[&[u8]], stand_ins: u8) -> String {
        let args = &args[..args.len().min(usize::from(self.arity()))];
        match stand_ins {
            0 => self.debug_text(codec, args),
            _ => stand_ins_text(args, stand_ins),
        }
    }

    /// The `#[task]` on the function.
    pub(crate) fn task(&'static self) -> Option<&'static Task> {
        known(self).task()
    }
}

#[cfg(test)]
mod tests;
