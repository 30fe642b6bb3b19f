//! Offloads large arguments (above `max_nbytes`) from the segment into the chunk store, and leaves a stand-in of 41 bytes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use allhands_calls::keep_alive::KeepAlive;
use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::execution::StandIn;
use allhands_session::blobs::Data;
use allhands_session::notice::notice;

use crate::error::Result;
use crate::function::entry::Entry;
use crate::payload::Arguments;

/// After this many calls with equal large arguments, the user is advised to share them.
const EQUAL_MAX: u32 = 10;

/// The most distinct large arguments whose repeats are counted.
const COUNTED_MAX: usize = 1024;

/// Offloads the large arguments of one `Parallel`, or of one submitted call.
#[derive(Debug)]
pub(crate) struct Offloader {
    /// Arguments above this size in bytes are offloaded.
    above: usize,
    /// How often each large argument was passed by value.
    equal: BTreeMap<BlobId, u32>,
    told: bool,
}

/// The arguments of a task, with references in place of the large ones.
#[derive(Debug)]
pub(super) struct Offloaded<'a> {
    pub(super) strings: Vec<Cow<'a, [u8]>>,
    /// A bit for each argument that is a stand-in.
    pub(super) which: u8,
    /// Bytes that were newly stored for this task.
    pub(super) stored_bytes: usize,
    /// Data that must stay alive until the task has ended.
    pub(super) keep_alives: Vec<KeepAlive>,
}

impl<'a> Offloaded<'a> {
    /// The arguments as they are.
    pub(super) fn nothing_of(arguments: &'a Arguments) -> Self {
        let strings = arguments.iter().map(Cow::from).collect();
        Self { strings, which: arguments.stand_ins(), stored_bytes: 0, keep_alives: Vec::new() }
    }

    /// The blobs that the stand-ins refer to.
    pub(super) fn references(&self) -> impl Iterator<Item = BlobRef> + '_ {
        let offloaded = |place: usize| u16::from(self.which) & 1 << place != 0;
        let strings = self.strings.iter().enumerate().filter(move |(place, _)| offloaded(*place));
        strings.filter_map(|(_, string)| match StandIn::from_bytes(string)? {
            StandIn::Blob(reference) => Some(reference),
            StandIn::Outcomes(_) => None,
        })
    }
}

impl Offloader {
    pub(crate) fn new(max_nbytes: Option<usize>) -> Self {
        Self { above: max_nbytes.unwrap_or(usize::MAX), equal: BTreeMap::new(), told: false }
    }

    /// The threshold. A call whose arguments together are no longer than this needs no offloading.
    #[inline]
    pub(crate) const fn above(&self) -> usize {
        self.above
    }

    /// Stores a call's large arguments, each only once.
    pub(super) fn offload<'a>(
        &mut self,
        data: &Data,
        arguments: &'a Arguments,
        entry: &'static Entry,
    ) -> Result<Offloaded<'a>> {
        let which = arguments.stand_ins();
        let mut offloaded =
            Offloaded { strings: Vec::new(), which, stored_bytes: 0, keep_alives: Vec::new() };
        for (place, string) in arguments.iter().enumerate() {
            let is_key = place == arguments.arity();
            if string.len() <= self.above || is_key || which & 1 << place != 0 {
                offloaded.strings.push(string.into());
                continue;
            }
            let shared = arguments.once(place).filter(|once| once.is_shared());
            let (stored, is_new) = match shared {
                Some(once) => {
                    offloaded.keep_alives.push(once.clone());
                    once.stored(data.cluster(), |bytes| data.put_bytes(bytes).map(Arc::new))?
                }
                None => {
                    let stored = data.put_bytes(string)?;
                    let is_new = self.count(&stored.reference(), entry);
                    (Arc::new(stored), is_new)
                }
            };
            if is_new {
                offloaded.stored_bytes += string.len();
            }
            offloaded.strings.push(StandIn::Blob(stored.reference()).to_bytes().into());
            offloaded.which |= 1 << place;
            offloaded.keep_alives.push(stored);
        }
        Ok(offloaded)
    }

    /// Counts an argument that was passed by value. Returns whether it is new.
    fn count(&mut self, reference: &BlobRef, entry: &'static Entry) -> bool {
        if self.equal.len() >= COUNTED_MAX && !self.equal.contains_key(&reference.id) {
            return true;
        }
        let times = self.equal.entry(reference.id).or_default();
        *times += 1;
        let is_new = *times == 1;
        if *times == EQUAL_MAX && !std::mem::replace(&mut self.told, true) {
            notice(format_args!(
                "{EQUAL_MAX} calls of {} carry equal arguments of {} bytes, and serializing them \
                 again for every call is slow: put the value behind an `Arc`, or store it once \
                 with `allhands::put` and pass the `Shared<[T]>`",
                entry.label(),
                reference.bytes
            ));
        }
        is_new
    }
}
