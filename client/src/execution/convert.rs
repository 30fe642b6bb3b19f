//! Passes executions as arguments. A parameter of type `T` accepts an `Execution<T>`, an
//! `Execution<Result<T, E>>` or an `Execution<Execution<T>>`. A `Vec` or slice parameter accepts
//! several executions.
//!
//! If the parameter is a plain value, the call carries a placeholder (a stand-in) for it. The
//! cluster starts the task once the execution has ended, and the executor replaces the placeholder
//! by applying a [`Conversion`] to the outcome. If the parameter is itself an `Execution`, the call
//! carries the handle, and the task starts without waiting.

use std::any::type_name;
use std::marker::PhantomData;
use std::sync::Arc;

use allhands_calls::promise::Promise;
use allhands_calls::promise::referenced;
use allhands_common::execution::{ArgumentRecipe, DependencyKind};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::type_probe::{self, TypeKind};
use super::{Execution, UntypedExecution, cache_hit, fill};
use crate::function::Arg;
use crate::function::entry::Entry;
use crate::function::into_arg::IntoArg;
use crate::payload::{ArgWriter, EncodeError};
use crate::task_ref::Slice;

/// Builds an argument from the outcomes of other tasks. Executors find each conversion through its
/// [`Entry`], as they find user functions.
pub(crate) trait Conversion: 'static {
    /// The type of each outcome.
    type Reads: Serialize + DeserializeOwned + 'static;
    /// The type of the parameter.
    type Writes: Serialize + DeserializeOwned + 'static;
    /// Whether the single outcome's bytes can be used as the argument unchanged.
    const PLAIN: bool;

    /// Builds the argument.
    ///
    /// # Errors
    /// The number of outcomes is wrong, or one of them is an unexpected `Err`.
    fn convert(read: Vec<Self::Reads>) -> Result<Self::Writes, String>;
}

/// Holds the [`Entry`] by which executors find the conversion `C`.
struct ConversionEntry<C>(PhantomData<C>);

impl<C: Conversion> ConversionEntry<C> {
    const ENTRY: &'static Entry = &Entry::builtin::<C, C::Writes>(fill::convert_outcomes::<C>);
}

/// Passes the value of one outcome unchanged.
struct Same<T>(PhantomData<T>);
/// Passes the `Ok` value of one outcome.
struct OkOf<T, E>(PhantomData<(T, E)>);
/// Passes the `Vec` of one outcome to a slice parameter.
struct Lent<T>(PhantomData<T>);
/// Passes the `Ok` value of one outcome to a slice parameter.
struct OkLent<T, E>(PhantomData<(T, E)>);
/// Passes the values of several outcomes as a `Vec`.
struct Many<T>(PhantomData<T>);
/// Passes the values of several outcomes to a slice parameter.
struct ManyLent<T>(PhantomData<T>);
/// Passes the `Ok` values of several outcomes as a `Vec`.
struct OkMany<T, E>(PhantomData<(T, E)>);
/// Passes the `Ok` values of several outcomes to a slice parameter.
struct OkManyLent<T, E>(PhantomData<(T, E)>);

fn one<T>(read: Vec<T>) -> Result<T, String> {
    let outcomes = read.len();
    let mut read = read.into_iter();
    match (read.next(), outcomes) {
        (Some(one), 1) => Ok(one),
        _ => Err(format!(
            "this argument takes the result of exactly one task, but received {outcomes} \
             results; this is a bug in allhands"
        )),
    }
}

fn ok<T, E>(read: Vec<Result<T, E>>) -> Result<T, String> {
    require_ok(one(read)?)
}

fn all_ok<T, E>(read: Vec<Result<T, E>>) -> Result<Vec<T>, String> {
    read.into_iter().map(require_ok).collect()
}

fn require_ok<T, E>(read: Result<T, E>) -> Result<T, String> {
    read.map_err(|_| {
        "this argument needs the `Ok` value of another task, but that task returned an error"
            .to_owned()
    })
}

macro_rules! conversions {
    ($([$($generic:ident),*] $name:ty: $reads:ty => $writes:ty, $plain:literal, $make:expr;)*) => {$(
        impl<$($generic: Arg),*> Conversion for $name {
            type Reads = $reads;
            type Writes = $writes;
            const PLAIN: bool = $plain;

            fn convert(read: Vec<$reads>) -> Result<$writes, String> {
                $make(read)
            }
        }
    )*};
}

conversions! {
    [T] Same<T>: T => T, true, one;
    [T, E] OkOf<T, E>: Result<T, E> => T, false, ok;
    [T] Lent<T>: Vec<T> => Slice<T>, true, |read| one(read).map(Slice::from);
    [T, E] OkLent<T, E>: Result<Vec<T>, E> => Slice<T>, false, |read| ok(read).map(Slice::from);
    [T] Many<T>: T => Vec<T>, false, Ok;
    [T] ManyLent<T>: T => Slice<T>, false, |read| Ok(Slice::from(read));
    [T, E] OkMany<T, E>: Result<T, E> => Vec<T>, false, all_ok;
    [T, E] OkManyLent<T, E>: Result<T, E> => Slice<T>, false, |read| all_ok(read).map(Slice::from);
}

/// Writes the next argument, which `C` builds from the outcomes of `promises`.
fn put<'a, C: Conversion>(
    writer: &mut ArgWriter<'_>,
    promises: impl Iterator<Item = &'a Arc<Promise>> + Clone,
    need: DependencyKind,
) -> Result<(), EncodeError> {
    let refused = |cause: &str| EncodeError::new(type_name::<C::Writes>(), &cause);
    match type_probe::classify::<C::Reads>() {
        TypeKind::Value => {}
        // The task returns another execution, and the parameter takes that inner execution. Pass a
        // handle that resolves to it later, so that nothing waits now.
        TypeKind::Execution => {
            let handle =
                |promise| Execution::from_untyped(UntypedExecution::for_final_outcome(promise));
            let handles: Vec<Execution<()>> = promises.map(handle).collect();
            return match &handles[..] {
                [only] if C::PLAIN => writer.put(only),
                all => writer.put(all),
            };
        }
        TypeKind::ResultOfExecution => {
            return Err(refused(
                "an execution that returns `Result<Execution<T>, E>` needs a parameter of type \
                 `T`: change the parameter's type, or pass `execution.result()?`",
            ));
        }
    }
    // Local cache hits are passed by value, so later changes of the cache do not matter.
    if let Some(Ok(value)) = cache_hit::cached_values(promises.clone()).map(C::convert) {
        return writer.put(&value);
    }
    let builder =
        ConversionEntry::<C>::ENTRY.name().map_err(|error| refused(&error.to_string()))?;
    let place = writer.position();
    let task_ids = promises.map(|promise| {
        referenced::record_dependency(promise, need, place);
        promise.awaited().task
    });
    let tasks = task_ids.collect();
    writer.put_stand_in(ArgumentRecipe { builder, is_passthrough: C::PLAIN, tasks })
}

macro_rules! of_one {
    ($([$($generic:ident),*] $from:ty => $to:ty: $conversion:ty, $need:ident;)*) => {$(
        #[diagnostic::do_not_recommend]
        impl<$($generic: Arg),*> IntoArg<$to> for &Execution<$from> {
            fn put(&self, writer: &mut ArgWriter<'_>) -> Result<(), EncodeError> {
                put::<$conversion>(writer, std::iter::once(self.untyped.dependency_promise()), DependencyKind::$need)
            }
        }

        #[diagnostic::do_not_recommend]
        impl<$($generic: Arg),*> IntoArg<$to> for Execution<$from> {
            fn put(&self, writer: &mut ArgWriter<'_>) -> Result<(), EncodeError> {
                put::<$conversion>(writer, std::iter::once(self.untyped.dependency_promise()), DependencyKind::$need)
            }
        }
    )*};
}

of_one! {
    // If `T` is a `Result`, its `Err` is passed on as a value.
    [T] T => T: Same<T>, ValueOrErr;
    [T, E] Result<T, E> => T: OkOf<T, E>, Value;
    [T] Execution<T> => T: Same<T>, ValueOrErr;
    [T, E] Result<Execution<T>, E> => T: Same<T>, Value;
    [T, E] Execution<Result<T, E>> => T: OkOf<T, E>, Value;
    [T, E, E2] Result<Execution<Result<T, E>>, E2> => T: OkOf<T, E>, Value;
    [T] Vec<T> => Slice<T>: Lent<T>, ValueOrErr;
    [T, E] Result<Vec<T>, E> => Slice<T>: OkLent<T, E>, Value;
}

macro_rules! of_many {
    ($([$($generic:ident),*] $from:ty => $to:ty: $conversion:ty, $need:ident;)*) => {$(
        #[diagnostic::do_not_recommend]
        impl<$($generic: Arg),*> IntoArg<$to> for $from {
            fn put(&self, writer: &mut ArgWriter<'_>) -> Result<(), EncodeError> {
                put::<$conversion>(writer, self.iter().map(|one| one.untyped.dependency_promise()), DependencyKind::$need)
            }
        }
    )*};
}

of_many! {
    [T] &[Execution<T>] => Vec<T>: Many<T>, ValueOrErr;
    [T] &Vec<Execution<T>> => Vec<T>: Many<T>, ValueOrErr;
    [T] &[Execution<T>] => Slice<T>: ManyLent<T>, ValueOrErr;
    [T] &Vec<Execution<T>> => Slice<T>: ManyLent<T>, ValueOrErr;
    [T, E] &[Execution<Result<T, E>>] => Vec<T>: OkMany<T, E>, Value;
    [T, E] &Vec<Execution<Result<T, E>>> => Vec<T>: OkMany<T, E>, Value;
    [T, E] &[Execution<Result<T, E>>] => Slice<T>: OkManyLent<T, E>, Value;
    [T, E] &Vec<Execution<Result<T, E>>> => Slice<T>: OkManyLent<T, E>, Value;
}

/// Passes the handle instead of the value. The receiving task fetches the outcome itself.
#[diagnostic::do_not_recommend]
impl<T> IntoArg<Execution<T>> for &Execution<T>
where
    Execution<T>: Serialize + for<'de> Deserialize<'de>,
{
    fn put(&self, writer: &mut ArgWriter<'_>) -> Result<(), EncodeError> {
        writer.put(*self)
    }
}

#[cfg(test)]
mod tests;
