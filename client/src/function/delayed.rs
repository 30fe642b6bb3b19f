//! [`Delayed`]: a [`Call`] with the type of its result.
//!
//! Building a call of `fn(u64) -> u64` costs about as much as writing eight bytes: the arguments
//! are stored inline, the function's state is found with one comparison, and nothing is formatted.

mod options;

use std::fmt;
use std::panic::Location;

use allhands_common::caching::CacheKey;
use allhands_common::policy::Policy;
use serde::de::DeserializeOwned;

use crate::function::call::{Call, CallOptions, CallOverrides, CallSource, MemoryCacheSettings};
use crate::function::checks::SerdeArguments;
use crate::function::entry::{self, Entry, Marker, NotATask};
use crate::function::into_arg::IntoArgs;
use crate::function::registry::state_of;
use crate::function::{Args, CapturesNothing, Function, Ret};
use crate::payload::{ArgWriter, Codec, DecodeError, Decoder, EncodeError};

/// Turns a function into one that records its calls: `delayed(f)(a, b)` is the call `f(a, b)`,
/// which [`Parallel`](crate::Parallel) can run later.
///
/// `f` is a safe `fn` item or a closure that captures nothing, of up to eight owned serde
/// arguments. It may return a serde value, a `Result`, or a future of either. A `#[task]` function
/// keeps its policy.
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
/// Closures must not capture. `cargo build` reports it, but `cargo check` misses references and
/// `Copy` values.
///
/// The check cannot detect a captured value of size zero. Do not capture zero-sized tokens that
/// vouch for something, such as a CPU feature or an initialisation: the token would be re-created
/// in another process, where the guarantee may not hold.
#[inline]
#[track_caller]
pub fn delayed<F, A, K>(f: F) -> F::Call<<F::Ret as Ret<K>>::Value>
where
    F: Function<A> + CapturesNothing,
    A: Args,
    F::Ret: Ret<K>,
{
    let () = F::CHECKED;
    state_of(entry::of::<F, A, K, NotATask>(&f)).set_call_site(Location::caller());
    f.into_call::<K>()
}

/// Builds a call of `f` from a tuple of arguments. [`IntoArg`](crate::IntoArg) converts each one: a
/// `&str` to a `String`, a slice to a `Vec`.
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
    F: Function<A> + CapturesNothing,
    A: SerdeArguments<A>,
    F::Ret: Ret<K>,
    A::Then<X>: IntoArgs<A>,
{
    let () = F::CHECKED;
    let entry = entry::of::<F, A, K, NotATask>(&f);
    state_of(entry).set_call_site(Location::caller());
    Delayed::from_owned(entry, A::then(args), IntoArgs::put_all, IntoArgs::give_all)
}

/// Builds a call of a `#[task]` function. `M` is the marker type that the attribute generated.
#[doc(hidden)]
#[inline]
pub fn task_call<M, F, A, K, X>(f: F, args: X) -> Delayed<<F::Ret as Ret<K>>::Value>
where
    M: Marker,
    F: Function<A> + CapturesNothing,
    A: Args,
    F::Ret: Ret<K>,
    X: IntoArgs<A>,
{
    let entry = entry::of::<F, A, K, M>(&f);
    Delayed::from_owned(entry, args, IntoArgs::put_all, IntoArgs::give_all)
}

/// A call that has not been submitted yet. `R` is the function's return type.
///
/// Nothing runs until the call is passed to [`Parallel`](crate::Parallel). Options set on the call
/// override the function's `#[task]`, which overrides the batch's policy:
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
    pub(crate) call: Call,
    pub(crate) decoder: Decoder<R>,
}

impl<R: DeserializeOwned> Delayed<R> {
    #[inline]
    pub(crate) fn new(
        entry: &'static Entry,
        put: impl Fn(&mut ArgWriter<'_>) -> Result<(), EncodeError>,
    ) -> Self {
        let mut delayed = Self::without_arguments(entry);
        delayed.call.encode_arguments(put, false);
        delayed
    }

    /// Builds a call that owns `args`. `put` encodes the arguments, but may postpone large ones
    /// until the call is sent. `give` then moves the postponed arguments into the call.
    #[inline]
    pub(crate) fn from_owned<X>(
        entry: &'static Entry,
        args: X,
        put: impl Fn(&X, &mut ArgWriter<'_>) -> Result<(), EncodeError>,
        give: impl FnOnce(X, &ArgWriter<'_>),
    ) -> Self {
        let mut delayed = Self::without_arguments(entry);
        delayed.call.encode_arguments(|writer| put(&args, writer), true);
        if delayed.call.arguments.has_large_arguments() {
            give(args, &ArgWriter::new(&mut delayed.call.arguments));
        }
        delayed
    }

    /// Builds a call whose result is cached with the settings in `memory`.
    pub(crate) fn with_caching(
        entry: &'static Entry,
        memory: &MemoryCacheSettings,
        put: impl Fn(&mut ArgWriter<'_>) -> Result<(), EncodeError>,
    ) -> Self {
        let mut delayed = Self::new(entry, &put);
        delayed.call.enable_caching(memory, &put);
        delayed
    }

    #[inline(always)]
    fn without_arguments(entry: &'static Entry) -> Self {
        Self { call: Call::new(entry), decoder: Decoder::new() }
    }
}

impl<R> Delayed<R> {
    pub(crate) fn with_overrides(mut self, change: impl FnOnce(&mut CallOverrides)) -> Self {
        change(self.call.overrides_mut());
        self
    }
}

impl<R> fmt::Debug for Delayed<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Delayed({} {})", self.call.entry.label(), self.call.arguments_text())
    }
}

/// The user's iterator of calls, as a [`CallSource`].
pub(crate) struct TypedCallSource<R, I> {
    calls: I,
    has_ended: bool,
    peeked_call: Option<Call>,
    decoder: Option<Decoder<R>>,
}

impl<R, I: Iterator<Item = Delayed<R>>> TypedCallSource<R, I> {
    pub(crate) const fn new(calls: I) -> Self {
        Self { calls, has_ended: false, peeked_call: None, decoder: None }
    }

    /// The decoder of the results. The decoder comes from a call, so this method may peek at the
    /// iterator's first call.
    #[inline]
    pub(crate) fn decoder(&mut self) -> Decoder<R> {
        if self.decoder.is_none() {
            self.peeked_call = self.next();
        }
        self.decoder.unwrap_or(Decoder::PLACEHOLDER)
    }

    pub(crate) const fn calls_mut(&mut self) -> &mut I {
        &mut self.calls
    }
}

impl<R, I: Iterator<Item = Delayed<R>>> CallSource for TypedCallSource<R, I> {
    fn next(&mut self) -> Option<Call> {
        if self.peeked_call.is_some() || self.has_ended {
            return self.peeked_call.take();
        }
        let next = self.calls.next();
        self.has_ended = next.is_none();
        let Delayed { call, decoder } = next?;
        self.decoder = Some(decoder);
        Some(call)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let (least, most) = if self.has_ended { (0, Some(0)) } else { self.calls.size_hint() };
        let peeked = usize::from(self.peeked_call.is_some());
        (least.saturating_add(peeked), most.and_then(|most| most.checked_add(peeked)))
    }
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
    /// The call's policy, with defaults for the options that it does not set.
    pub policy: Policy,
    /// The function's display name.
    pub label: String,
    /// The arguments as text.
    pub text: String,
}

/// Exposes the internals of a call to tests and benchmarks.
pub fn parts<R>(delayed: &Delayed<R>) -> Parts<'_, R> {
    let call = &delayed.call;
    let policy = call.policy(&CallOptions::UNSET);
    Parts {
        entry: call.entry,
        codec: call.codec(),
        args: call.arguments.iter().take(call.arguments.arity()).collect(),
        key: call.arguments.cache_key(),
        decode: delayed.decoder.0,
        policy,
        label: call.entry.label(),
        text: call.arguments_text(),
    }
}

#[cfg(test)]
mod tests;
