//! *Resident* values: large results of executions (from 8 KiB on) that stay in the memory of two
//! workers, their *replicas*.
//!
//! The log holds only a reference: an outcome with the tag [`RESIDENT`]. Readers [fetch] the value
//! from a replica. A worker reports such an outcome only after a second worker has a copy, so
//! losing one worker loses no committed value.

pub mod fetch;

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::failure::{Cause, Failed};
use crate::id::{AttemptId, BootId, TaskId, WorkerId};
use crate::segment::{ARITY_MAX, DONE, ERROR, RESIDENT, Segment, SegmentBuilder};
use crate::value_digest::ValueDigest;

/// Identifies a resident value. The attempt is included, because another attempt of the same task
/// may have produced different bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ValueId {
    pub task: TaskId,
    pub attempt: AttemptId,
}

/// A worker that holds a copy of a value. The boot id is included, because a restart loses the
/// copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Replica {
    pub worker: WorkerId,
    pub boot: BootId,
}

/// The content of a [`RESIDENT`] outcome, which says where the value is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResidentRef {
    pub id: ValueId,
    pub value_bytes: u32,
    /// The worker that computed the value, followed by the worker that holds the second copy.
    pub replicas: [Replica; 2],
}

impl ResidentRef {
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut string = Vec::new();
        // Encoding plain numbers cannot fail.
        _ = codec::encode(self, &mut string);
        string
    }

    /// Decodes the reference in an outcome. Returns `None` unless `tag` is [`RESIDENT`].
    pub fn from_outcome(tag: u16, string: &[u8]) -> Option<Self> {
        (tag == RESIDENT).then(|| codec::decode(string).ok())?
    }

    /// The resident values among the outcomes of a segment.
    pub fn all_in_segment(outcomes: &Bytes) -> Vec<Self> {
        let Ok(segment) = Segment::parse(outcomes.clone()) else { return Vec::new() };
        let runs = segment.tag_ranges().filter(|(tag, _)| *tag == RESIDENT);
        let rows = runs.flat_map(|(_, rows)| rows.start..rows.end);
        rows.filter_map(|row| Self::from_outcome(RESIDENT, segment.tag_and_value(row)?.1)).collect()
    }

    /// The error message for a value that no worker has any more.
    pub fn lost_message(&self) -> String {
        let task = self.id.task;
        let [one, other] = self.replicas.map(|replica| replica.worker);
        format!(
            "neither of the two workers that kept the result of execution {task} ({one} and \
             {other}) can deliver it. To get a new result, call the task again"
        )
    }
}

/// Copies `outcomes`, replacing each reference with the value that `find` returns. If `find`
/// returns `None`, the row becomes an error.
pub fn inline_values(outcomes: &Bytes, find: impl Fn(&ValueId) -> Option<Bytes>) -> Bytes {
    rewrite_outcomes(outcomes, |_, tag, string| {
        let resident = ResidentRef::from_outcome(tag, string)?;
        Some(
            find(&resident.id)
                .map_or_else(|| (ERROR, [encode_lost_error(&resident)]), |value| (DONE, [value])),
        )
    })
}

fn encode_lost_error(lost: &ResidentRef) -> Bytes {
    let cause = Cause::ResultLost { message: lost.lost_message() };
    let mut string = Vec::new();
    // Encoding strings and numbers cannot fail.
    _ = codec::encode(&Failed { cause, worker: None, attempt: None, tries: 1 }, &mut string);
    string.into()
}

/// Copies `outcomes`, replacing each value for which `locate(row, value)` returns a reference.
///
/// The value's digest becomes the outcome's third string, which earlier releases ignore.
pub fn insert_references(
    outcomes: &Bytes,
    locate: impl Fn(u32, &[u8]) -> Option<ResidentRef>,
) -> Bytes {
    rewrite_outcomes(outcomes, |row, _, value| {
        let reference = locate(row, value)?.to_bytes().into();
        let digest = Bytes::copy_from_slice(&ValueDigest::of(value).0);
        Some((RESIDENT, [reference, Bytes::new(), digest]))
    })
}

/// Copies `outcomes`, replacing each row for which `replace(row, tag, string)` returns a new tag
/// and new strings. A malformed segment is returned unchanged.
fn rewrite_outcomes<const N: usize>(
    outcomes: &Bytes,
    replace: impl Fn(u32, u16, &[u8]) -> Option<(u16, [Bytes; N])>,
) -> Bytes {
    let rewritten = || {
        let segment = Segment::parse(outcomes.clone()).ok()?;
        let mut builder = SegmentBuilder::new(segment.codec());
        for row in 0..segment.task_count() {
            let mut strings = [&[][..]; ARITY_MAX];
            let (tag, arity) = segment.row(row, &mut strings)?;
            match (replace(row, tag, strings[0]), segment.task_count()) {
                // A segment usually has a single row. Skipping the builder for it saves a copy.
                (None, 1) => return None,
                (Some((tag, new)), 1) => {
                    let new = new.each_ref().map(|string| &string[..]);
                    return Some(SegmentBuilder::repeated(segment.codec(), tag, &new, 1));
                }
                (Some((tag, new)), _) => builder.push(tag, new.iter().map(|string| &string[..])),
                (None, _) => builder.push(tag, strings[..arity].iter().copied()),
            }
        }
        Some(builder.finish())
    };
    rewritten().unwrap_or_else(|| outcomes.clone())
}
