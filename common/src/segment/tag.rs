//! The tag of a run: the function for arguments, or the kind of outcome.

/// The tag of arguments. The low byte is the function's index in its batch, which has at most 256.
/// The bits of the high byte mark the strings that are [stand-ins](crate::execution::StandIn).
pub const fn argument_tag(function: u8, stand_ins: u8) -> u16 {
    u16::from_le_bytes([function, stand_ins])
}

/// The function's number, and which strings are stand-ins.
pub const fn split_argument_tag(tag: u16) -> (u8, u8) {
    let [function, stand_ins] = tag.to_le_bytes();
    (function, stand_ins)
}

/// Tag of an outcome: the value of a task that returned.
pub const DONE: u16 = 0;
/// Tag of an outcome: the function returned `Err`; the string is the whole encoded `Result`.
pub const FAILED: u16 = 1;
/// Tag of an outcome: the value of a task that returned, in a blob of its worker; the string is a
/// [`BlobRef`](crate::blob::BlobRef).
pub const STORED: u16 = 3;

/// Tag of an outcome: the task returned an execution, and takes over its outcome. The string is
/// that execution's [task](crate::id::TaskId::to_bytes), then the whole encoded result.
pub const FORWARDED: u16 = 4;

/// Tag of an outcome: the call was merged with an equal one, and shares its outcome. The string is
/// the other call's [task](crate::id::TaskId::to_bytes).
pub const MERGED: u16 = 8;

/// Tag of an outcome: the value of a task that returned, in the memory of two workers; the string
/// is a [`Resident`](crate::resident::Resident).
pub const RESIDENT: u16 = 9;

/// Whether a task with this tag has a value.
pub const fn is_value(tag: u16) -> bool {
    matches!(tag, DONE | STORED | FORWARDED | MERGED | RESIDENT)
}

/// Tag of an outcome: there is no value; the string is an encoded [`crate::failure::Failed`].
pub const ERROR: u16 = 2;

/// Tag of an outcome from a worker: like [`FAILED`], but the function's `when` forbids a retry. The
/// leader rewrites it to [`FAILED`].
pub const FAILED_NO_RETRY: u16 = 5;

/// Like [`FAILED_NO_RETRY`], for an [`ERROR`].
pub const ERROR_NO_RETRY: u16 = 6;

/// Tag of an outcome from a worker: a recurring task needs another round. The leader does not pass
/// it on.
pub const RUN_AGAIN: u16 = 7;
