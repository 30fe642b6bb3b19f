//! A load: neighbouring tasks that one thread runs in turn.
//!
//! Quick tasks would spend their time on the scheduler's lock if each took it. So a thread takes
//! many, and notes each outcome under the load's own lock. There the scheduler can take the
//! finished outcomes and the unstarted tasks away at any moment, so a slow task holds up no other.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_calls::arrays::mapping::{self, Mapping};
use allhands_calls::promise::{Promise, Settled};
use allhands_calls::running::attempt::{self, Output, Verdict};
use allhands_calls::running::program::{self, CallStatus, Codec};
use allhands_calls::running::{last_error, stand_ins};
use allhands_common::codec;
use allhands_common::execution::{ArgumentRecipe, StandIn};
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{AttemptId, TaskId};
use allhands_common::limit::SEGMENT_BYTES_TARGET;
use allhands_common::range::TaskRange;
use allhands_common::segment::{
    ARITY_MAX, DONE, ERROR, FAILED, FORWARDED, SegmentBuilder, split_argument_tag,
};
use allhands_common::sorted::SortedMap;
use allhands_portable::sync::Mutex;

use crate::batch::{CallRecord, Calls, Finished, Work};
use crate::cancellation::Cancellation;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LoadId(pub(crate) u64);

#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) id: LoadId,
    pub(crate) work: Work,
    pub(crate) taken_at: Instant,
    pub(crate) progress: Mutex<Progress>,
}

#[derive(Debug)]
pub(crate) struct Progress {
    /// The tasks without an outcome that the thread still has. It runs the first of them.
    pub(crate) left: TaskRange,
    /// The outcomes of the tasks before those, as far as nobody has taken them.
    outcomes: SegmentBuilder,
    arrays: Vec<Arc<Mapping>>,
    executions: Vec<Arc<Promise>>,
    /// That of the running task, if it has asked for it. The load then ends with that task.
    pub(crate) cancellation: Option<Arc<Cancellation>>,
    /// Made together with that, if the task may be retried.
    pub(crate) record: Option<Arc<CallRecord>>,
    /// When the task's `timeout` ends, unless it waits. A load with a timeout has one task.
    pub(crate) times_out_at: Option<Instant>,
    pub(crate) is_abandoned: bool,
}

/// The task that a load has ended with must be tried again.
#[derive(Debug)]
pub(crate) struct Repeat {
    pub(crate) pause: Duration,
    pub(crate) failures: u32,
}

impl Load {
    pub(crate) fn new(id: LoadId, work: Work, now: Instant) -> Self {
        let progress = Progress {
            left: work.range,
            outcomes: SegmentBuilder::new(work.calls.segment.codec()),
            arrays: Vec::new(),
            executions: Vec::new(),
            cancellation: None,
            record: None,
            times_out_at: None,
            is_abandoned: false,
        };
        Self { id, work, taken_at: now, progress: progress.into() }
    }

    pub(crate) fn attempt(&self) -> AttemptId {
        AttemptId { number: self.id.0, ..AttemptId::default() }
    }

    /// The next try of the task `index`, which has failed this often in a row.
    pub(crate) fn next_try(&self, index: u32, failures: u32) -> Work {
        // A new round of a recurring task makes its calls anew.
        let record = self.progress.lock().record.clone();
        let earlier_calls = record.or_else(|| self.work.earlier_calls.clone());
        let earlier_calls = earlier_calls.filter(|_| failures > 0);

        let tries = self.work.tries + 1;
        Work { tries, failures, earlier_calls, ..self.work.part(index, index + 1) }
    }

    /// Runs tasks until none is left, or the scheduler must hear of one. `prepared` is how the
    /// initializer has ended.
    pub(crate) fn run(&self, prepared: &Result<(), Cause>) -> Option<Repeat> {
        let Work { calls, range, failures, .. } = &self.work;
        let settings = &*calls.batch.settings;
        let codec = Codec::from_byte(calls.segment.codec()).expect("this process has written it");
        last_error::set_should_format(calls.batch.is_single_call());

        let mut output = Output::default();
        let mut task = range.start;
        let callers_record = calls.batch.record.upgrade();
        loop {
            let replay = |record: &Arc<CallRecord>| record.replay_task(calls, task, &mut output);
            if let Some((tag, executions)) = callers_record.as_ref().and_then(replay) {
                self.progress.lock().executions.extend(executions);
                task = self.record(task, tag, &mut output)?;
                continue;
            }

            let status = match prepared {
                Ok(()) => run_task(calls, task, codec, &mut output),
                Err(cause) => Err(cause.clone()),
            };

            let tag = match status {
                Ok(CallStatus::Done) => DONE,
                Ok(CallStatus::Forwarded(to)) => {
                    output.bytes.splice(..0, to.to_bytes());
                    FORWARDED
                }
                status => {
                    let (rules, mut failures) =
                        ((&settings.policy, settings.predicates), *failures);
                    match attempt::judge(rules, status, (codec, &output.bytes), &mut failures) {
                        Verdict::Repeat(pause) => return Some(Repeat { pause, failures }),
                        Verdict::Value { .. } => FAILED,
                        Verdict::Failed(cause) => {
                            let failed = failure(cause, Some(self.attempt()), self.work.tries + 1);
                            output = Output { bytes: failed, ..Output::default() };
                            ERROR
                        }
                    }
                }
            };

            task = self.record(task, tag, &mut output)?;
        }
    }

    /// Notes the outcome of `task`. Returns the task to go on with.
    #[inline]
    fn record(&self, task: u32, tag: u16, output: &mut Output) -> Option<u32> {
        let calls = &self.work.calls;
        let has_failed = tag == ERROR || tag == FAILED;
        let description = (has_failed && calls.batch.is_single_call()).then(|| {
            let error = last_error::take();
            match tag {
                FAILED => format!("{}\n{error}", describe(calls, task)),
                _ => describe(calls, task),
            }
        });

        let mut progress = self.progress.lock();
        if progress.is_abandoned {
            return None;
        }
        match &description {
            Some(text) => {
                progress.outcomes.push(tag, [&output.bytes[..], &[], text.as_bytes()].into_iter());
            }
            None => progress.outcomes.push(tag, [&output.bytes[..]].into_iter()),
        }
        progress.arrays.append(&mut output.arrays);
        if !output.executions.is_empty() {
            progress.executions.extend(output.executions.drain(..).map(|named| named.promise));
        }
        progress.left.start += 1;

        // A failure may end the whole call.
        let is_due = (has_failed && calls.batch.policy().fail_after.is_some())
            || progress.cancellation.is_some()
            || progress.outcomes.estimated_bytes() >= SEGMENT_BYTES_TARGET;
        (!is_due && !progress.left.is_empty()).then_some(progress.left.start)
    }
}

impl Progress {
    pub(crate) fn take_outcomes(&mut self, calls: &Arc<Calls>) -> Option<Finished> {
        let count = self.outcomes.task_count();
        (count > 0).then(|| Finished {
            calls: Arc::clone(calls),
            range: TaskRange::new(self.left.start - count, self.left.start),
            segment: self.outcomes.finish(),
            arrays: std::mem::take(&mut self.arrays),
            executions: std::mem::take(&mut self.executions),
        })
    }
}

/// The value of an `ERROR` outcome.
pub(crate) fn failure(cause: Cause, attempt: Option<AttemptId>, tries: u32) -> Vec<u8> {
    let mut bytes = Vec::new();
    // Encoding strings and numbers cannot fail.
    _ = codec::encode(&Failed { cause, worker: None, attempt, tries }, &mut bytes);
    bytes
}

/// A task's function and arguments, on one line.
fn describe(calls: &Calls, task: u32) -> String {
    let mut strings = [&[][..]; ARITY_MAX];
    let row = calls.segment.row(task - calls.first_task, &mut strings);
    let Some(((tag, arity), codec)) = row.zip(Codec::from_byte(calls.segment.codec())) else {
        return String::new();
    };

    let (number, stand_in_mask) = split_argument_tag(tag);
    let (function, label) = &calls.batch.settings.functions[usize::from(number)];
    let format = || function.format_arguments(codec, &strings[..arity], stand_in_mask);
    let arguments = allhands_calls::running::panics::catch(format).unwrap_or_default();
    format!("{label}{arguments}").replace('\n', " ")
}

#[inline]
fn run_task(
    calls: &Calls,
    task: u32,
    codec: Codec,
    output: &mut Output,
) -> Result<CallStatus, Cause> {
    let mut strings = [&[][..]; ARITY_MAX];
    let row = calls.segment.row(task - calls.first_task, &mut strings);
    let (tag, arity) = row.expect("the segment has the tasks of its calls");
    let (number, stand_in_mask) = split_argument_tag(tag);

    let settings = &*calls.batch.settings;
    let function = (settings.functions[usize::from(number)].0.entry_point(), settings.predicates);
    if stand_in_mask == 0 {
        return attempt::run(function, (codec, &strings[..arity]), Vec::new(), output);
    }

    let mut arguments = Vec::with_capacity(arity);
    for (position, string) in strings[..arity].iter().enumerate() {
        let is_stand_in = u16::from(stand_in_mask) & 1 << position != 0;
        arguments.push(match is_stand_in.then(|| StandIn::from_bytes(string)) {
            None => Argument::Bytes(Cow::Borrowed(string)),
            Some(Some(StandIn::Blob(blob))) => Argument::Blob(mapping::map_blob(blob)?),
            Some(Some(StandIn::Outcomes(recipe))) => {
                Argument::Bytes(build_argument(calls, task, (codec, position), &recipe)?.into())
            }
            Some(None) => return Err(stand_ins::damaged()),
        });
    }

    let strings: Vec<&[u8]> = arguments.iter().map(Argument::bytes).collect();
    let blobs = arguments.iter().filter_map(Argument::blob).collect();
    attempt::run(function, (codec, &strings), blobs, output)
}

enum Argument<'a> {
    Bytes(Cow<'a, [u8]>),
    Blob(Arc<Mapping>),
}

impl Argument<'_> {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Blob(mapping) => mapping.mapped_bytes(),
        }
    }

    fn blob(&self) -> Option<Arc<Mapping>> {
        match self {
            Self::Bytes(_) => None,
            Self::Blob(mapping) => Some(Arc::clone(mapping)),
        }
    }
}

/// Builds an argument from outcomes that the scheduler has waited for.
fn build_argument(
    calls: &Calls,
    task: u32,
    (codec, position): (Codec, usize),
    recipe: &ArgumentRecipe,
) -> Result<Vec<u8>, Cause> {
    let values = calls.needs_of(task).iter().filter(|need| need.kind.takes_value());
    let by_task: SortedMap<_, _> = values.map(|need| (need.promise.awaited().task, need)).collect();

    let encoded = |target: &TaskId| match by_task.get(target)?.promise.settled()? {
        Settled::Outcome(outcome) => Some([&[outcome.codec][..], &outcome.bytes].concat()),
        Settled::Ended(_) | Settled::NoSession => None,
    };
    let outcomes: Option<Vec<_>> = recipe.tasks.iter().map(encoded).collect();

    let builder = program::find(recipe.builder).ok().zip(outcomes);
    let (builder, outcomes) = builder.ok_or_else(stand_ins::damaged)?;
    stand_ins::build_argument(builder.entry_point(), codec, &outcomes, position)
}
