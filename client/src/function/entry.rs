//! The record of a function in the program, and the name by which other processes find it.
//!
//! Every function that is delayed somewhere has one read-only [`Entry`] in the executable, with its
//! trampoline and type information. The function's name is the record's offset from the ELF header
//! of its module, so it is the same in every process that runs the same executable. A code address
//! would not work as a name: a release build merges functions with equal code.
//!
//! The `unsafe` code here re-creates a function of size zero.
#![expect(unsafe_code, reason = "see each block")]

mod builtin;
pub(crate) mod extension;
#[cfg(not(allhands_threads))]
mod in_executable;
pub(crate) mod in_process;
mod result;

#[cfg(not(allhands_threads))]
use in_executable as names;
#[cfg(allhands_threads)]
use in_process as names;

use std::any::{Any, TypeId, type_name};
use std::future::Future;
use std::marker::PhantomData;
use std::mem::size_of;
use std::ptr::NonNull;
use std::sync::Arc;

use allhands_calls::promise;
use allhands_calls::running::program::{Callable, FutureConstructor};
use allhands_common::function::FunctionName;
use thiserror::Error;

use crate::error::NotInExecutable;
use crate::function::predicate::{self, Predicate, RetryWhen};
use crate::function::registry::{Task, state_of};
use crate::function::{Args, BadArgument, CapturesNothing, Function, NoCapture, Ret, refusals};
use crate::overhead::{self, LoopTask, Stopwatch};
use crate::payload::{ArgWriter, Codec, Echo, format_with_stand_ins};

pub use allhands_calls::running::program::{CallFn, CallFuture, CallStatus};

pub(crate) use builtin::{for_recurrence, identity};
pub(crate) use result::{ResultType, write as write_result};

/// Limit on the name of a result type. Names of generic types can have any length, and are stored
/// in the log.
const RESULT_TYPE_NAME_BYTES_MAX: usize = 256;

/// Starts an `async fn` whose future is `Send`: decodes one byte string per argument, and returns
/// the future unpolled. It does not catch panics.
pub type BeginFn = fn(&'static Entry, Codec, &[&[u8]]) -> CallFuture;

/// Decodes arguments and encodes them again. See [`Args::rewrite`].
type ReencodeFn = fn(Codec, &[&[u8]], u8, &mut ArgWriter<'_>) -> Result<(), BadArgument>;

/// Formats encoded arguments, with the names of their parameters if known.
pub type TextFn = fn(codec: Codec, args: &[&[u8]], parameter_names: &[&str]) -> String;

/// The first bytes of every entry. Checked before an offset is trusted.
const MAGIC: [u8; 16] = *b"\x7fallhands-entry\x01";

/// The static record of one function: its type information, and how to call it with encoded
/// arguments.
#[repr(C)]
pub struct Entry {
    magic: [u8; 16],
    trampoline: CallFn,
    reencode: ReencodeFn,
    /// For each parameter's type, a function that decodes a value and encodes it again.
    pub(crate) argument_round_trips: &'static [Echo],
    pub(crate) result_type: ResultType,
    argument_formatter: TextFn,
    /// The names of the parameters. Empty without `#[task]`.
    parameter_names: &'static [&'static str],
    task: Option<&'static Task>,
    type_name: fn() -> &'static str,
    type_id: fn() -> TypeId,
    arity: u8,
}

impl Entry {
    /// Returns the trampoline, which decodes the arguments, calls the function and encodes the
    /// result.
    pub const fn call(&self) -> CallFn {
        self.trampoline
    }

    /// The number of arguments.
    pub const fn arity(&self) -> u8 {
        self.arity
    }

    /// The function's path, from `std::any::type_name`.
    pub fn type_name(&self) -> &'static str {
        (self.type_name)()
    }

    /// The name of the result type.
    pub fn result_type_name(&self) -> &'static str {
        (self.result_type.name)()
    }

    /// The name of the result type, cut to the length that a batch's spec allows.
    pub(crate) fn truncated_result_type_name(&self) -> &'static str {
        let name = self.result_type_name();
        &name[..name.floor_char_boundary(RESULT_TYPE_NAME_BYTES_MAX)]
    }

    /// Formats encoded arguments in parentheses.
    pub(crate) fn format_values(&self, codec: Codec, args: &[&[u8]]) -> String {
        (self.argument_formatter)(codec, args, self.parameter_names)
    }

    /// The `TypeId` of the function item or closure.
    pub(crate) fn type_id(&self) -> TypeId {
        (self.type_id)()
    }

    /// The `#[task]` that generated this entry. It is `None` for an entry that `delayed` created,
    /// whose task is in the [`registry`](crate::function::registry).
    pub(crate) const fn generating_task(&self) -> Option<&'static Task> {
        self.task
    }

    /// Decodes arguments, and encodes them into `writer`. Skips those whose bit is set in
    /// `skipped`.
    pub(crate) fn reencode_arguments(
        &self,
        codec: Codec,
        args: &[&[u8]],
        skipped: u8,
        writer: &mut ArgWriter<'_>,
    ) -> Result<(), BadArgument> {
        (self.reencode)(codec, args, skipped, writer)
    }

    /// The codec for this function's arguments and results.
    pub(crate) fn codec(&self) -> Codec {
        if extension::function_name(self).is_some() { Codec::Bincode } else { Codec::Described }
    }

    /// The name by which other processes of this program find the function.
    ///
    /// # Errors
    ///
    /// The function does not lie in the executable (a plugin, an extension module, a notebook
    /// cell).
    pub fn name(&'static self) -> Result<FunctionName, NotInExecutable> {
        if let Some(name) = extension::function_name(self) {
            return Ok(name);
        }
        names::name_of(self)
    }

    /// Finds the function with this name.
    ///
    /// # Errors
    ///
    /// This program has no function with that name.
    pub fn resolve(name: FunctionName) -> Result<&'static Self, UnknownFunction> {
        extension::find(name).or_else(|| names::find(name)).ok_or(UnknownFunction { name })
    }
}

impl Entry {
    /// The function's display name: the task's name, or else its path. A closure also gets its file
    /// and line.
    pub(crate) fn label(&'static self) -> String {
        let state = state_of(self);
        if let Some(task) = state.task() {
            return task.name.to_owned();
        }
        let path = self.type_name();
        match state.call_site() {
            Some(place) if path.contains("{{closure}}") => {
                format!("{path} ({}:{})", place.file(), place.line())
            }
            _ => path.to_owned(),
        }
    }

    /// Formats encoded arguments in parentheses, without the cache key. `stand_ins` has a bit for
    /// each argument that is only a placeholder for its value.
    pub(crate) fn arguments_text(&self, codec: Codec, args: &[&[u8]], stand_ins: u8) -> String {
        let args = &args[..args.len().min(usize::from(self.arity()))];
        match stand_ins {
            0 => self.format_values(codec, args),
            _ => format_with_stand_ins(args, stand_ins),
        }
    }

    /// The settings from the function's `#[task]` attribute, if it has one.
    pub(crate) fn task(&'static self) -> Option<&'static Task> {
        state_of(self).task()
    }
}

impl std::fmt::Debug for Entry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Entry({}, {} arguments)", self.type_name(), self.arity)
    }
}

impl Callable for Entry {
    fn entry_point(&self) -> CallFn {
        self.trampoline
    }

    fn future_constructor(&'static self) -> Option<FutureConstructor> {
        let begin = self.task()?.begin?()?;
        Some(Arc::new(move |codec, args| begin(self, codec, args)))
    }

    fn format_arguments(&'static self, codec: Codec, args: &[&[u8]], stand_ins: u8) -> String {
        Self::arguments_text(self, codec, args, stand_ins)
    }

    fn collect_texts(&self, codec: Codec, argument: &[u8], texts: &mut Vec<Vec<u8>>) {
        if codec == Codec::Described {
            crate::payload::collect_texts(argument, texts);
        }
    }
}

/// The prefix of the type name of an `Execution`.
pub(crate) const EXECUTION_TYPE_PREFIX: &str = "allhands::execution::Execution<";

impl promise::Function for Entry {
    fn result_type_name(&self) -> &'static str {
        Self::result_type_name(self)
    }

    fn may_forward(&self) -> bool {
        self.result_type_name().contains(EXECUTION_TYPE_PREFIX)
    }
}

/// The record of the function whose outcome `promise` receives, if this process made the call.
pub(crate) fn for_promise(promise: &promise::Promise) -> Option<&'static Entry> {
    let function: &'static dyn Any = promise.function()?;
    function.downcast_ref()
}

/// The error for a function name that this program does not contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "the worker's copy of the program does not contain the requested function (module {}, \
     offset {:#x}): either the call comes from a different build, or this is a bug in allhands",
    name.module,
    name.offset
)]
pub struct UnknownFunction {
    /// The name that was not found.
    pub name: FunctionName,
}

/// Compile-time information that `#[task]` generates for its function.
pub trait Marker {
    /// The settings from the `#[task]` attribute, or `None` for a plain function.
    const TASK: Option<&'static Task>;
    /// The names of the function's parameters.
    const PARAMETERS: &'static [&'static str];
    /// If `#[task]` wraps the user's function in a closure, the type id and the name of the wrapped
    /// function.
    const WRAPS: Option<WrappedFunction> = None;
    /// Set for the tasks of a loop, whose overhead is measured.
    const LOOP: Option<LoopTask> = None;
    /// Formats the arguments, if their own text would mean little to a user.
    const TEXT: Option<TextFn> = None;
}

/// Functions that return the type id and the name of a wrapped function.
pub(crate) type WrappedFunction = (fn() -> TypeId, fn() -> &'static str);

/// The marker for a function that was passed to `delayed`, where no `#[task]` information is known
/// at compile time.
#[derive(Debug)]
pub(crate) enum NotATask {}

impl Marker for NotATask {
    const TASK: Option<&'static Task> = None;
    const PARAMETERS: &'static [&'static str] = &[];
}

struct TypedEntry<F, A, K, M>(PhantomData<(F, A, K, M)>);

impl<F, A, K, M> TypedEntry<F, A, K, M>
where
    F: Function<A> + CapturesNothing,
    A: Args,
    F::Ret: Ret<K>,
    M: Marker,
{
    const ENTRY: &'static Entry = {
        let (type_id, name): WrappedFunction = match M::WRAPS {
            Some(wrapped) => wrapped,
            None => (typeid::of::<F>, type_name::<F>),
        };
        let () = F::CHECKED;
        &Entry {
            magic: MAGIC,
            trampoline: Self::call,
            reencode: A::rewrite,
            argument_round_trips: A::ECHOES,
            result_type: ResultType::of::<<F::Ret as Ret<K>>::Value>(),
            argument_formatter: match M::TEXT {
                Some(text) => text,
                None => A::text,
            },
            parameter_names: M::PARAMETERS,
            task: M::TASK,
            type_name: name,
            type_id,
            arity: A::ARITY,
        }
    };

    fn call(codec: Codec, args: &[&[u8]], out: &mut Vec<u8>) -> CallStatus {
        let stopwatch = M::LOOP.map(Stopwatch::start);
        let has_key = args.len() > usize::from(A::ARITY);
        let (encoded, start) = (args, out.len());
        let args = match Self::moving(|| A::take(codec, args)) {
            Ok(args) => args,
            Err(BadArgument { position, message }) => {
                return CallStatus::BadArgument { position, message };
            }
        };
        // SAFETY: `F` has size 0 (asserted by `ENTRY`), so any aligned non-null pointer to it is
        // valid. `F` is inhabited, because this code is reached only through `of` and
        // `Function::into_call`, which take a value. `F` is `Copy + Send + Sync`, so creating a
        // value here equals copying one. `delayed` documents the exception: zero-sized tokens that
        // vouch for another process.
        let function: &F = unsafe { NonNull::dangling().as_ref() };
        let value = function.invoke(args).into_value();
        if let Some(message) = refusals::after_task(Self::ENTRY) {
            return CallStatus::Refused { message };
        }

        let cached = has_key.then_some(Self::ENTRY);
        let status = Self::moving(|| result::write(cached, codec, &value, out));
        if let Some(stopwatch) = stopwatch {
            let arguments: usize = encoded.iter().map(|it| it.len()).sum();
            overhead::add_bytes(arguments + out.len().saturating_sub(start));
            stopwatch.stop();
        }
        status
    }

    #[inline]
    fn moving<R>(code: impl FnOnce() -> R) -> R {
        if M::LOOP.is_some() { overhead::moving(code) } else { code() }
    }
}

/// Lets `#[task]` detect whether the future of an `async fn` is `Send`. For a `Send` future,
/// `begin` resolves to the inherent method, and otherwise to [`Stays`]. A trait bound would not
/// work for a recursive `async fn`, because the compiler would check the bound before it knows the
/// future's type.
#[derive(Debug)]
pub struct Begins<F, A, K>(PhantomData<(F, A, K)>);

impl<F, A, K> Begins<F, A, K>
where
    F: Function<A, Ret: Future<Output: Ret<K>>>,
{
    /// Infers the type parameters from a function.
    pub fn of(_function: &F) -> Self {
        Self(PhantomData)
    }
}

/// The fallback for a future that is not `Send`.
pub trait Stays {
    /// Returns `None`, because a future that is not `Send` must stay on one thread.
    fn begin(&self) -> Option<BeginFn>;
}

impl<F, A, K> Stays for Begins<F, A, K> {
    fn begin(&self) -> Option<BeginFn> {
        None
    }
}

impl<F, A, K> Begins<F, A, K>
where
    F: Function<A, Ret: Future<Output: Ret<K>> + Send + 'static> + NoCapture,
    A: Args,
{
    /// Returns the function that starts a call.
    pub fn begin(&self) -> Option<BeginFn> {
        const { assert!(size_of::<F>() == 0, "a task's function must not capture variables") };
        Some(Self::call)
    }

    fn call(entry: &'static Entry, codec: Codec, args: &[&[u8]]) -> CallFuture {
        let cached = (args.len() > usize::from(A::ARITY)).then_some(entry);
        let args = match A::take(codec, args) {
            Ok(args) => args,
            Err(BadArgument { position, message }) => {
                let refused = CallStatus::BadArgument { position, message };
                return Box::pin(std::future::ready((refused, Vec::new())));
            }
        };
        // SAFETY: `F` has size 0 (asserted by `begin`, the only way to this code), so any aligned
        // non-null pointer to it is valid. `F` is inhabited, because `of` was given a value. `F` is
        // `Copy + Send + Sync + 'static`, so creating a value here equals copying one.
        let function: &F = unsafe { NonNull::dangling().as_ref() };
        let future = function.invoke(args);
        Box::pin(async move {
            let value = future.await.into_value();
            if let Some(message) = refusals::after_task(entry) {
                return (CallStatus::Refused { message }, Vec::new());
            }

            let mut out = Vec::new();
            (result::write(cached, codec, &value, &mut out), out)
        })
    }
}

/// Holds the [`Entry`] of the retry predicate `F`, for a task that returns `R`.
struct PredicateEntry<F, R, K>(PhantomData<(F, R, K)>);

impl<R, K, F: RetryWhen<R, K>> PredicateEntry<F, R, K> {
    const ENTRY: &'static Entry = {
        assert!(
            size_of::<F>() == 0,
            "this retry predicate captures a variable, or is a function pointer, so it cannot \
             be sent to a worker: pass a function by its name, or a closure that captures \
             nothing"
        );
        &Entry {
            magic: MAGIC,
            trampoline: Self::call,
            reencode: |_, _, _, _| Ok(()),
            argument_round_trips: &[],
            result_type: ResultType::of::<bool>(),
            argument_formatter: |_, _, _| String::new(),
            parameter_names: &[],
            task: None,
            type_name: type_name::<F>,
            type_id: TypeId::of::<F>,
            arity: 2,
        }
    };

    /// Returns `Done` to retry, `Failed` not to.
    fn call(codec: Codec, strings: &[&[u8]], _: &mut Vec<u8>) -> CallStatus {
        // SAFETY: `F` has size 0 (asserted by `ENTRY`), so any aligned non-null pointer to it is
        // valid. `F` is inhabited, because this code is reached only through `for_predicate`, which
        // takes a value. `F` is `Copy + Send + Sync + 'static`, so creating a value here equals
        // copying one.
        let predicate: &F = unsafe { NonNull::dangling().as_ref() };
        let should_retry =
            predicate::parse_failure(strings).and_then(|judged| predicate.judge(codec, judged));
        match should_retry {
            // A failure that cannot be decoded is retried.
            Some(true) | None => CallStatus::Done,
            Some(false) => CallStatus::Failed,
        }
    }
}

/// Returns the entry by which executors find a retry predicate.
pub(crate) const fn for_predicate<R, F: RetryWhen<R, K>, K>(_predicate: &F) -> Predicate {
    Predicate(PredicateEntry::<F, R, K>::ENTRY)
}

/// Returns the entry of a retry predicate. `#[task]` uses this form, because it knows only the
/// function's declared return type `O`.
pub const fn judge_of_output<O: Ret<L>, L, F: RetryWhen<O::Value, K>, K>(
    predicate: &F,
) -> Predicate {
    for_predicate::<O::Value, F, K>(predicate)
}

/// The entry of `function`.
#[inline]
pub(crate) fn of<F, A, K, M>(_function: &F) -> &'static Entry
where
    F: Function<A> + CapturesNothing,
    A: Args,
    F::Ret: Ret<K>,
    M: Marker,
{
    TypedEntry::<F, A, K, M>::ENTRY
}

/// The entry of functions of type `F`. Used by the plain `fn` that `Function::into_call` returns,
/// which cannot hold a value of `F`.
#[inline]
pub(crate) fn of_type<F, A, K, M>() -> &'static Entry
where
    F: Function<A> + CapturesNothing,
    A: Args,
    F::Ret: Ret<K>,
    M: Marker,
{
    TypedEntry::<F, A, K, M>::ENTRY
}

#[cfg(test)]
mod tests;
