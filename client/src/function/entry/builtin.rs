//! Records of this library's own functions: one unwraps the result of a recurrent task, one returns
//! a cached result.

use std::any::{TypeId, type_name};
use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{CallFn, CallStatus, Entry, MAGIC, NotATask, ResultType};
use crate::function::predicate::{self, Predicate, Recurs};

impl Entry {
    /// The record of a library function that `trampoline` runs. `F` gives its display name, and `W`
    /// is its result type.
    pub(crate) const fn builtin<F: 'static, W: Serialize + DeserializeOwned>(
        trampoline: CallFn,
    ) -> Self {
        Self {
            magic: MAGIC,
            trampoline,
            reencode: |_, _, _, _| Ok(()),
            argument_round_trips: &[],
            result_type: ResultType::of::<W>(),
            argument_formatter: |_, _, _| String::new(),
            parameter_names: &[],
            task: None,
            type_name: type_name::<F>,
            type_id: TypeId::of::<F>,
            arity: 1,
        }
    }
}

/// Holds the record of the function that unwraps the result of a recurrent task.
struct RecurrenceEntry<R>(PhantomData<R>);

impl<R: Recurs> RecurrenceEntry<R> {
    const ENTRY: &'static Entry =
        &Entry::builtin::<R, R::Value>(predicate::unwrap_recurrent_result::<R>);
}

/// The entry of the function that extracts the final value from a recurrent task's result `R`.
pub(crate) const fn for_recurrence<R: Recurs>() -> Predicate {
    Predicate(RecurrenceEntry::<R>::ENTRY)
}

/// The record of the identity function on encoded bytes.
static IDENTITY: Entry = Entry {
    magic: MAGIC,
    trampoline: |_, args, out| {
        out.extend_from_slice(args.first().copied().unwrap_or_default());
        CallStatus::Done
    },
    reencode: |_, _, _, _| Ok(()),
    argument_round_trips: &[],
    // The type name is empty, so that it is never compared with the type that a caller expects.
    result_type: ResultType { name: || "", ..ResultType::of::<()>() },
    argument_formatter: |_, _, _| String::new(),
    parameter_names: &[],
    task: None,
    type_name: || "a result that was cached",
    type_id: TypeId::of::<NotATask>,
    arity: 1,
};

/// The entry of the identity function on encoded bytes.
pub(crate) const fn identity() -> &'static Entry {
    &IDENTITY
}
