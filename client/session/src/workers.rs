//! The names of workers, as reported by the leader. Messages for people show names, not ids.

use allhands_common::hash_map::HashMap;
use allhands_common::id::WorkerId;

/// The maximum number of stored names, including those of workers that have left. No cluster is
/// this large, and the names take at most 10 MiB at 64 bytes each. Further workers are shown by id.
const WORKERS_MAX: usize = 1 << 16;

/// Maps worker ids to names, and tracks which names are ambiguous.
#[derive(Debug, Default)]
pub struct WorkerNames {
    names: HashMap<WorkerId, String>,
    /// The number of workers with each name.
    name_counts: HashMap<String, u32>,
}

impl WorkerNames {
    /// Records new or changed names.
    pub(super) fn update(&mut self, names: Vec<(WorkerId, String)>) {
        for (worker, name) in names {
            if self.names.get(&worker) == Some(&name) {
                continue;
            }
            if let Some(before) = self.names.remove(&worker)
                && let Some(count) = self.name_counts.get_mut(&before)
            {
                *count -= 1;
                if *count == 0 {
                    self.name_counts.remove(&before);
                }
            }
            if self.names.len() < WORKERS_MAX {
                *self.name_counts.entry(name.clone()).or_default() += 1;
                self.names.insert(worker, name);
            }
        }
    }

    /// A worker's display name. It includes the id if another worker has had the same name.
    pub fn name(&self, worker: WorkerId) -> Option<String> {
        let name = self.names.get(&worker)?;
        Some(match self.name_counts.get(name) {
            Some(0 | 1) | None => name.clone(),
            Some(_) => format!("{name} ({worker})"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_with_the_same_name_are_shown_with_their_ids() {
        let mut workers = WorkerNames::default();
        let name = |workers: &WorkerNames, id| workers.name(WorkerId(id));
        assert_eq!(name(&workers, 1), None);
        workers.update(vec![(WorkerId(1), "oak".into()), (WorkerId(2), "elm".into())]);
        assert_eq!(name(&workers, 1), Some("oak".into()));
        workers.update(vec![(WorkerId(3), "oak".into()), (WorkerId(2), "elm".into())]);
        assert_eq!(name(&workers, 1), Some("oak (1)".into()));
        assert_eq!(name(&workers, 3), Some("oak (3)".into()));
        assert_eq!(name(&workers, 2), Some("elm".into()));
        workers.update(vec![(WorkerId(3), "ash".into())]);
        assert_eq!(name(&workers, 1), Some("oak".into()));
        assert_eq!(name(&workers, 3), Some("ash".into()));
    }

    #[test]
    fn client_remembers_a_limited_number_of_worker_names() {
        let mut workers = WorkerNames::default();
        let many = (0..WORKERS_MAX as u64 + 1).map(|id| (WorkerId(id), "oak".into()));
        workers.update(many.collect());
        assert_eq!(workers.names.len(), WORKERS_MAX);
        assert_eq!(workers.name(WorkerId(WORKERS_MAX as u64)), None);
    }
}
