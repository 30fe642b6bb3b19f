//! Converts a segment of encoded calls into an event for the protocol's state machine.

use allhands_calls::writer::CallSegment;
use allhands_common::id::BatchId;
use allhands_protocol::Event;

/// Builds the event that appends the encoded `calls` to `batch`.
pub(crate) fn append_event(batch: BatchId, calls: CallSegment) -> Event {
    let CallSegment { task_count, segment, dependencies, chunk_needs, .. } = calls;
    Event::Append { batch, tasks: task_count, segment, dependencies, needs: chunk_needs }
}
