//! Submitting a call from inside a task.

use std::sync::{Arc, OnceLock};

use allhands_common::limit::MENTIONS_MAX;
use allhands_common::segment::argument_tag;
use allhands_executor::calls;
use allhands_executor::tasks::{Called, TaskCallError};
use allhands_session::arrays::mention;
use allhands_session::promise::Promise;
use allhands_session::session::writer::{ARRAY_BYTES, CALL_BYTES_MAX, Cut, MENTION_BYTES};
use bytes::Bytes;

use crate::error::{Error, ErrorKind, Finished, Reason, Result, RunError};
use crate::function::delayed::{Encoded, Patch};

/// Calls a function from the task of this thread.
pub(super) fn submit(call: &Encoded<'_>) -> Result<Arc<Promise>> {
    let name = call.function()?;
    let label = call.entry.label();
    let arrays = mention::arrays(call.named.iter().map(|named| &named.mapping));
    let named_bytes = call.needs.len() * MENTION_BYTES + arrays.len() * ARRAY_BYTES;
    let bytes = call.arguments.bytes() + named_bytes;
    if call.needs.len() > MENTIONS_MAX {
        let (named, limit) = (call.needs.len(), MENTIONS_MAX);
        return Err(Error::new(ErrorKind::TooManyNamed { function: label, named, limit }));
    }
    if bytes > CALL_BYTES_MAX {
        let what = format!("the call of {label} from a task: its arguments");
        let reason = Reason::TooLarge { what, bytes, limit: CALL_BYTES_MAX };
        return Err(RunError::new(reason, Finished::default()).into());
    }
    let tag = argument_tag(0, call.arguments.stand_ins());
    let codec = call.arguments.codec().byte();
    let cut = Cut::of_one((codec, tag), call.arguments.iter(), call.needs);
    let (spec, context) = (call.spec(name, Vec::new()), Bytes::new());
    let shared = call.patch.and_then(Patch::call);
    let number = shared.and_then(OnceLock::get).copied();
    let called = Called { call: number, spec, context, cut, arrays };
    let (promise, number) = calls::submit(called, call.entry).map_err(not_here)?;
    if let Some(shared) = shared {
        shared.get_or_init(|| number);
    }
    Ok(promise)
}

/// The error for a task that cannot call or wait.
pub(super) fn not_here(error: TaskCallError) -> Error {
    Error::new(ErrorKind::InTask(error.to_string()))
}
