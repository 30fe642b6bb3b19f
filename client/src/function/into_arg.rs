//! Conversions from a caller's values to the parameters of a `#[task]` function.
//!
//! To keep type inference working, conversions start from references and arrays. A conversion
//! between two owned `Vec` types would make `vec![]` ambiguous for every `Vec` parameter, and a
//! conversion such as `u32` into `u64` would make every integer literal ambiguous.

use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::function::{Arg, Args};
use crate::payload::{ArgWriter, EncodeError};
use crate::task_ref::Slice;

/// A value that can be passed for a parameter of type `T`.
///
/// The argument is encoded directly from the borrow: a slice is not copied into a `Vec` first.
/// `put` takes a reference because the arguments of a cached call are encoded a second time, for
/// the cache key.
#[diagnostic::on_unimplemented(
    message = "cannot pass `{Self}` as a task argument of type `{T}`",
    label = "expected `{T}`, or an `&Execution<{T}>`",
    note = "an argument must be owned and implement `serde::Serialize` and `serde::Deserialize`; \
         numbers are not converted",
    note = "to pass a shared array, declare the parameter as `&Shared<[T]>`; passing `&*array` \
         would copy the array into each call"
)]
pub trait IntoArg<T> {
    /// Whether [`give`](Self::give) moves the value into the call, which allows `put` to postpone
    /// the encoding.
    #[doc(hidden)]
    const GIVES: bool = false;

    /// Encodes the value as the next argument.
    ///
    /// # Errors
    ///
    /// The value cannot be encoded.
    fn put(&self, writer: &mut ArgWriter<'_>) -> Result<(), EncodeError>;

    /// Moves the value into the call, if `put` has postponed its encoding.
    #[doc(hidden)]
    fn give(self, _writer: &ArgWriter<'_>, _place: usize)
    where
        Self: Sized,
    {
    }
}

macro_rules! owned_conversions {
    ($($from:ty => $to:ty;)*) => {$(
        #[diagnostic::do_not_recommend]
        impl<T: Arg> IntoArg<$to> for $from {
            const GIVES: bool = true;

            #[inline]
            fn put(&self, writer: &mut ArgWriter<'_>) -> Result<(), EncodeError> {
                writer.put_owned(self)
            }

            fn give(self, writer: &ArgWriter<'_>, place: usize) {
                writer.move_in(place, self);
            }
        }
    )*};
}

owned_conversions! {
    T => T;
    Vec<T> => Slice<T>;
}

macro_rules! slice_conversions {
    ($([$($generics:tt)*] $from:ty => $to:ty;)*) => {$(
        #[diagnostic::do_not_recommend]
        impl<$($generics)*> IntoArg<$to> for $from {
            #[inline]
            fn put(&self, writer: &mut ArgWriter<'_>) -> Result<(), EncodeError> {
                writer.put(&self[..])
            }
        }
    )*};
}

slice_conversions! {
    [] &str => String;
    [] &String => String;
    [T: Serialize] &[T] => Vec<T>;
    [T: Serialize] &Vec<T> => Vec<T>;
    [T: Serialize, const N: usize] &[T; N] => Vec<T>;
    [T: Serialize, const N: usize] [T; N] => Vec<T>;
    [T: Serialize] &[T] => Slice<T>;
    [T: Serialize] &Vec<T> => Slice<T>;
    [T: Serialize, const N: usize] &[T; N] => Slice<T>;
    [T: Serialize, const N: usize] [T; N] => Slice<T>;
}

macro_rules! paths {
    ($($from:ty,)*) => {$(
        #[diagnostic::do_not_recommend]
        impl IntoArg<PathBuf> for $from {
            fn put(&self, writer: &mut ArgWriter<'_>) -> Result<(), EncodeError> {
                writer.put::<Path>(self.as_ref())
            }
        }
    )*};
}

paths! { &str, &Path, &PathBuf, }

/// A tuple of values that can be passed to a function whose parameter types are the tuple `A`.
#[diagnostic::on_unimplemented(
    message = "the arguments `{Self}` do not match the function's parameters `{A}`",
    label = "expected a tuple for `{A}`",
    note = "pass the arguments as a tuple: `(x,)` for one argument, `()` for none"
)]
pub trait IntoArgs<A> {
    /// Encodes the arguments in order.
    ///
    /// # Errors
    ///
    /// An argument cannot be encoded. The writer then holds the arguments before it.
    fn put_all(&self, writer: &mut ArgWriter<'_>) -> Result<(), EncodeError>;

    /// Moves the arguments whose encoding was postponed into the call.
    #[doc(hidden)]
    fn give_all(self, writer: &ArgWriter<'_>)
    where
        Self: Sized;
}

macro_rules! arities {
    ($($($X:ident $T:ident $place:tt),*;)*) => {$(
        #[diagnostic::do_not_recommend]
        impl<$($X, $T),*> IntoArgs<($($T,)*)> for ($($X,)*)
        where
            ($($T,)*): Args,
            $($X: IntoArg<$T>,)*
        {
            #[inline]
            fn put_all(&self, _writer: &mut ArgWriter<'_>) -> Result<(), EncodeError> {
                $(
                    _writer.set_next_moved(<$X as IntoArg<$T>>::GIVES);
                    self.$place.put(_writer)?;
                )*
                Ok(())
            }

            fn give_all(self, _writer: &ArgWriter<'_>) {
                $(self.$place.give(_writer, $place);)*
            }
        }
    )*};
}

arities! {
    ;
    X0 A 0;
    X0 A 0, X1 B 1;
    X0 A 0, X1 B 1, X2 C 2;
    X0 A 0, X1 B 1, X2 C 2, X3 D 3;
    X0 A 0, X1 B 1, X2 C 2, X3 D 3, X4 E 4;
    X0 A 0, X1 B 1, X2 C 2, X3 D 3, X4 E 4, X5 G 5;
    X0 A 0, X1 B 1, X2 C 2, X3 D 3, X4 E 4, X5 G 5, X6 H 6;
    X0 A 0, X1 B 1, X2 C 2, X3 D 3, X4 E 4, X5 G 5, X6 H 6, X7 I 7;
}
