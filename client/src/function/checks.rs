//! Bounds that fail with one error.
//!
//! After a failed bound the compiler goes on with the result's type, and reports the same cause at
//! each use of it. So a function returns its result `V` as the `Then<V>` of its
//! bound. If the bound fails, the result has no type, and nothing more is said about it.
//!
//! The compiler resolves `Then` without a look at the bounds of an implementation, unless it must
//! choose among several. That is why each trait has a second one, which never applies. It must not
//! choose before it knows `T`, so `Self` is `T`, or a type that `T` follows from.

use std::convert::Infallible;
use std::marker::PhantomData;

use super::Args;

/// Nothing implements it.
pub trait Never {
    const VALUE: Infallible;
}

#[derive(Debug)]
pub struct Decoy<T: ?Sized>(PhantomData<T>);

/// A supertrait with a bound on `Same` passes that bound on to `T`.
pub trait Implies<T: ?Sized> {
    type Same: ?Sized;
}

impl<S: ?Sized, T: ?Sized> Implies<T> for S {
    type Same = T;
}

/// Only `T` implements it. The compiler reports a failed bound on `T` for the call, and again for an
/// argument whose type names `T`. It does not for an `impl Is<T>`.
pub trait Is<T> {
    fn itself(self) -> T;
}

impl<T> Is<T> for T {
    fn itself(self) -> T {
        self
    }
}

/// Declares a trait that every type implements for each `T` that has the bound.
macro_rules! check {
    ($(#[$attribute:meta])* $name:ident<T $(: ?$sized:ident)?>: $bound:path) => {
        $(#[$attribute])*
        pub trait $name<T $(: ?$sized)?>:
            $crate::function::checks::Implies<T, Same = T, Same: $bound>
        {
            /// This is `V`.
            type Then<V>;

            #[doc(hidden)]
            fn then<V>(value: V) -> Self::Then<V>;
        }

        #[diagnostic::do_not_recommend]
        impl<S: ?Sized, T: $bound $(+ ?$sized)?> $name<T> for S {
            type Then<V> = V;

            #[inline]
            fn then<V>(value: V) -> V {
                value
            }
        }

        #[doc(hidden)]
        #[diagnostic::do_not_recommend]
        impl<S: ?Sized, T $(: ?$sized)?> $name<T> for S
        where
            $crate::function::checks::Decoy<T>: $crate::function::checks::Never,
            S: $name<T>,
        {
            type Then<V> = V;

            fn then<V>(_: V) -> Self::Then<V> {
                use $crate::function::checks::{Decoy, Never};
                match <Decoy<T> as Never>::VALUE {}
            }
        }
    };
}

pub(crate) use check;

check! {
    /// Holds if each member of the tuple `T` is an [`Arg`](super::Arg).
    #[diagnostic::on_unimplemented(
        message = "the arguments `{T}` cannot be sent to a task",
        label = "tasks run in other processes, so serde must copy each argument",
        note = "derive `serde::Serialize` and `serde::Deserialize`, or enable the feature `serde` \
            of the type's crate",
        note = "or send what the value is made from, such as its path or its index",
        note = "serde takes arrays of at most 32 elements: use a `Vec`",
        note = "for a mapped file, write `Shared::<[u8]>::open(path)?`"
    )]
    SerdeArguments<T>: Args
}

/// The type `T` of a `#[task]`, whose types the constant `CHECK` has checked. If that constant does
/// not compile, this is no type, and the task's calls do not repeat the error.
pub type Checked<T, const CHECK: bool> = <T as Passed<CHECK>>::Same;

pub trait Passed<const CHECK: bool> {
    type Same;
}

impl<T> Passed<true> for T {
    type Same = T;
}
