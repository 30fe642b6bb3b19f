//! Hands a segment of calls to the protocol.

use allhands_calls::writer::CallSegment;
use allhands_common::id::BatchId;
use allhands_protocol::Event;

/// The event that appends `cut` to `batch`.
pub(crate) fn append_event(batch: BatchId, calls: CallSegment) -> Event {
    let CallSegment { task_count, segment, dependencies, chunk_needs, .. } = calls;
    Event::Append { batch, tasks: task_count, segment, dependencies, needs: chunk_needs }
}
