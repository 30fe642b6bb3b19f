//! Takes samples of the memory and processor time of executors, with their descendants, and of the
//! machine's free memory.
//!
//! `/proc` is read on a blocking thread: that may stall when memory is short.

mod cpu_bound;
mod descendants;

use std::time::Duration;

use allhands_agent::{ExecutorSample, Sample};
use allhands_common::net::spawn::spawn_blocking;
use allhands_os::machine::MemoryGauge;
use allhands_os::priority;
use allhands_os::proc::{Stat, private_bytes, proportional_bytes};
use rustix::process::Pid;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::Launch;
use cpu_bound::CpuBoundDetector;
use descendants::{Descendants, SEARCH_INTERVAL};

/// Bounds of the pause between two samples. It is short when the executors could soon fill the
/// memory.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// While the same executors hold the same memory, the pause may grow to this.
const STEADY_PAUSE_MAX: Duration = Duration::from_millis(400);

/// The executors' memory use counts as steady if it changes by less than this.
const STEADY_CHANGE_BYTES_MAX: u64 = 1 << 20;

/// The pause before the first sample. A program that ends sooner is never sampled.
const FIRST_PAUSE: Duration = Duration::from_millis(25);

/// Roughly how much memory one process can allocate in a millisecond.
const GROWTH_BYTES_PER_MS: u64 = 4 << 20;

/// The pause after a sample is at least this many times the processor time that sampling took. This
/// bounds the overhead with many processes.
const PAUSE_TO_COST_RATIO: u32 = 20;

/// An executor to be measured.
#[derive(Debug, Clone)]
pub(crate) struct SampleTarget {
    /// Its usage is still to be filled in.
    pub(crate) sample: ExecutorSample,
    pub(crate) process: Pid,
    /// Whether it shares the pages of packages with the other forks of its template.
    pub(crate) is_fork: bool,
}

/// Decides when samples are taken.
#[derive(Debug)]
pub(crate) struct Meter {
    /// Whether this is a worker daemon, which lowers the [`priority`] of CPU-bound executors. In an
    /// embedded cluster they keep the program's priority, as in joblib.
    is_daemon: bool,
    /// The sampler's state. It is `None` before the first sample, and while a blocking thread has
    /// it.
    sampler: Option<Sampler>,
    pending_sample: Option<JoinHandle<(Sampler, Sample)>>,
    next_sample_at: Option<Instant>,
}

impl Meter {
    pub(crate) const fn new(launch: &Launch) -> Self {
        Self {
            is_daemon: matches!(launch, Launch::Daemon(_)),
            sampler: None,
            pending_sample: None,
            next_sample_at: None,
        }
    }

    pub(crate) const fn next_sample_at(&self) -> Option<Instant> {
        self.next_sample_at
    }

    /// Ends a long pause, because other tasks are about to start.
    pub(crate) fn expect_change(&mut self) {
        if let Some(reader) = self.sampler.as_mut().filter(|reader| reader.steady_samples > 0) {
            reader.steady_samples = 0;
            reader.pause = reader.pause.min(PAUSE_MAX);
            self.next_sample_at =
                self.next_sample_at.map(|due| due.min(Instant::now() + reader.pause));
        }
    }

    /// Begins a sample if one is due, or plans one if it `is_wanted`.
    pub(crate) fn advance(&mut self, is_wanted: bool, targets: impl FnOnce() -> Vec<SampleTarget>) {
        match self.next_sample_at {
            Some(due) if due <= Instant::now() => {
                let reader = self.sampler.take();
                let targets = targets();
                let is_daemon = self.is_daemon;
                self.next_sample_at = None;
                self.pending_sample = Some(spawn_blocking(move || {
                    let mut reader = reader.unwrap_or_else(Sampler::new);
                    let sample = reader.read(&targets);
                    if is_daemon {
                        let computing = reader.cpu_bound.find(Instant::now(), &sample.executors);
                        let theirs =
                            targets.iter().filter(|it| computing.contains(&it.sample.executor));
                        for target in theirs {
                            priority::lower_group(target.process);
                        }
                    }
                    (reader, sample)
                }));
            }
            None if is_wanted && self.pending_sample.is_none() => {
                let pause = self.sampler.as_ref().map_or(FIRST_PAUSE, |reader| reader.pause);
                self.next_sample_at = Some(Instant::now() + pause);
            }
            Some(_) | None => {}
        }
    }

    /// Waits for the sample that has begun, if one has. Safe to cancel.
    pub(crate) async fn next(&mut self) -> Option<Sample> {
        let read = self.pending_sample.as_mut()?.await;
        self.pending_sample = None;
        let (reader, sample) = read.ok()?;
        self.sampler = Some(reader);
        Some(sample).filter(|sample| sample.total_bytes > 0)
    }
}

#[derive(Debug)]
struct Sampler {
    gauge: MemoryGauge,
    descendants: Descendants,
    cpu_bound: CpuBoundDetector,
    pause: Duration,
    /// The executors' total memory use at the last sample.
    held_bytes: u64,
    /// For how many samples in a row the memory use has been steady.
    steady_samples: u32,
    /// Whether new child processes could fill the memory before the next regular search for them.
    is_memory_tight: bool,
}

impl Sampler {
    fn new() -> Self {
        Self {
            gauge: MemoryGauge::new(),
            descendants: Descendants::new(),
            cpu_bound: CpuBoundDetector::default(),
            pause: PAUSE_MIN,
            held_bytes: 0,
            steady_samples: 0,
            is_memory_tight: false,
        }
    }

    fn read(&mut self, targets: &[SampleTarget]) -> Sample {
        let began = thread_cpu_time();
        if !targets.is_empty() && (self.is_memory_tight || self.descendants.is_search_due()) {
            self.descendants
                .search(&targets.iter().map(|it| it.process.as_raw_pid()).collect::<Vec<_>>());
        }
        let executors =
            targets.iter().cloned().map(|SampleTarget { mut sample, process: id, is_fork }| {
                let descendants = self.descendants.of_executor(id.as_raw_pid());
                for process in descendants.iter().copied().chain([id.as_raw_pid()]) {
                    let own_share = (is_fork || !descendants.is_empty())
                        .then(|| proportional_bytes(process))
                        .flatten();
                    sample.memory_bytes +=
                        own_share.or_else(|| private_bytes(process)).unwrap_or(0);
                    sample.cpu_us += Stat::read(process).map_or(0, |stat| stat.cpu_us);
                }
                sample
            });
        let executors: Vec<ExecutorSample> = executors.collect();
        let room = self.gauge.read();
        let until_full = room.free_bytes / GROWTH_BYTES_PER_MS / executors.len().max(1) as u64;
        self.is_memory_tight = Duration::from_millis(until_full) < SEARCH_INTERVAL;
        let cost = thread_cpu_time().saturating_sub(began);
        let longest = self.longest_pause(executors.iter().map(|one| one.memory_bytes).sum());
        self.pause = Duration::from_millis(until_full).clamp(PAUSE_MIN, longest);
        self.pause = self.pause.max(cost * PAUSE_TO_COST_RATIO);
        let total_bytes = room.total_bytes;
        let free_bytes = room.free_bytes;
        let may_swap = room.may_swap;
        Sample { total_bytes, free_bytes, may_swap, executors }
    }

    /// Notes what the executors hold now. Returns how long the next pause may be.
    fn longest_pause(&mut self, held_bytes: u64) -> Duration {
        let change = std::mem::replace(&mut self.held_bytes, held_bytes).abs_diff(held_bytes);
        self.steady_samples = if change < STEADY_CHANGE_BYTES_MAX {
            self.steady_samples.saturating_add(1)
        } else {
            0
        };
        (PAUSE_MAX * (1 + self.steady_samples / 4)).min(STEADY_PAUSE_MAX)
    }
}

fn thread_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use allhands_common::id::ExecutorId;

    use super::*;

    #[test]
    fn memory_usage_is_sampled_less_often_while_it_is_steady() {
        let mut reader = Sampler::new();
        let pauses: Vec<_> = (0..20).map(|_| reader.longest_pause(1 << 30)).collect();
        assert_eq!((pauses[0], pauses[19]), (PAUSE_MAX, STEADY_PAUSE_MAX));
        assert_eq!(reader.longest_pause(2 << 30), PAUSE_MAX);
    }

    #[tokio::test]
    async fn daemon_lowers_the_priority_of_an_executor_that_computes() {
        let mut command = Command::new("sh");
        let script = "while kill -0 $PPID; do :; done";
        let mut shell = command.args(["-c", script]).process_group(0).spawn().unwrap();
        let id = Pid::from_child(&shell);
        let executor = ExecutorId(0);
        let running = vec![Default::default()];
        let empty =
            ExecutorSample { executor, memory_bytes: 0, cpu_us: 0, running, is_importing: false };
        let mut meter =
            Meter { is_daemon: true, sampler: None, pending_sample: None, next_sample_at: None };
        let niceness = || rustix::process::getpriority_process(Some(id)).unwrap();
        let low = (niceness() + 10).min(19);
        let mut cpu_us = 0;
        while niceness() != low && cpu_us < 10_000_000 {
            meter.next_sample_at = Some(Instant::now());
            meter.advance(true, || {
                vec![SampleTarget { sample: empty.clone(), process: id, is_fork: false }]
            });
            cpu_us = meter.next().await.unwrap().executors[0].cpu_us;
        }
        assert_eq!(niceness(), low);
        shell.kill().unwrap();
        shell.wait().unwrap();
    }

    #[test]
    fn memory_of_a_task_process_includes_its_child_processes() {
        let script = "(x=$(head -c 8000000 /dev/zero | tr '\\0' x); echo; read -r _); true";
        let mut command = Command::new("sh");
        command.args(["-c", script]).process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = command.spawn().unwrap();
        BufReader::new(shell.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        let executor = ExecutorId(0);
        let running = Vec::new();
        let empty =
            ExecutorSample { executor, memory_bytes: 0, cpu_us: 0, running, is_importing: false };
        let sample = Sampler::new().read(&[SampleTarget {
            sample: empty,
            process: Pid::from_child(&shell),
            is_fork: false,
        }]);
        assert!(
            sample.executors[0].memory_bytes >= 8_000_000,
            "the task's memory should include its child's: {sample:?}"
        );
        shell.wait().unwrap();
    }

    #[test]
    fn a_fork_is_charged_only_its_share_of_the_template() {
        let script = "x=$(head -c 8000000 /dev/zero | tr '\\0' x)
            (read -r id _ </proc/self/stat; echo $id; read -r _); true";
        let mut command = Command::new("sh");
        command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut template = command.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(template.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let process = Pid::from_raw(line.trim().parse().unwrap()).unwrap();
        let [share, whole] = [true, false].map(|is_fork| {
            let sample = ExecutorSample {
                executor: ExecutorId(0),
                memory_bytes: 0,
                cpu_us: 0,
                running: Vec::new(),
                is_importing: false,
            };
            let sample = Sampler::new().read(&[SampleTarget { sample, process, is_fork }]);
            sample.executors[0].memory_bytes
        });
        assert!(share < whole / 4 * 3, "{share} bytes should be about half of {whole}");
        template.wait().unwrap();
    }
}
