//! Records of this library's own functions: one unwraps the result of a recurrent task, one returns a cached result.

use std::any::{TypeId, type_name};
use std::marker::PhantomData;

use serde::de::DeserializeOwned;

use super::{CallFn, CallStatus, Entry, MAGIC, NotATask};
use crate::function::judge::{self, Judge, Recurs};
use crate::payload::shape_digest;

impl Entry {
    /// The record of a library function that `call` runs. `F` gives its display name, and `W` is its result type.
    pub(crate) const fn own<F: 'static, W: DeserializeOwned + 'static>(
        call: CallFn,
        result_needs_names: fn() -> bool,
    ) -> Self {
        Self {
            magic: MAGIC,
            call,
            check: |_, _, _, _| Ok(()),
            result_needs_names,
            result_shape: shape_digest::<W>,
            text: |_, _, _| String::new(),
            names: &[],
            task: None,
            type_name: type_name::<F>,
            result_type_name: type_name::<W>,
            type_id: TypeId::of::<F>(),
            arity: 1,
        }
    }
}

/// Holds the record of the function that unwraps the result of a recurrent task.
struct Recurrence<R>(PhantomData<R>);

impl<R: Recurs> Recurrence<R> {
    const ENTRY: &'static Entry = &Entry::own::<R, R::Value>(judge::call_recurs::<R>, || false);
}

/// The entry of the function that unwraps an `R`.
pub(crate) const fn of_recurrence<R: Recurs>() -> Judge {
    Judge(Recurrence::<R>::ENTRY)
}

/// The record of the identity function on encoded bytes.
static RETURNS: Entry = Entry {
    magic: MAGIC,
    call: |_, args, out| {
        args.iter().for_each(|bytes| out.extend_from_slice(bytes));
        CallStatus::Done
    },
    check: |_, _, _, _| Ok(()),
    result_needs_names: || false,
    result_shape: shape_digest::<()>,
    text: |_, _, _| String::new(),
    names: &[],
    task: None,
    type_name: || "a result that was cached",
    // Empty, so that it is never compared with the type that a caller expects.
    result_type_name: || "",
    type_id: TypeId::of::<NotATask>(),
    arity: 1,
};

/// The entry of the identity function on encoded bytes.
pub(crate) const fn of_return() -> &'static Entry {
    &RETURNS
}
