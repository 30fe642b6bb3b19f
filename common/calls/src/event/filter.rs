//! What executors ask about their program's filter, and whether the answers still hold.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use allhands_common::codec;
use allhands_common::hash_map::HashMap;
use allhands_common::wire::log_filter::CALLSITE_BYTES_MAX;
use allhands_os::sync::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::Callsite;

/// How often this program's filter has changed its mind about a callsite of its tasks.
static CHANGES: AtomicU32 = AtomicU32::new(0);

/// The callsite that an executor [asks about](allhands_common::wire::log_filter).
#[derive(Debug, Serialize, Deserialize)]
pub struct Inquiry {
    pub callsite: Callsite,
    pub kind: Kind,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Kind {
    Event,
    Span,
    /// What `log` has in place of an event.
    Record,
}

impl Inquiry {
    /// Returns `None` if it is too large.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        codec::encode(self, &mut bytes).ok()?;
        (bytes.len() <= CALLSITE_BYTES_MAX).then_some(bytes)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode(bytes).ok()
    }
}

/// Whether the program's logger wants such records.
pub fn logger_wants(callsite: &Callsite) -> bool {
    *logger_answers().entry(callsite.clone()).or_insert_with(|| is_enabled(callsite))
}

/// Records that an answer about a callsite no longer holds.
pub fn note_change() {
    CHANGES.fetch_add(1, Ordering::Relaxed);
}

/// How many answers have changed. A logger does not announce a change, so this asks it again.
pub fn count_changes() -> u32 {
    for (callsite, answer) in logger_answers().iter_mut() {
        if is_enabled(callsite) != *answer {
            *answer = !*answer;
            note_change();
        }
    }
    CHANGES.load(Ordering::Relaxed)
}

fn logger_answers() -> MutexGuard<'static, HashMap<Callsite, bool>> {
    static ANSWERS: LazyLock<Mutex<HashMap<Callsite, bool>>> = LazyLock::new(Mutex::default);
    ANSWERS.lock()
}

fn is_enabled(callsite: &Callsite) -> bool {
    let mut metadata = log::Metadata::builder();
    log::logger().enabled(&metadata.level(callsite.log_level()).target(&callsite.target).build())
}
