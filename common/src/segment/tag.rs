//! The 16-bit tag of a task in a segment. For arguments it identifies the function, and for an
//! outcome it says how the task ended.

/// Builds the tag for a task's arguments. The low byte is the function's index in the batch. The
/// high byte is a bit mask of the arguments that are [placeholders](crate::execution::StandIn).
pub const fn argument_tag(function: u8, stand_ins: u8) -> u16 {
    u16::from_le_bytes([function, stand_ins])
}

/// Reverses [`argument_tag`]: returns the function's index and the bit mask of
/// placeholders.
pub const fn split_argument_tag(tag: u16) -> (u8, u8) {
    let [function, stand_ins] = tag.to_le_bytes();
    (function, stand_ins)
}

/// The task has succeeded. The outcome's bytes are the encoded result.
pub const DONE: u16 = 0;
/// The function has returned `Err`. The outcome's bytes are the whole encoded `Result`.
pub const FAILED: u16 = 1;
/// The task has succeeded, and its result is in a blob on the worker. The outcome's bytes are a
/// [`BlobRef`](crate::blob::BlobRef).
pub const STORED: u16 = 3;

/// The task has returned a handle on another task, whose outcome is the final one. The outcome's
/// bytes are the other [task's id](crate::id::TaskId::to_bytes), then the whole encoded result.
pub const FORWARDED: u16 = 4;

/// The call was merged with an equal call, and shares that call's outcome. The outcome's bytes are
/// the other [task's id](crate::id::TaskId::to_bytes).
pub const MERGED: u16 = 8;

/// The task has succeeded, and two workers hold its result in memory. The outcome's bytes are a
/// [`ResidentRef`](crate::resident::ResidentRef).
pub const RESIDENT: u16 = 9;

/// Whether an outcome with this tag holds a result, or refers to one.
pub const fn is_value(tag: u16) -> bool {
    matches!(tag, DONE | STORED | FORWARDED | MERGED | RESIDENT)
}

/// The task has ended without returning, for example by a panic or a timeout. The outcome's bytes
/// are an encoded [`crate::failure::Failed`].
pub const ERROR: u16 = 2;

/// Like [`FAILED`], but the user's retry predicate has ruled out a retry. Only workers send this
/// tag, and the leader rewrites it to [`FAILED`].
pub const FAILED_NO_RETRY: u16 = 5;

/// Like [`FAILED_NO_RETRY`], for an [`ERROR`].
pub const ERROR_NO_RETRY: u16 = 6;

/// A recurring task needs another round, or a cached task has [checked](crate::reads) its stored
/// result. Only workers send this tag, and the leader does not forward it to the client.
pub const RUN_AGAIN: u16 = 7;
