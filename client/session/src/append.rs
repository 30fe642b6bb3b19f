//! Hands a segment of calls to the protocol.

use allhands_calls::writer::Cut;
use allhands_common::id::BatchId;
use allhands_protocol::Event;

/// The event that appends `cut` to `batch`.
pub(crate) fn append(batch: BatchId, cut: Cut) -> Event {
    let Cut { tasks, segment, dependencies, needs, .. } = cut;
    Event::Append { batch, tasks, segment, dependencies, needs }
}
