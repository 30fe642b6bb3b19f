//! The functions, arguments and results that `delayed` accepts.
//!
//! The bounds are split over several traits, so that a compiler error names the part at fault.
//! [`Function`] requires only `Fn`. [`Args`] and [`Arg`] check each argument, [`Ret`] checks the
//! result, and [`CapturesNothing`] checks a closure's captures. The compiler infers the marker
//! types `A` and `K`.

pub(crate) mod call;
pub(crate) mod checks;
pub(crate) mod delayed;
pub(crate) mod entry;
pub(crate) mod into_arg;
pub(crate) mod items;
pub(crate) mod predicate;
pub(crate) mod refusals;
pub(crate) mod registry;

use std::error::Error;
use std::future::Future;
use std::ops::Deref;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::delayed::Delayed;
use self::entry::NotATask;
use crate::failure::{Failure, OpaqueError};

pub use crate::payload::Arg;
use crate::payload::{
    ArgWriter, Codec, Echo, EncodeError, arguments_text, echo, read_argument, value_text,
};

/// A function of arguments `A`: a safe `fn` item, or a closure that captures nothing.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be passed to `delayed`",
    label = "not a safe function of at most eight owned arguments",
    note = "`delayed` takes safe `fn` items and closures that capture nothing, of up to eight owned \
            arguments",
    note = "for `unsafe fn` and `extern \"C\" fn` wrap the call in a closure; for parameters such \
            as `&str` write `delayed(|s: String| f(&s))`, or put `#[allhands::task]` on the function"
)]
pub trait Function<A> {
    /// The return type.
    type Ret;

    /// A plain `fn` that takes the same arguments and returns a `Delayed<V>`.
    type Call<V>;

    /// Calls the function.
    #[doc(hidden)]
    fn invoke(&self, args: A) -> Self::Ret;

    /// Returns a function that takes the same arguments, and builds a `Delayed` from them.
    #[doc(hidden)]
    fn into_call<K>(self) -> Self::Call<<Self::Ret as Ret<K>>::Value>
    where
        Self: CapturesNothing,
        A: Args,
        Self::Ret: Ret<K>;
}

/// A function that holds no data, and so can be re-created in another process.
///
/// It need not be `'static`: that bound would make the compiler suggest `move` for a borrowed
/// variable, which does not help.
#[diagnostic::on_unimplemented(
    message = "`{Self}` captures its environment: a task cannot, because it runs in another process",
    label = "captures a variable",
    note = "pass what the closure needs as an argument, or use a loop: \
         `items.into_dist_iter().map(capture!([value] |item| …))`"
)]
pub trait CapturesNothing: Copy + Send + Sync {
    /// Fails the build if the function holds data. The compiler reports the error at the first call
    /// that uses this constant.
    #[doc(hidden)]
    const CHECKED: () = assert!(
        size_of::<Self>() == 0,
        "this closure captures a variable, or is a function pointer. A task runs in another \
         process, so `move` does not help: pass what it needs as an argument, or use a loop: \
         `items.into_dist_iter().map(capture!([value] |item| …))`"
    );
}

#[diagnostic::do_not_recommend]
impl<F: Copy + Send + Sync> CapturesNothing for F {}

/// A function that [captures nothing](CapturesNothing), and is `'static`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` captures its environment: a task cannot, because it runs in another process",
    label = "captures a variable",
    note = "pass what the closure needs as an argument"
)]
pub trait NoCapture: CapturesNothing + 'static {}

#[diagnostic::do_not_recommend]
impl<F: CapturesNothing + 'static> NoCapture for F {}

/// All arguments of a function, as a tuple.
pub trait Args: Sized {
    /// The number of arguments.
    #[doc(hidden)]
    const ARITY: u8;

    /// Encodes the arguments, one byte string each.
    #[doc(hidden)]
    fn put(&self, writer: &mut ArgWriter<'_>) -> Result<(), EncodeError>;

    /// Moves into the call any large arguments that `put` left to be encoded later.
    #[doc(hidden)]
    fn give(self, writer: &ArgWriter<'_>);

    /// For each argument's type, a function that decodes a value and encodes it again.
    #[doc(hidden)]
    const ECHOES: &'static [Echo];

    /// Decodes the arguments, and encodes them into the writer `again`. Skips those whose bit is
    /// set in `skipped`.
    #[doc(hidden)]
    fn rewrite(
        codec: Codec,
        args: &[&[u8]],
        skipped: u8,
        again: &mut ArgWriter<'_>,
    ) -> Result<(), BadArgument>;

    /// Formats the arguments in parentheses, each with its name if `names` has one.
    #[doc(hidden)]
    fn text(codec: Codec, args: &[&[u8]], names: &[&str]) -> String;

    /// Decodes the arguments. Ignores a trailing cache key.
    #[doc(hidden)]
    fn take(codec: Codec, args: &[&[u8]]) -> Result<Self, BadArgument>;

    /// A boxed function of these arguments: `Box<dyn Fn(A, B) -> R>`.
    type Taker<R: 'static>;

    /// Wraps `make`, which takes a tuple, in a function that takes separate arguments.
    #[doc(hidden)]
    fn taker<R: 'static>(make: impl Fn(Self) -> R + Send + Sync + 'static) -> Self::Taker<R>;
}

/// An argument that could not be read in the executor.
#[doc(hidden)]
#[derive(Debug)]
pub struct BadArgument {
    /// The argument's index, from 0.
    pub position: u8,
    pub message: String,
}

/// A type that a task may return: a serde value ([`Value`]), a `Result` whose error is not a serde
/// type ([`Opaque`], [`Holding`]), or a future of either ([`Async`]). `K` selects the case, and is
/// inferred.
#[diagnostic::on_unimplemented(
    message = "a task cannot return `{Self}`",
    label = "not a serde type",
    note = "derive `serde::Serialize` and `serde::Deserialize`, or enable the feature `serde` of \
         the type's crate. A result must not borrow",
    note = "for an error type without serde return `Result<T, allhands::Failure>` or `anyhow::Result<T>` \
            (`?` converts), or implement `allhands::OpaqueError` for it with \
            `fn into_failure(self) -> allhands::Failure {{ self.into() }}`"
)]
pub trait Ret<K> {
    /// The type that the caller receives.
    type Value: Serialize + DeserializeOwned;

    /// Converts the result to a serde type. Blocks on a future.
    #[doc(hidden)]
    fn into_value(self) -> Self::Value;
}

/// Marks a result that is a serde type.
#[derive(Debug)]
pub enum Value {}

/// Marks a `Result` whose error is an [`OpaqueError`].
#[derive(Debug)]
pub enum Opaque {}

/// Marks a `Result` whose error wraps any other error: `anyhow::Error`, `eyre::Report`.
#[derive(Debug)]
pub enum Holding {}

/// Marks a future of a result of kind `K`.
#[derive(Debug)]
pub struct Async<K>(std::marker::PhantomData<K>);

/// An alias of `Deserialize` whose name is a message to the user. For a result such as
/// `&'static str`, the compiler reports a lifetime error that no attribute can reword, but the
/// error does print this trait's name.
#[doc(hidden)]
#[expect(non_camel_case_types, reason = "it is read as a sentence")]
pub trait a_result_cannot_borrow_so_return_String_in_place_of_str<'de>: Deserialize<'de> {}

#[diagnostic::do_not_recommend]
impl<'de, T: Deserialize<'de>> a_result_cannot_borrow_so_return_String_in_place_of_str<'de> for T {}

#[diagnostic::do_not_recommend]
impl<R> Ret<Value> for R
where
    R: Serialize + for<'de> a_result_cannot_borrow_so_return_String_in_place_of_str<'de>,
{
    type Value = R;

    #[inline]
    fn into_value(self) -> R {
        self
    }
}

#[diagnostic::do_not_recommend]
impl<T, E: OpaqueError> Ret<Opaque> for Result<T, E>
where
    T: Serialize + for<'de> a_result_cannot_borrow_so_return_String_in_place_of_str<'de>,
{
    type Value = Result<T, Failure>;

    fn into_value(self) -> Result<T, Failure> {
        self.map_err(OpaqueError::into_failure)
    }
}

// The bound `Into<Box<dyn Error>>` excludes `Box<dyn Error + Send + Sync>`. That type is already an
// `OpaqueError`, so matching it here too would be ambiguous.
#[diagnostic::do_not_recommend]
impl<T, E> Ret<Holding> for Result<T, E>
where
    T: Serialize + for<'de> a_result_cannot_borrow_so_return_String_in_place_of_str<'de>,
    E: Deref<Target = dyn Error + Send + Sync> + Into<Box<dyn Error>>,
{
    type Value = Result<T, Failure>;

    fn into_value(self) -> Result<T, Failure> {
        self.map_err(|error| Failure::from_error(&*error))
    }
}

#[diagnostic::do_not_recommend]
impl<F: Future<Output: Ret<K>>, K> Ret<Async<K>> for F {
    type Value = <F::Output as Ret<K>>::Value;

    fn into_value(self) -> Self::Value {
        crate::backend::task::block_on(self).into_value()
    }
}

#[inline]
fn decode_argument<T: Arg>(
    codec: Codec,
    args: &[&[u8]],
    position: usize,
) -> Result<T, BadArgument> {
    match read_argument(codec, args[position]) {
        Ok(value) => Ok(value),
        Err(error) => Err(BadArgument { position: position as u8, message: error.to_string() }),
    }
}

/// Whether `args` has fewer than `wanted` elements. An extra element is allowed, because the cache
/// key follows the arguments.
#[inline]
const fn are_too_few(args: &[&[u8]], wanted: usize) -> bool {
    args.len() < wanted
}

fn reencode(
    writer: &mut ArgWriter<'_>,
    value: crate::payload::EncodeFn<'_>,
    position: u8,
) -> Result<(), BadArgument> {
    let written = writer.put_encoded(value, 0, "");
    written.map_err(|error| BadArgument { position, message: error.to_string() })
}

#[cold]
fn wrong_count(wanted: u8, got: usize) -> BadArgument {
    let position = u8::try_from(got).unwrap_or(u8::MAX).min(wanted);
    BadArgument {
        position,
        message: format!("wrong number of arguments: expected {wanted}, got {got}"),
    }
}

macro_rules! arities {
    ($($arity:literal: $($T:ident $t:ident $place:tt),*;)*) => {$(
        impl<$($T: Arg),*> Args for ($($T,)*) {
            const ARITY: u8 = $arity;

            #[inline]
            fn put(&self, _writer: &mut ArgWriter<'_>) -> Result<(), EncodeError> {
                _writer.set_next_moved(true);
                $(_writer.put_owned(&self.$place)?;)*
                Ok(())
            }

            fn give(self, _writer: &ArgWriter<'_>) {
                $(_writer.move_in($place, self.$place);)*
            }

            const ECHOES: &'static [Echo] = &[$(echo::<$T>),*];

            fn rewrite(
                _codec: Codec,
                args: &[&[u8]],
                _skipped: u8,
                _again: &mut ArgWriter<'_>,
            ) -> Result<(), BadArgument> {
                if args.len() != $arity {
                    return Err(wrong_count($arity, args.len()));
                }
                $(if _skipped & 1 << $place == 0 {
                    let value = decode_argument::<$T>(_codec, args, $place)?;
                    reencode(_again, &crate::payload::encoder(&value), $place)?;
                })*
                Ok(())
            }

            fn text(_codec: Codec, _args: &[&[u8]], names: &[&str]) -> String {
                arguments_text(&mut [$(value_text::<$T>(_codec, _args, $place)),*], names)
            }

            #[inline]
            fn take(_codec: Codec, args: &[&[u8]]) -> Result<Self, BadArgument> {
                if are_too_few(args, $arity) {
                    return Err(wrong_count($arity, args.len()));
                }
                Ok(($(decode_argument(_codec, args, $place)?,)*))
            }

            type Taker<R: 'static> = Box<dyn Fn($($T),*) -> R + Send + Sync>;

            fn taker<R: 'static>(
                make: impl Fn(Self) -> R + Send + Sync + 'static,
            ) -> Self::Taker<R> {
                Box::new(move |$($t),*| make(($($t,)*)))
            }
        }

        #[diagnostic::do_not_recommend]
        impl<Fun, Out, $($T),*> Function<($($T,)*)> for Fun
        where
            Fun: Fn($($T),*) -> Out,
        {
            type Ret = Out;
            type Call<V> = fn($($T),*) -> Delayed<V>;

            #[inline]
            fn invoke(&self, ($($t,)*): ($($T,)*)) -> Out {
                self($($t),*)
            }

            #[inline]
            fn into_call<K>(self) -> fn($($T),*) -> Delayed<Out::Value>
            where
                Self: CapturesNothing,
                ($($T,)*): Args,
                Out: Ret<K>,
            {
                |$($t),*| {
                    let args = ($($t,)*);
                    let entry = entry::of_type::<Fun, ($($T,)*), K, NotATask>();
                    Delayed::from_owned(entry, args, Args::put, Args::give)
                }
            }
        }
    )*};
}

arities! {
    0: ;
    1: A a 0;
    2: A a 0, B b 1;
    3: A a 0, B b 1, C c 2;
    4: A a 0, B b 1, C c 2, D d 3;
    5: A a 0, B b 1, C c 2, D d 3, E e 4;
    6: A a 0, B b 1, C c 2, D d 3, E e 4, G g 5;
    7: A a 0, B b 1, C c 2, D d 3, E e 4, G g 5, H h 6;
    8: A a 0, B b 1, C c 2, D d 3, E e 4, G g 5, H h 6, I i 7;
}
