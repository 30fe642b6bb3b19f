//! Methods that rayon has and a loop lacks. A call does not compile, and the error says what to
//! write instead.
//!
//! They take `&self`, so a method of the same name in a user's trait comes first.

use std::convert::Infallible;

use super::{Chain, DistIter};

/// The binder in its bounds keeps the compiler from checking them before a call.
#[derive(Debug)]
pub struct RayonOnly;

macro_rules! rayon_only {
    ($($trait:ident: $($method:ident($($parameter:ident),*))* => $advice:literal;)*) => {$(
        #[diagnostic::on_unimplemented(
            message = "a loop on a cluster does not have this method of rayon's",
            label = "not a method of `DistIter`",
            note = $advice
        )]
        pub trait $trait {
            const NEVER: Infallible;
        }

        #[doc(hidden)]
        impl<C: Chain> DistIter<C> {$(
            pub fn $method<R, $($parameter),*>(&self, $(_: $parameter),*) -> R
            where
                for<'a> RayonOnly: $trait,
            {
                match <RayonOnly as $trait>::NEVER {}
            }
        )*}
    )*};
}

rayon_only! {
    SharesState: for_each_with(T, F) try_for_each_with(T, F) map_with(T, F)
        => "a channel stays in the program: `map` each item to its messages, and read those in a \
            `for` over the loop. For a buffer, use `for_each_init` or `map_init`";
    Rearranges: rev() step_by(N) skip(N) take(N) chain(I)
        => "call it on an ordinary iterator, before the loop starts: `(0..n).rev().dist_bridge()`";
    Partitions: partition(F)
        => "`map` each item to a pair with its side, `collect` those, and partition them here";
    Unzips: unzip() => "write `collect()?`, which makes a pair of collections";
    FlattensIterators: flat_map_iter(F) flatten_iter() => "write `flat_map` or `flatten`";
}
