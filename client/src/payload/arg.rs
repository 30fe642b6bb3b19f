//! The trait for a task's arguments.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// An argument of a task, or an item or a result of a loop: an owned type that implements
/// `Serialize` and `Deserialize`. A large array of numbers or a large string behind an
/// [`Arc`](std::sync::Arc) is encoded, stored and sent once for all calls of a batch.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be sent to a task, or back from one",
    label = "not a serde type",
    note = "derive `serde::Serialize` and `serde::Deserialize`, or enable the feature `serde` of \
         the type's crate. A type parameter needs the bound `allhands::Arg`",
    note = "in place of a reference, return an owned value, or write `allhands::borrowed(items)` \
         or `delayed(|value: T| value.method())`",
    note = "for a `Result` whose error lacks serde's traits, end a loop with `try_collect`",
    note = "serde takes arrays of at most 32 elements: use a `Vec`",
    note = "for a mapped file, write `Shared::<[u8]>::open(path)?`"
)]
pub trait Arg: Serialize + DeserializeOwned + 'static {}

#[diagnostic::do_not_recommend]
impl<
    T: Serialize
        + for<'de> to_borrow_use_allhands_borrowed_or_the_delayed_of_an_allhands_task<'de>
        + 'static,
> Arg for T
{
}

/// An alias of `Deserialize` whose name is a message to the user. For a parameter such as `&str`,
/// the compiler reports a lifetime error that no attribute can reword, but the error does print
/// this trait's name.
#[doc(hidden)]
#[expect(non_camel_case_types, reason = "it is read as a sentence")]
pub trait to_borrow_use_allhands_borrowed_or_the_delayed_of_an_allhands_task<'de>:
    Deserialize<'de>
{
}

#[diagnostic::do_not_recommend]
impl<'de, T: Deserialize<'de>>
    to_borrow_use_allhands_borrowed_or_the_delayed_of_an_allhands_task<'de> for T
{
}
