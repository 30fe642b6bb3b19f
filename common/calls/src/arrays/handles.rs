//! Records the array handles in a call's arguments during serialization, so that the call keeps
//! those arrays alive until its tasks have ended.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use allhands_common::blob::{BlobRef, Content};
use allhands_common::sorted::{SortedMap, SortedSet};

use super::mapping::Mapping;

/// Whether this process has ever had an array handle. Until it has, calls skip the recording.
static HAS_HANDLES: AtomicBool = AtomicBool::new(false);

/// How many recorded arrays are searched one by one. Most calls have fewer, and need no index.
const SEARCHED_MAX: usize = 16;

thread_local! {
    /// Whether this thread is serialising a call's arguments.
    static IS_RECORDING: Cell<bool> = const { Cell::new(false) };
    /// The arrays recorded so far.
    static RECORDED_ARRAYS: RefCell<Vec<ReferencedArray>> = const { RefCell::new(Vec::new()) };
    /// The index of each recorded array after the first `SEARCHED_MAX`, by its address.
    static LATER_INDICES: RefCell<SortedMap<usize, usize>> = const { RefCell::new(SortedMap::new()) };
}

/// An array that a call's arguments refer to, and the part of the array that they use.
#[derive(Debug, Clone)]
pub struct ReferencedArray {
    pub mapping: Arc<Mapping>,
    /// The smallest range that covers all handles on the array.
    pub byte_range: Range<u64>,
}

/// The blob references of `mappings`, without duplicates.
pub fn blob_refs<'a>(mappings: impl IntoIterator<Item = &'a Arc<Mapping>>) -> Vec<BlobRef> {
    let blobs = mappings.into_iter().map(|mapping| match mapping.content() {
        Content::Blob { id, bytes } => BlobRef { id, bytes },
        Content::File(file) => file.pseudo_blob(),
    });
    SortedSet::from_iter(blobs).into_iter().collect()
}

/// Turns recording on for this process.
pub fn enable() {
    HAS_HANDLES.store(true, Ordering::Relaxed);
}

/// Whether recording is on.
#[inline]
pub fn is_enabled() -> bool {
    HAS_HANDLES.load(Ordering::Relaxed)
}

/// Records a handle on the bytes `range` of `mapping`, if an argument is being written.
pub fn record(mapping: &Arc<Mapping>, range: &Range<u64>) {
    if !IS_RECORDING.get() {
        return;
    }
    RECORDED_ARRAYS.with_borrow_mut(|named| {
        let index = index_for(mapping, named);
        match named.get_mut(index) {
            Some(ReferencedArray { byte_range, .. }) => {
                *byte_range = byte_range.start.min(range.start)..byte_range.end.max(range.end);
            }
            None => {
                named.push(ReferencedArray {
                    mapping: Arc::clone(mapping),
                    byte_range: range.clone(),
                });
            }
        }
    });
}

/// The index that `mapping` has in `recorded`, or gets when it is appended.
fn index_for(mapping: &Arc<Mapping>, recorded: &[ReferencedArray]) -> usize {
    let mut first = recorded.iter().take(SEARCHED_MAX);
    match first.position(|there| Arc::ptr_eq(&there.mapping, mapping)) {
        Some(index) => index,
        None if recorded.len() < SEARCHED_MAX => recorded.len(),
        None => LATER_INDICES.with_borrow_mut(|indices| {
            *indices.entry(Arc::as_ptr(mapping).addr()).or_insert(recorded.len())
        }),
    }
}

/// Runs `write`, which serialises an argument, and records the handles in it.
#[inline]
pub fn recording<R>(write: impl FnOnce() -> R) -> R {
    // A `Serialize` implementation may make another call, so this can nest.
    let _before = is_enabled().then(|| RecordingGuard(IS_RECORDING.replace(true)));
    write()
}

/// Restores `IS_RECORDING` on drop, even if a user's `Serialize` panics.
struct RecordingGuard(bool);

impl Drop for RecordingGuard {
    fn drop(&mut self) {
        IS_RECORDING.set(self.0);
    }
}

/// Takes the arrays that this thread has recorded since the last call.
#[inline]
pub fn take() -> Vec<ReferencedArray> {
    let recorded = if is_enabled() { RECORDED_ARRAYS.take() } else { Vec::new() };
    if recorded.len() > SEARCHED_MAX {
        LATER_INDICES.take();
    }
    recorded
}
