//! Joins the lookups (file accesses) of many tasks into lists. The lists are sent along with
//! outcomes, so that the leader does not get a message per task.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Instant;

use allhands_calls::lookups::Lookup;
use allhands_common::log_level::Level;
use allhands_common::wire::executor::{FromExecutor, StartedTaskRef};
use allhands_common::wire::note::{LINE_BYTES_MAX, LOOKUPS_FIELD, Line, NOTES_MAX, TaskMessage};

/// The size limit of a list. A list is sent as a log line, which also needs room for a field with
/// the list's id.
const LIST_BYTES_MAX: usize = LINE_BYTES_MAX - 64;

#[derive(Debug)]
pub(crate) struct LookupLists {
    /// An id that distinguishes this executor from all others.
    sender_id: u64,
    sent_count: u64,
    /// The unsent lists, each with the first task that contributed to it.
    unsent: Vec<(StartedTaskRef, String)>,
}

impl LookupLists {
    pub(crate) fn new() -> Self {
        let start = (allhands_os::proc::boot_id(), std::process::id(), Instant::now());
        let sender_id = BuildHasherDefault::<DefaultHasher>::new().hash_one(start);
        Self { sender_id, sent_count: 0, unsent: Vec::new() }
    }

    pub(crate) fn add(&mut self, task: StartedTaskRef, lookups: &[Lookup]) {
        for text in lookups.iter().map(Lookup::encode).filter(|it| it.len() <= LIST_BYTES_MAX) {
            let open = self.unsent.last_mut().filter(|(first, list)| {
                first.load_sequence == task.load_sequence
                    && list.len() + text.len() < LIST_BYTES_MAX
            });
            match open {
                Some((_, list)) => list.extend(["\n", &text]),
                None => self.unsent.push((task, text)),
            }
        }
    }

    /// The next message with unsent lists.
    pub(crate) fn take(&mut self) -> Option<FromExecutor> {
        let count = Some(self.unsent.len().min(NOTES_MAX)).filter(|count| *count > 0)?;
        let notes = self.unsent.drain(..count).map(|(task, list)| {
            let name = format!("{} {}", self.sender_id, self.sent_count);
            self.sent_count += 1;
            (task, TaskMessage::Line(Line::new(Level::Debug, &list, &[(LOOKUPS_FIELD, &name)])))
        });
        Some(FromExecutor::Notes(notes.collect()))
    }
}
