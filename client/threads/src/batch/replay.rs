//! Gives a task that is tried again the results of the calls that its last try has made, as a
//! cluster does. A call that has failed runs again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use allhands_calls::promise::{Promise, Settled};
use allhands_calls::running::attempt::Output;
use allhands_common::segment::{ARITY_MAX, Segment, is_value, split_argument_tag};
use allhands_portable::sync::Mutex;

use super::{Calls, Finished};

/// How much of a task's `Parallel`s is kept. A stream may be larger than the memory.
const KEPT_BYTES_MAX: usize = 256 << 20;

/// The calls of one try. Only a task with `retries` has such a record.
#[derive(Debug, Default)]
pub(crate) struct CallRecord {
    made: Mutex<Vec<Made>>,
    kept_bytes: AtomicUsize,
    /// What is left of the try before. Equal calls are matched in their order.
    earlier: Mutex<BTreeMap<Key, VecDeque<Earlier>>>,
}

#[derive(Debug)]
enum Made {
    Single(Key, Arc<Promise>),
    OfParallel(Arc<Finished>),
}

#[derive(Debug)]
enum Earlier {
    Single(Arc<Promise>),
    Row(Arc<Finished>, Segment, u32),
}

/// What makes two calls equal.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    is_single: bool,
    function: usize,
    context: bytes::Bytes,
    arguments: Vec<Vec<u8>>,
}

impl Key {
    fn of(calls: &Calls, task: u32) -> Option<Self> {
        let mut strings = [&[][..]; ARITY_MAX];
        let (tag, arity) = calls.segment.row(task - calls.first_task, &mut strings)?;
        let (function, _) = calls.batch.settings.functions[usize::from(split_argument_tag(tag).0)];

        Some(Self {
            is_single: calls.batch.is_single_call(),
            function: std::ptr::from_ref(function).addr(),
            context: calls.batch.context.clone(),
            arguments: strings[..arity].iter().map(|string| string.to_vec()).collect(),
        })
    }
}

impl CallRecord {
    /// The record of the try after the one that has left `last`.
    pub(crate) fn after(last: Option<&Self>) -> Self {
        let mut earlier: BTreeMap<_, VecDeque<_>> = BTreeMap::new();
        let mut add = |key, call| earlier.entry(key).or_default().push_back(call);

        for made in last.map(|last| std::mem::take(&mut *last.made.lock())).unwrap_or_default() {
            match made {
                Made::Single(key, promise) => add(key, Earlier::Single(promise)),
                Made::OfParallel(finished) => {
                    let Ok(segment) = Segment::parse(finished.segment.clone()) else { continue };
                    let values = segment.tag_ranges().filter(|(tag, _)| is_value(*tag));
                    for row in values.flat_map(|(_, rows)| rows.start..rows.end) {
                        if let Some(key) = Key::of(&finished.calls, finished.range.start + row) {
                            add(key, Earlier::Row(Arc::clone(&finished), segment.clone(), row));
                        }
                    }
                }
            }
        }

        // The last try may have failed before it came to these.
        let left = last.map(|last| std::mem::take(&mut *last.earlier.lock()));
        for (key, calls) in left.unwrap_or_default() {
            earlier.entry(key).or_default().extend(calls);
        }
        Self { earlier: earlier.into(), ..Self::default() }
    }

    fn take(&self, key: &Key) -> Option<Earlier> {
        self.earlier.lock().get_mut(key)?.pop_front()
    }

    /// Notes the single call in `calls`, whose promise is `new`. Returns the promise of an equal
    /// call of the last try, if that takes its place.
    pub(crate) fn replay_single(&self, calls: &Calls, new: &Arc<Promise>) -> Option<Arc<Promise>> {
        let key = Key::of(calls, 0)?;
        let earlier = match self.take(&key) {
            Some(Earlier::Single(promise)) if !promise.settled().is_some_and(Settled::is_error) => {
                Some(promise)
            }
            _ => None,
        };

        self.made.lock().push(Made::Single(key, Arc::clone(earlier.as_ref().unwrap_or(new))));
        earlier
    }

    pub(crate) fn note_finished(&self, finished: &Finished) {
        let arrays = finished.arrays.iter().map(|array| array.mapped_len() as usize);
        let calls = &finished.calls.segment;
        let arguments =
            calls.bytes().len() / calls.task_count() as usize * finished.range.len() as usize;
        let bytes = finished.segment.len() + arguments + arrays.sum::<usize>();

        if self.kept_bytes.fetch_add(bytes, Ordering::Relaxed) < KEPT_BYTES_MAX {
            self.made.lock().push(Made::OfParallel(Arc::new(finished.clone())));
        }
    }

    /// Puts the result that an equal task of a `Parallel` has had into `output`, and returns its
    /// tag. Also returns the executions that it may refer to.
    pub(crate) fn replay_task(
        &self,
        calls: &Calls,
        task: u32,
        output: &mut Output,
    ) -> Option<(u16, Vec<Arc<Promise>>)> {
        if self.earlier.lock().is_empty() {
            return None;
        }
        let Earlier::Row(finished, segment, row) = self.take(&Key::of(calls, task)?)? else {
            return None;
        };

        let (tag, value) = segment.tag_and_value(row)?;
        *output =
            Output { bytes: value.to_vec(), arrays: finished.arrays.clone(), ..Output::default() };
        Some((tag, finished.executions.clone()))
    }
}
