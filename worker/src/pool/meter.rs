//! Takes samples of the memory and processor time of executors, with their descendants, and of the machine's free memory.
//!
//! `/proc` is read on a blocking thread: that may stall when memory is short.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use allhands_scheduler::{ExecutorSample, Sample};
use allhands_store::machine::Gauge;
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::Pid;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

/// Bounds of the pause between two samples. It is short when the executors could soon fill the memory.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// While the same executors hold the same memory, the pause may grow to this.
const STEADY_PAUSE_MAX: Duration = Duration::from_millis(400);

/// A smaller change of the executors' memory counts as none.
const STEADY_BYTES: u64 = 1 << 20;

/// The first pause. A program that ends within it pays nothing.
const FIRST_PAUSE: Duration = Duration::from_millis(25);

/// About what one process can take in a millisecond.
const GROWTH_BYTES_PER_MS: u64 = 4 << 20;

/// Sampling takes at most one part in this many of a core, however many processes there are.
const COST_SHARE: u32 = 20;

/// How often all processes are searched for new descendants, if the machine has started any.
const SEARCH_EVERY: Duration = Duration::from_millis(200);

/// The same if it seems to have started none. Some sandboxes do not tell.
const SEARCH_AT_LEAST_EVERY: Duration = Duration::from_secs(5);

/// An executor whose figures are to be filled in, and its process.
pub(crate) type Subject = (ExecutorSample, Pid);

/// Decides when samples are taken.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// `None` before the first sample, and during one.
    reader: Option<Reader>,
    reading: Option<JoinHandle<(Reader, Sample)>>,
    due: Option<Instant>,
}

impl Meter {
    pub(crate) const fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Ends a long pause, because other tasks are about to start.
    pub(crate) fn expect_change(&mut self) {
        if let Some(reader) = self.reader.as_mut().filter(|reader| reader.steady_samples > 0) {
            (reader.steady_samples, reader.pause) = (0, reader.pause.min(PAUSE_MAX));
            self.due = self.due.map(|due| due.min(Instant::now() + reader.pause));
        }
    }

    /// Begins a sample if one is due, or plans one if it `is_wanted`.
    pub(crate) fn advance(&mut self, is_wanted: bool, subjects: impl FnOnce() -> Vec<Subject>) {
        match self.due {
            Some(due) if due <= Instant::now() => {
                let (reader, subjects) = (self.reader.take(), subjects());
                self.due = None;
                self.reading = Some(spawn_blocking(move || {
                    let mut reader = reader.unwrap_or_else(Reader::new);
                    let sample = reader.read(subjects);
                    (reader, sample)
                }));
            }
            None if is_wanted && self.reading.is_none() => {
                let pause = self.reader.as_ref().map_or(FIRST_PAUSE, |reader| reader.pause);
                self.due = Some(Instant::now() + pause);
            }
            Some(_) | None => {}
        }
    }

    /// Waits for the sample that has begun, if one has. Safe to cancel.
    pub(crate) async fn next(&mut self) -> Option<Sample> {
        let read = self.reading.as_mut()?.await;
        self.reading = None;
        let (reader, sample) = read.ok()?;
        self.reader = Some(reader);
        Some(sample).filter(|sample| sample.total_bytes > 0)
    }
}

#[derive(Debug)]
struct Reader {
    gauge: Gauge,
    /// Every process of the machine, with the executor that it descends from.
    ancestors: BTreeMap<i32, Option<i32>>,
    /// The descendants of each executor that has any.
    families: BTreeMap<i32, Vec<i32>>,
    /// When the last search began, and the newest process then.
    searched: Option<(std::time::Instant, Option<i32>)>,
    pause: Duration,
    /// What the executors held at the last sample, and for how many samples that has not changed.
    held_bytes: u64,
    steady_samples: u32,
    /// Whether new processes could fill the memory before the next regular search.
    is_tight: bool,
}

impl Reader {
    fn new() -> Self {
        let (ancestors, families) = Default::default();
        Self {
            gauge: Gauge::new(),
            ancestors,
            families,
            searched: None,
            pause: PAUSE_MIN,
            held_bytes: 0,
            steady_samples: 0,
            is_tight: false,
        }
    }

    fn read(&mut self, subjects: Vec<Subject>) -> Sample {
        let began = thread_time();
        if !subjects.is_empty() && self.is_search_due() {
            self.search(&subjects.iter().map(|(_, id)| id.as_raw_pid()).collect::<Vec<_>>());
        }
        let executors = subjects.into_iter().map(|(mut sample, id)| {
            let descendants = self.families.get(&id.as_raw_pid()).map_or(&[][..], Vec::as_slice);
            for process in descendants.iter().copied().chain([id.as_raw_pid()]) {
                let own_share = (!descendants.is_empty()).then(|| share_bytes(process)).flatten();
                sample.memory_bytes += own_share.or_else(|| private_bytes(process)).unwrap_or(0);
                sample.cpu_us += Stat::of(process).map_or(0, |stat| stat.cpu_us);
            }
            sample
        });
        let executors: Vec<ExecutorSample> = executors.collect();
        let room = self.gauge.read();
        let until_full = room.free_bytes / GROWTH_BYTES_PER_MS / executors.len().max(1) as u64;
        self.is_tight = Duration::from_millis(until_full) < SEARCH_EVERY;
        let cost = thread_time().saturating_sub(began);
        let longest = self.longest_pause(executors.iter().map(|one| one.memory_bytes).sum());
        self.pause = Duration::from_millis(until_full).clamp(PAUSE_MIN, longest);
        self.pause = self.pause.max(cost * COST_SHARE);
        let (total_bytes, free_bytes, may_swap) =
            (room.total_bytes, room.free_bytes, room.may_swap);
        Sample { total_bytes, free_bytes, may_swap, executors }
    }

    /// Notes what the executors hold now. Returns how long the next pause may be.
    fn longest_pause(&mut self, held_bytes: u64) -> Duration {
        let change = std::mem::replace(&mut self.held_bytes, held_bytes).abs_diff(held_bytes);
        self.steady_samples =
            if change < STEADY_BYTES { self.steady_samples.saturating_add(1) } else { 0 };
        (PAUSE_MAX * (1 + self.steady_samples / 4)).min(STEADY_PAUSE_MAX)
    }

    /// A search is most of the cost of sampling, on a machine with many processes.
    fn is_search_due(&self) -> bool {
        self.searched.is_none_or(|(at, newest)| match at.elapsed() {
            age if age < SEARCH_EVERY && !self.is_tight => false,
            age => age >= SEARCH_AT_LEAST_EVERY || newest.is_none() || newest != newest_process(),
        })
    }

    /// Finds out which of the new processes descend from `executors`. Not every kernel lists a process's children.
    fn search(&mut self, executors: &[i32]) {
        self.searched = Some((std::time::Instant::now(), newest_process()));
        self.families.clear();
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let before = std::mem::take(&mut self.ancestors);
        for process in entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
            let ancestor = before.get(&process).copied().unwrap_or_else(|| {
                // An orphan keeps its group, and a process with a group of its own keeps its parent.
                let Stat { parent, group, .. } = Stat::of(process)?;
                let of_parent = || self.ancestors.get(&parent).or_else(|| before.get(&parent));
                let direct = [group, parent].into_iter().find(|id| executors.contains(id));
                direct.or_else(|| *of_parent()?)
            });
            self.ancestors.insert(process, ancestor);
            if let Some(ancestor) = ancestor.filter(|ancestor| *ancestor != process) {
                self.families.entry(ancestor).or_default().push(process);
            }
        }
    }
}

/// The id of the process or thread that was started last.
fn newest_process() -> Option<i32> {
    let text = fs::read_to_string("/proc/loadavg").ok()?;
    text.split_whitespace().last()?.parse().ok().filter(|id| *id > 0)
}

fn thread_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

/// Some fields of `/proc/PID/stat`.
#[derive(Debug, PartialEq)]
struct Stat {
    parent: i32,
    group: i32,
    /// With that of the children which it has waited for.
    cpu_us: u64,
}

impl Stat {
    fn of(process: i32) -> Option<Self> {
        Self::parse(&String::from_utf8_lossy(&fs::read(format!("/proc/{process}/stat")).ok()?))
    }

    fn parse(text: &str) -> Option<Self> {
        // The process's name comes before, and may contain anything.
        let mut fields = text.rsplit_once(") ")?.1.split(' ').skip(1);
        let (parent, group) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        let ticks: u64 = fields.skip(8).take(4).filter_map(|field| field.parse::<u64>().ok()).sum();
        Some(Self { parent, group, cpu_us: ticks * 1_000_000 / clock_ticks_per_second() })
    }
}

/// The resident memory that is neither a file's nor shared memory.
fn private_bytes(process: i32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{process}/statm")).ok()?;
    let mut pages = text.split(' ').skip(1).map(|field| field.parse::<u64>().ok());
    Some(pages.next()??.saturating_sub(pages.next()??) * page_size() as u64)
}

/// Like [`private_bytes`], with pages divided among the forks that share them. The kernel walks all pages for it.
fn share_bytes(process: i32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{process}/smaps_rollup")).ok()?;
    Some(allhands_store::machine::field(&text, "Pss_Anon:")? << 10)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use allhands_common::id::ExecutorId;

    use super::*;

    #[test]
    fn proc_stat_is_parsed_correctly_when_the_process_name_has_parentheses() {
        let stat = Stat::parse("7 (a) b) S 5 6 6 0 -1 0 1 2 3 4 100 50 30 20 20 0 1").unwrap();
        let cpu_us = 200 * 1_000_000 / clock_ticks_per_second();
        assert_eq!(stat, Stat { parent: 5, group: 6, cpu_us });
    }

    #[test]
    fn memory_usage_is_sampled_less_often_while_it_is_steady() {
        let mut reader = Reader::new();
        let pauses: Vec<_> = (0..20).map(|_| reader.longest_pause(1 << 30)).collect();
        assert_eq!((pauses[0], pauses[19]), (PAUSE_MAX, STEADY_PAUSE_MAX));
        assert_eq!(reader.longest_pause(2 << 30), PAUSE_MAX);
    }

    #[test]
    fn memory_of_a_task_process_includes_its_child_processes() {
        let script = "(x=$(head -c 8000000 /dev/zero | tr '\\0' x); echo; read -r _); true";
        let mut command = Command::new("sh");
        command.args(["-c", script]).process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = command.spawn().unwrap();
        BufReader::new(shell.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        let (executor, running) = (ExecutorId(0), Vec::new());
        let empty = ExecutorSample { executor, memory_bytes: 0, cpu_us: 0, running };
        let sample = Reader::new().read(vec![(empty, Pid::from_child(&shell))]);
        assert!(sample.executors[0].memory_bytes >= 8_000_000, "{sample:?}");
        shell.wait().unwrap();
    }
}
