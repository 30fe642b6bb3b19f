//! What a simulated task returns, as bytes.

use allhands_common::codec;
use allhands_common::execution::{Awaited, Dependency, DependencyKind, OutcomeReply};
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{TaskId, WorkerId};
use allhands_common::segment::{DONE, ERROR, FAILED, FORWARDED, RUN_AGAIN, SegmentBuilder};
use bytes::Bytes;

use super::{Made, Running};
use crate::direct::padding;
use crate::workload::Status;

impl Running {
    /// The task's outcome segment, and the tasks that it names.
    pub(crate) fn outcome(&self, worker: WorkerId) -> (Bytes, Vec<Dependency>) {
        let mut builder = SegmentBuilder::new(1);
        self.write(&mut builder, worker);
        (builder.finish(), self.dependency().into_iter().collect())
    }

    /// The outcome for the next task of a chain. `None` unless it is a plain value.
    pub(super) fn handed_on(&self, worker: WorkerId) -> Option<OutcomeReply> {
        let plain = matches!((self.status, self.made), (Status::Value, Made::Value(_, None)));
        let task = TaskId { batch: self.batch, index: self.index };
        let awaited = Awaited { task, follow: true };
        plain.then(|| OutcomeReply {
            awaited,
            first_task_index: self.index,
            outcome: self.outcome(worker).0.into(),
        })
    }

    pub(super) fn dependency(&self) -> Option<Dependency> {
        let dependent_index = self.index;
        let kind = DependencyKind::Handle;
        match (self.status, self.made) {
            (Status::Value, Made::Value(_, Some(target)) | Made::Forward(target)) => {
                Some(Dependency { dependent_index, target, kind })
            }
            _ => None,
        }
    }

    /// Writes the task's outcome. Every kind of outcome contains the execution's number. A task of
    /// a graph adds its value.
    pub(super) fn write(&self, builder: &mut SegmentBuilder, worker: WorkerId) {
        let number = self.outcome_number.0.to_le_bytes();
        let value = match self.made {
            Made::Nothing => padding(self.batch).to_vec(),
            Made::Value(value, _) => {
                [&value.to_le_bytes(), crate::resident::padding(self.original)].concat()
            }
            Made::Forward(_) => vec![0; 8],
        };
        let whole = [&number[..], &value].concat();
        let fail = |builder: &mut SegmentBuilder, cause| {
            let failed =
                Failed { cause, worker: Some(worker), attempt: Some(self.attempt), tries: 1 };
            builder.push_with(ERROR, |bytes| _ = codec::encode(&failed, bytes));
        };
        match (self.status, self.made) {
            (Status::Value, Made::Forward(to)) => {
                let bytes = [&to.to_bytes()[..], &number].concat();
                builder.push(FORWARDED, [&bytes[..]].into_iter());
            }
            (Status::Value | Status::Death | Status::Hang, _) => {
                builder.push(DONE, [&whole[..]].into_iter());
            }
            (Status::Again, _) => builder.push(RUN_AGAIN, [&number[..]].into_iter()),
            (Status::Err, _) => builder.push(FAILED, [&whole[..]].into_iter()),
            (Status::Panic, _) => {
                let message = self.execution.0.to_string();
                fail(
                    builder,
                    Cause::Panicked { message, location: String::new(), backtrace: String::new() },
                );
            }
            (Status::LacksInput(root), _) => {
                fail(builder, Cause::DependencyFailed { root, message: "it is lost".into() });
            }
        }
    }
}
