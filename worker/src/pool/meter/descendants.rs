//! Finds the processes that descend from executors. Not every kernel lists a process's children.
//!
//! Process ids are given out in order, so a search usually probes only those since the last one. A
//! listing of `/proc` takes milliseconds on a machine with many processes.

use std::thread;
use std::time::{Duration, Instant};

use allhands_common::sorted::SortedMap;
use allhands_os::proc::{Stat, last_pid, processes};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use rustix::thread::gettid;

/// The interval between searches, unless memory is short.
pub(super) const SEARCH_INTERVAL: Duration = Duration::from_millis(200);

/// If more process ids than this are new, listing `/proc` is cheaper than probing each id.
const PROBES_MAX: i32 = 4096;

/// If the last search is older than this, process ids may have wrapped around unnoticed, so `/proc`
/// is listed.
const SEARCH_AGE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Descendants {
    /// Whether [`last_pid`] can be trusted. Some sandboxes fake it.
    has_pid_counter: bool,
    /// Examined processes, each with the executor that it descends from.
    ancestors: SortedMap<i32, Option<i32>>,
    /// The descendants of each executor that has any.
    by_executor: SortedMap<i32, Vec<i32>>,
    searched_at: Option<Instant>,
    /// The newest process id at each of the last two searches. Each id is probed in two searches,
    /// because the kernel allocates it before the process becomes visible.
    newest_pids: Option<[i32; 2]>,
}

impl Descendants {
    pub(super) fn new() -> Self {
        let (ancestors, by_executor, searched_at, newest_pids) = Default::default();
        Self {
            has_pid_counter: has_pid_counter(),
            ancestors,
            by_executor,
            searched_at,
            newest_pids,
        }
    }

    pub(super) fn of_executor(&self, executor: i32) -> &[i32] {
        self.by_executor.get(&executor).map_or(&[], Vec::as_slice)
    }

    pub(super) fn is_search_due(&self) -> bool {
        self.searched_at.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL)
    }

    pub(super) fn search(&mut self, executors: &[i32]) {
        let probed = self.newest_pids;
        let Some(processes) = self.probe(executors).or_else(processes) else {
            // No descriptor is free. The next search covers these ids too.
            self.newest_pids = probed;
            return;
        };
        self.searched_at = Some(Instant::now());
        self.by_executor.clear();
        let before = std::mem::take(&mut self.ancestors);
        for process in processes {
            let ancestor = before.get(&process).copied().unwrap_or_else(|| {
                // Check both the group and the parent: an orphan still has the executor's group,
                // and a process that has left the group still has its parent.
                let Stat { parent_pid, process_group, .. } = Stat::read(process)?;
                let of_parent =
                    || self.ancestors.get(&parent_pid).or_else(|| before.get(&parent_pid));
                let direct =
                    [process_group, parent_pid].into_iter().find(|id| executors.contains(id));
                direct.or_else(|| *of_parent()?)
            });
            self.ancestors.insert(process, ancestor);
            if let Some(ancestor) = ancestor.filter(|ancestor| *ancestor != process) {
                self.by_executor.entry(ancestor).or_default().push(process);
            }
        }
    }

    /// Returns the known descendants that still exist, and then the new processes. Returns `None`
    /// if `/proc` must be listed instead.
    fn probe(&mut self, executors: &[i32]) -> Option<Vec<i32>> {
        let newest = self.has_pid_counter.then(last_pid)??;
        let [from, last] = match self.newest_pids {
            Some(probed) => probed,
            None => [*executors.iter().min()?, *executors.iter().max()?],
        };
        self.newest_pids = Some([last, newest]);
        let is_recent = self.searched_at.is_none_or(|at| at.elapsed() < SEARCH_AGE_MAX);
        if !is_recent || ![from, last, newest].is_sorted() || newest - from > PROBES_MAX {
            return None;
        }
        let new = from + 1..newest + 1;
        let known = self.by_executor.values().flatten().copied().filter(|id| !new.contains(id));
        let ids = known.chain(new.clone());
        let found: Option<Vec<_>> = ids.map(|id| Some(is_process(id)?.then_some(id))).collect();
        Some(found?.into_iter().flatten().collect())
    }
}

/// Whether `id` is a process rather than a secondary thread; `/proc` shows both alike. Returns
/// `None` if the system cannot tell.
fn is_process(id: i32) -> Option<bool> {
    match pidfd_open(Pid::from_raw(id)?, PidfdFlags::empty()) {
        Ok(_) => Some(true),
        Err(Errno::SRCH | Errno::INVAL | Errno::NOENT) => Some(false),
        Err(_) => None,
    }
}

fn has_pid_counter() -> bool {
    let before = last_pid();
    let thread = thread::Builder::new().spawn(|| gettid().as_raw_pid());
    let id = thread.ok().and_then(|thread| thread.join().ok());
    before < id && id <= last_pid()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn probing_and_listing_both_follow_a_child_from_its_start_to_its_end() {
        for has_counter in [has_pid_counter(), false] {
            let script = "read -r _; setsid sh -c 'echo $$; read -r _'; echo 0; read -r _";
            let mut command = Command::new("sh");
            command.args(["-c", script]).process_group(0);
            let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            let executor = Pid::from_child(&shell).as_raw_pid();
            let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines();
            let mut step = || {
                writeln!(shell.stdin.as_ref().unwrap()).unwrap();
                lines.next().unwrap().unwrap().parse::<i32>().unwrap()
            };
            let mut descendants =
                Descendants { has_pid_counter: has_counter, ..Descendants::new() };
            let mut search = || {
                descendants.search(&[executor]);
                descendants.of_executor(executor).to_vec()
            };
            assert!(search().is_empty());
            let child = step();
            assert_eq!([search(), search(), search()], [[child]; 3]);
            step();
            assert!(search().is_empty());
            shell.wait().unwrap();
        }
    }

    #[test]
    fn thread_does_not_count_as_a_process() {
        assert_eq!(is_process(rustix::process::getpid().as_raw_pid()), Some(true));
        let thread = thread::spawn(|| is_process(gettid().as_raw_pid()));
        assert_eq!(thread.join().unwrap(), Some(false));
    }

    #[test]
    fn wrapped_ids_cause_a_listing() {
        let mut descendants =
            Descendants { newest_pids: Some([i32::MAX; 2]), ..Descendants::new() };
        assert_eq!([descendants.probe(&[1]), descendants.probe(&[1])], [None, None]);
    }
}
