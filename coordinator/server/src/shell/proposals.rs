//! Groups commands into log entries. Everything that arrives while entries are in flight becomes
//! the next entry, within the bounds of `common::limit`.
//!
//! Commands that nobody waits for, such as acknowledgements, go with the next entry or after a
//! short delay. If the log is busy, the outcomes of long-running ranges are delayed too, because
//! every entry costs each coordinator a disk sync, and hundreds of workers report all the time. On
//! slow disks a command also waits for the other commands of its batch, so that they share one
//! sync.

use std::collections::VecDeque;
use std::time::Duration;

use allhands_common::bulk::{self, HasBulk};
use allhands_common::codec::{self, DecodeError, EncodeError};
use allhands_common::execution::Dependency;
use allhands_common::limit::{ENTRY_BYTES_MAX, ENTRY_COMMANDS_MAX};
use allhands_common::time::{ClusterTime, Instant};
use allhands_scheduler::{Command, Entry};
use bytes::{BufMut, Bytes, BytesMut};

/// Upper bound on the encoded size of a command that has only ids and numbers, not counting its
/// payload.
const COMMAND_OVERHEAD_BYTES: usize = 64;

/// The encoded size of one item in `Command::Acknowledge`: a batch id and a count.
const ACKNOWLEDGE_ITEM_BYTES: usize = 24;

/// The encoded size of one item in `Command::Persist`: a blob's id, its length and a count.
const PERSIST_REQUEST_BYTES: usize = 48;

/// Size of an entry without its commands.
const ENTRY_HEAD_BYTES: usize = 64;

/// Why bytes cannot be decoded as an entry of this version.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EntryError {
    /// The entry is shorter than its length prefix declares.
    #[error("the entry is truncated: it has only {0} bytes")]
    Truncated(usize),
    /// The head of the entry was encoded by another version.
    #[error(
        "the entry was probably written by a newer version of allhands: upgrade this coordinator"
    )]
    Head(#[from] DecodeError),
    /// The payload does not have the lengths that the head declares.
    #[error("a log entry's payload does not match its header")]
    Bulk(#[from] bulk::BulkMismatch),
}

/// How long a command that nobody waits for may be delayed.
const UNAWAITED_DELAY_MAX: Duration = Duration::from_millis(20);

/// Outcomes are delayed by at most their tasks' run time divided by this.
const RUN_TIME_TO_DELAY_RATIO: u32 = 8;

/// The shortest delay between entries that is worth waiting for. Timers are too coarse for less.
const ENTRY_SPACING_MIN: Duration = Duration::from_millis(2);
/// How long after the previous entry an `Urgency::Streamed` command is proposed.
const STREAMED_ENTRY_SPACING: Duration = Duration::from_millis(8);

/// A command waits for the rest of its batch only if commits take at least this long. With quicker
/// commits, a second commit costs less than the wait.
const SLOW_COMMIT_THRESHOLD: Duration = Duration::from_millis(3);

/// How soon a command must be proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// A client or worker is waiting for the command's commit.
    Awaited,
    /// The commit is awaited, but more commands of the same batch are about to arrive. The command
    /// is delayed by at most the time of one commit.
    Partial,
    /// The command is part of a steady stream of calls or outcomes. It may be delayed, because the
    /// workers have other tasks meanwhile.
    Streamed,
    /// Nobody waits for the command's commit.
    Unawaited,
}

/// The commands that are queued for the next log entries.
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    queue: VecDeque<(Command, usize)>,
    /// Total size of the waiting commands.
    queued_bytes: usize,
    /// Whether somebody waits for the commit of a queued command.
    is_awaited: bool,
    /// When the queued commands are proposed even if nobody waits for them.
    deadline: Option<Instant>,
    /// When the last entry went to a replicated log.
    pub(super) last_proposed_at: Option<Instant>,
    /// How long the quickest of the recent commits took.
    commit_latency: Duration,
}

impl Proposals {
    /// Queues a command.
    ///
    /// # Errors
    /// Returns the command if it is too large for an entry.
    pub(crate) fn push(
        &mut self,
        now: Instant,
        mut command: Command,
        urgency: Urgency,
    ) -> Result<(), OversizedCommand> {
        let mut encoded_bytes = size_without_payload(&command);
        command.each_bulk(&mut |bulk| encoded_bytes += bulk.bytes.len());
        if encoded_bytes > ENTRY_BYTES_MAX - ENTRY_HEAD_BYTES {
            return Err(OversizedCommand { command: Box::new(command), encoded_bytes });
        }
        let lingers = urgency == Urgency::Partial && self.commit_latency >= SLOW_COMMIT_THRESHOLD;
        let streamed = self
            .last_proposed_at
            .filter(|_| urgency == Urgency::Streamed)
            .map(|at| at + STREAMED_ENTRY_SPACING);
        let deferred = self.deferred_until(&command).max(streamed).filter(|until| *until > now);
        let deferred = deferred.or_else(|| lingers.then(|| now + self.commit_latency));
        self.is_awaited |= urgency != Urgency::Unawaited && deferred.is_none();
        self.deadline =
            self.deadline.into_iter().chain(deferred).chain([now + UNAWAITED_DELAY_MAX]).min();
        self.queue.push_back((command, encoded_bytes));
        self.queued_bytes += encoded_bytes;
        Ok(())
    }

    /// The time until which a `Finish` command may be delayed, so that other commands can share its
    /// entry.
    fn deferred_until(&self, command: &Command) -> Option<Instant> {
        let Command::Finish { task_us, range, .. } = command else { return None };
        let run_us = task_us.saturating_mul(range.len());
        let spacing = Duration::from_micros((run_us / RUN_TIME_TO_DELAY_RATIO).into())
            .min(UNAWAITED_DELAY_MAX);
        self.last_proposed_at.filter(|_| spacing >= ENTRY_SPACING_MIN).map(|at| at + spacing)
    }

    /// Updates the estimate of the commit latency, now that the last entry is committed.
    pub(crate) fn record_commit(&mut self, now: Instant) {
        let elapsed = self.last_proposed_at.map_or(Duration::ZERO, |at| now.since(at));
        // The estimate rises slowly, because a single stall does not mean that the disks are slow.
        self.commit_latency = elapsed.min(self.commit_latency + SLOW_COMMIT_THRESHOLD / 4);
    }

    /// Marks the queued commands as awaited.
    pub(crate) fn mark_awaited(&mut self) {
        self.is_awaited = !self.queue.is_empty();
    }

    /// Total size of the waiting commands.
    pub(crate) const fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Whether an entry should be made now.
    pub(crate) fn should_propose(&self, now: Instant) -> bool {
        self.is_awaited
            || self.queue.len() >= ENTRY_COMMANDS_MAX
            || self.deadline.is_some_and(|due| due <= now)
    }

    /// The latest time at which the queued commands should be proposed.
    pub(crate) const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Takes as many commands as fit into one entry.
    pub(crate) fn take_entry(&mut self, at: ClusterTime) -> Option<Entry> {
        let mut commands = Vec::new();
        let mut bytes = 0;
        while let Some((_, more)) = self.queue.front() {
            let full = bytes + more > ENTRY_BYTES_MAX - ENTRY_HEAD_BYTES
                || commands.len() >= ENTRY_COMMANDS_MAX;
            if full && !commands.is_empty() {
                break;
            }
            let Some((command, more)) = self.queue.pop_front() else { break };
            bytes += more;
            self.queued_bytes -= more;
            commands.push(command);
        }
        if self.queue.is_empty() {
            self.is_awaited = false;
            self.deadline = None;
            // Free the capacity that a burst has left.
            self.queue.shrink_to(ENTRY_COMMANDS_MAX / 4);
        }
        (!commands.is_empty()).then_some(Entry { at, commands })
    }
}

/// A command that no entry can hold.
#[derive(Debug)]
pub(crate) struct OversizedCommand {
    pub(crate) command: Box<Command>,
    /// The command's encoded size.
    pub(crate) encoded_bytes: usize,
}

/// Upper bound on a command's encoded size, without its payload. Rare commands with arbitrary
/// strings are encoded to measure them.
fn size_without_payload(command: &Command) -> usize {
    match command {
        Command::Acknowledge(batches) => {
            COMMAND_OVERHEAD_BYTES + ACKNOWLEDGE_ITEM_BYTES * batches.len()
        }
        Command::Persist { blobs, .. } => {
            COMMAND_OVERHEAD_BYTES + PERSIST_REQUEST_BYTES * blobs.len()
        }
        Command::Append { dependencies, .. } | Command::Finish { dependencies, .. } => {
            COMMAND_OVERHEAD_BYTES + Dependency::ENCODED_BYTES_MAX * dependencies.len()
        }
        Command::Seal { .. }
        | Command::StoreValue(_)
        | Command::CountTry { .. }
        | Command::Start { .. }
        | Command::CloseSession { .. }
        | Command::ParkSession { .. }
        | Command::ResumeSession { .. }
        | Command::Rescue { .. }
        | Command::AttachJob { .. }
        | Command::Forward { .. }
        | Command::CacheHit { .. }
        | Command::ReduceCache { .. }
        | Command::Lease { .. }
        | Command::ExpireJob { .. }
        | Command::DiscardJob { .. }
        | Command::RaiseProtocol { .. }
        | Command::Clock { .. }
        | Command::LoseWorker { .. }
        | Command::LeaveWorker { .. } => COMMAND_OVERHEAD_BYTES,
        Command::OpenBatch { spec, dependencies, .. } => {
            spec.encoded_bytes_max() + Dependency::ENCODED_BYTES_MAX * dependencies.len()
        }
        Command::Call { child, .. } => child.spec.encoded_bytes_max() + child.reference_bytes(),
        Command::OpenSession { .. }
        | Command::OpenJob { .. }
        | Command::Stop { .. }
        | Command::StopJob { .. }
        | Command::Fail { .. }
        | Command::CancelTasks { .. }
        | Command::CancelGroup { .. }
        | Command::Trust(_)
        | Command::Lineage(_)
        | Command::DropValues { .. }
        | Command::ImportResults { .. }
        | Command::Driver { .. }
        | Command::StopProgram { .. }
        | Command::CollectJob { .. }
        | Command::Reject { .. }
        | Command::ChangeTeam(_)
        | Command::ReduceTeamCache { .. }
        | Command::JoinWorker { .. } => codec::encoded_bytes(command).unwrap_or(usize::MAX / 2),
    }
}

/// Encodes an entry for the log: a length prefix, the commands without their payloads, and then the
/// payloads.
pub(crate) fn encode(mut entry: Entry) -> Result<Bytes, EncodeError> {
    let mut parts = Vec::new();
    entry.each_bulk(&mut |bulk| parts.push(bulk.bytes.clone()));
    let mut head = Vec::new();
    codec::encode(&entry, &mut head)?;
    let length = 4 + head.len() + parts.iter().map(Bytes::len).sum::<usize>();
    let mut bytes = BytesMut::with_capacity(length);
    bytes.put_u32_le(u32::try_from(head.len()).unwrap_or(u32::MAX));
    bytes.put_slice(&head);
    for part in &parts {
        bytes.put_slice(part);
    }
    Ok(bytes.freeze())
}

/// Decodes an entry. The commands' payloads are slices of `bytes`, not copies.
pub(crate) fn decode(mut bytes: Bytes) -> Result<Entry, EntryError> {
    let whole = bytes.len();
    let Some(length) = bytes.get(..4).and_then(|four| four.try_into().ok()) else {
        return Err(EntryError::Truncated(whole));
    };
    let length = u32::from_le_bytes(length) as usize;
    if bytes.len() < 4 + length {
        return Err(EntryError::Truncated(whole));
    }
    let head = bytes.split_to(4 + length);
    let mut entry: Entry = codec::decode(&head[4..])?;
    bulk::attach(&mut entry, bytes)?;
    Ok(entry)
}

#[cfg(test)]
mod tests {
    use allhands_common::id::{AttemptId, BatchId, JobId, SessionId, WorkerId};
    use allhands_common::policy::{BatchSpec, Policy};
    use allhands_common::range::TaskRange;

    use super::*;

    fn append(bytes: usize) -> Command {
        let segment = Bytes::from(vec![7; bytes]).into();
        Command::Append {
            batch: BatchId([1; 16]),
            first: 0,
            tasks: 1,
            segment,
            dependencies: Vec::new(),
        }
    }

    #[test]
    fn log_entry_round_trips_with_its_payload() {
        let commands = vec![append(5), Command::Seal { batch: BatchId([1; 16]), tasks: 1 }];
        let entry = Entry { at: ClusterTime(9), commands };
        let bytes = encode(entry.clone()).unwrap();
        let again = decode(bytes.clone()).unwrap();
        let mut sent = entry;
        let mut got = again;
        assert_eq!(bulk::gather(&mut sent), bulk::gather(&mut got));
        assert_eq!((got.at, got.commands.len()), (ClusterTime(9), 2));
        assert!(matches!(decode(bytes.slice(..3)), Err(EntryError::Truncated(3))));
        assert!(matches!(decode(bytes.slice(..bytes.len() - 1)), Err(EntryError::Bulk(_))));
    }

    #[test]
    fn non_urgent_commands_wait_to_share_a_log_entry() {
        let mut proposals = Proposals::default();
        let acknowledge = Command::Acknowledge(vec![(BatchId([1; 16]), 1)]);
        proposals.push(Instant(0), acknowledge, Urgency::Unawaited).unwrap();
        assert!(!proposals.should_propose(Instant(0)));
        assert!(proposals.should_propose(Instant(0) + UNAWAITED_DELAY_MAX));
        proposals.push(Instant(0), append(1), Urgency::Awaited).unwrap();
        assert!(proposals.should_propose(Instant(0)));
        assert_eq!(proposals.take_entry(ClusterTime(0)).map(|entry| entry.commands.len()), Some(2));
        assert!(!proposals.should_propose(Instant(u64::MAX)));
        proposals.mark_awaited();
        assert!(
            !proposals.should_propose(Instant(u64::MAX)),
            "an empty entry should not be proposed"
        );
        proposals.push(Instant(0), append(1), Urgency::Unawaited).unwrap();
        proposals.mark_awaited();
        assert!(proposals.should_propose(Instant(0)));
    }

    #[test]
    fn busy_leader_delays_raft_writes_for_results_of_long_tasks_but_not_of_short_ones() {
        let waits_until = |now_us, task_us| {
            let finish = Command::Finish {
                batch: BatchId([1; 16]),
                attempt: AttemptId::default(),
                worker: WorkerId(1),
                range: TaskRange::new(0, 1),
                segment: Bytes::new().into(),
                dependencies: Vec::new(),
                task_us,
                at_ms: 0,
                is_known_attempt: true,
            };
            let mut proposals =
                Proposals { last_proposed_at: Some(Instant(0)), ..Default::default() };
            proposals.push(Instant(now_us), finish, Urgency::Awaited).unwrap();
            proposals.deadline().filter(|_| !proposals.should_propose(Instant(now_us)))
        };
        assert_eq!(waits_until(1, 10_000), None);
        assert_eq!(waits_until(1, 80_000), Some(Instant(10_000)));
        assert_eq!(waits_until(1, u32::MAX), Some(Instant(0) + UNAWAITED_DELAY_MAX));
        assert_eq!(
            waits_until(10_000, 80_000),
            None,
            "a result should not wait if nothing was proposed recently"
        );
    }

    #[test]
    fn part_of_a_batch_waits_for_the_rest_only_if_commits_are_slow() {
        let after = |commits_us: &[u64]| {
            let mut proposals =
                Proposals { last_proposed_at: Some(Instant(0)), ..Default::default() };
            for us in commits_us {
                proposals.record_commit(Instant(*us));
            }
            proposals.push(Instant(0), append(1), Urgency::Partial).unwrap();
            proposals
        };
        assert!(after(&[500, 500, 900_000]).should_propose(Instant(0)));
        let mut slow = after(&[5_000; 10]);
        assert!(!slow.should_propose(Instant(4_999)) && slow.should_propose(Instant(5_000)));
        slow.push(Instant(1), append(1), Urgency::Awaited).unwrap();
        assert!(slow.should_propose(Instant(1)));
    }

    #[test]
    fn commands_of_a_stream_share_an_entry_only_in_a_busy_log() {
        for (now, is_at_once) in [(1_000, false), (8_000, true)] {
            let mut proposals =
                Proposals { last_proposed_at: Some(Instant(0)), ..Default::default() };
            proposals.push(Instant(now), append(1), Urgency::Streamed).unwrap();
            assert_eq!(proposals.should_propose(Instant(now)), is_at_once);
            assert!(proposals.should_propose(Instant(8_000)));
        }
    }

    #[test]
    fn log_entries_stay_within_the_limits_on_bytes_and_commands() {
        let mut proposals = Proposals::default();
        for _ in 0..3 {
            proposals.push(Instant(0), append(2 << 20), Urgency::Awaited).unwrap();
        }
        for _ in 0..ENTRY_COMMANDS_MAX + 1 {
            proposals.push(Instant(0), append(0), Urgency::Awaited).unwrap();
        }
        let mut sizes = Vec::new();
        while let Some(entry) = proposals.take_entry(ClusterTime(0)) {
            sizes.push(entry.commands.len());
            assert!(encode(entry).unwrap().len() <= ENTRY_BYTES_MAX);
        }
        assert_eq!(sizes.iter().sum::<usize>(), ENTRY_COMMANDS_MAX + 4);
        assert!(
            sizes.iter().all(|size| *size <= ENTRY_COMMANDS_MAX),
            "no entry should have too many commands: {sizes:?}"
        );
    }

    #[test]
    fn environment_variables_count_towards_the_size_limit_of_a_log_entry() {
        let open = |context: usize, env: usize| Command::OpenBatch {
            session: SessionId([1; 16]),
            batch: BatchId([1; 16]),
            sequence: 0,
            call_number: 0,
            job: JobId(1),
            spec: BatchSpec {
                name: "call".into(),
                functions: Vec::new(),
                policy: Policy::default(),
                options: vec![("X".into(), "x".repeat(env))].into(),
            }
            .into(),
            context: Bytes::from(vec![7; context]).into(),
            tasks: 0,
            segment: Bytes::new().into(),
            sealed: false,
            keeps_outcomes: false,
            dependencies: Vec::new(),
        };
        let mut proposals = Proposals::default();
        for _ in 0..3 {
            proposals.push(Instant(0), open(1 << 20, 1 << 20), Urgency::Awaited).unwrap();
        }
        while let Some(entry) = proposals.take_entry(ClusterTime(0)) {
            assert_eq!(entry.commands.len(), 1);
            assert!(encode(entry).unwrap().len() <= ENTRY_BYTES_MAX);
        }
        let refused =
            proposals.push(Instant(0), open(3 << 20, 1 << 20), Urgency::Awaited).unwrap_err();
        assert!(refused.encoded_bytes > 4 << 20);
        assert!(!proposals.should_propose(Instant(u64::MAX)));
    }
}
