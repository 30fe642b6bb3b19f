//! Moves large arguments (above `max_nbytes`) into the blob store. The call then carries a stand-in
//! for each: a reference of 41 bytes.

use std::borrow::Cow;
use std::sync::Arc;

use allhands_calls::keep_alive::KeepAlive;
use allhands_calls::language::rust_or_python;
use allhands_calls::notice::notice;
use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::execution::StandIn;
use allhands_common::hash_map::HashMap;

use crate::backend::Link;
use crate::error::Result;
use crate::function::entry::Entry;
use crate::payload::Arguments;

/// After this many calls with equal large arguments, the user is advised to share them.
const REPEATS_BEFORE_WARNING: u32 = 10;

/// Repeats are counted for at most this many distinct large arguments.
const TRACKED_ARGUMENTS_MAX: usize = 1024;

/// Offloads the large arguments of one `Parallel`, or of one submitted call.
#[derive(Debug)]
pub(crate) struct Offloader {
    /// Arguments above this size in bytes are offloaded.
    threshold: usize,
    /// How often each large argument was passed by value.
    repeat_counts: HashMap<BlobId, u32>,
    has_warned: bool,
}

/// The arguments of a task, with references in place of the large ones.
#[derive(Debug)]
pub(super) struct OffloadedArguments<'a> {
    pub(super) row_strings: Vec<Cow<'a, [u8]>>,
    /// A bit mask of the arguments that are placeholders for a blob or for executions.
    pub(super) stand_in_mask: u8,
    /// Bytes that were newly stored for this task.
    pub(super) stored_bytes: usize,
    /// Data that must stay alive until the task has ended.
    pub(super) keep_alives: Vec<KeepAlive>,
}

impl<'a> OffloadedArguments<'a> {
    /// Wraps the arguments without offloading any.
    pub(super) fn unchanged(arguments: &'a Arguments) -> Self {
        let row_strings = arguments.iter().map(Cow::from).collect();
        Self {
            row_strings,
            stand_in_mask: arguments.stand_in_mask(),
            stored_bytes: 0,
            keep_alives: Vec::new(),
        }
    }

    /// The blobs that the stand-ins refer to.
    pub(super) fn blob_refs(&self) -> impl Iterator<Item = BlobRef> + '_ {
        let offloaded = |place: usize| u16::from(self.stand_in_mask) & 1 << place != 0;
        let strings =
            self.row_strings.iter().enumerate().filter(move |(place, _)| offloaded(*place));
        strings.filter_map(|(_, string)| match StandIn::from_bytes(string)? {
            StandIn::Blob(reference) => Some(reference),
            StandIn::Outcomes(_) => None,
        })
    }
}

impl Offloader {
    pub(crate) fn new(max_nbytes: Option<usize>) -> Self {
        Self {
            threshold: max_nbytes.unwrap_or(usize::MAX),
            repeat_counts: HashMap::default(),
            has_warned: false,
        }
    }

    /// The size in bytes above which an argument is offloaded.
    #[inline]
    pub(crate) const fn threshold(&self) -> usize {
        self.threshold
    }

    /// Stores a call's large arguments, each only once.
    pub(super) fn offload<'a>(
        &mut self,
        link: &Link,
        arguments: &'a Arguments,
        entry: &'static Entry,
    ) -> Result<OffloadedArguments<'a>> {
        let stand_in_mask = arguments.stand_in_mask();
        let mut offloaded = OffloadedArguments {
            row_strings: Vec::new(),
            stand_in_mask,
            stored_bytes: 0,
            keep_alives: Vec::new(),
        };
        for (place, string) in arguments.iter().enumerate() {
            let is_key = place == arguments.arity();
            if string.len() <= self.threshold || is_key || stand_in_mask & 1 << place != 0 {
                offloaded.row_strings.push(string.into());
                continue;
            }
            let shared = arguments.large_argument(place).filter(|argument| argument.is_shared());
            let (stored, is_new) = match shared {
                Some(argument) => {
                    offloaded.keep_alives.push(argument.clone());
                    argument.get_or_store(link.id(), |bytes| link.put_bytes(bytes).map(Arc::new))?
                }
                None => {
                    let stored = link.put_bytes(string)?;
                    let is_new = self.count_repeat(&stored.blob_ref(), entry);
                    (Arc::new(stored), is_new)
                }
            };
            if is_new {
                offloaded.stored_bytes += string.len();
            }
            offloaded.row_strings.push(StandIn::Blob(stored.blob_ref()).to_bytes().into());
            offloaded.stand_in_mask |= 1 << place;
            offloaded.keep_alives.push(stored);
        }
        Ok(offloaded)
    }

    /// Counts an argument that was passed by value. Returns whether it is new.
    fn count_repeat(&mut self, reference: &BlobRef, entry: &'static Entry) -> bool {
        if self.repeat_counts.len() >= TRACKED_ARGUMENTS_MAX
            && !self.repeat_counts.contains_key(&reference.id)
        {
            return true;
        }
        let times = self.repeat_counts.entry(reference.id).or_default();
        *times += 1;
        let is_new = *times == 1;
        if *times == REPEATS_BEFORE_WARNING && !std::mem::replace(&mut self.has_warned, true) {
            notice(format_args!(
                "{REPEATS_BEFORE_WARNING} calls of {} carry equal arguments of {} bytes, and serializing them \
                 again for every call is slow: {}",
                entry.label(),
                reference.bytes,
                rust_or_python(
                    "put the value behind an `Arc`, or store it once with `allhands::put` and \
                     pass the `Shared<[T]>`",
                    "store the value once with `allhands.put`"
                )
            ));
        }
        is_new
    }
}
