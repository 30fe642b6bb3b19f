//! Limits that several crates must agree on. Each name ends with its unit, and each comment says why that number.

/// Default disk space for cached results, on a coordinator or on a machine with embedded clusters.
pub const CACHE_BYTES_DEFAULT: u64 = 10 << 30;

/// Longest log entry. One replicates in a few milliseconds, and four in flight fit a control connection's window.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;

/// Most commands in one entry. Bounds the cost of one apply step.
pub const ENTRY_COMMANDS_MAX: usize = 4096;

/// Most entries that may wait for their quorum at once: one on the wire, one on each disk, one being built, one spare.
pub const ENTRIES_IN_FLIGHT_MAX: usize = 4;

/// The size at which a client cuts argument segments. Small enough that a batch's first tasks start while the rest is
/// being encoded, large enough that the cost per segment (~1 µs) is negligible.
pub const SEGMENT_BYTES_TARGET: usize = 256 << 10;

/// Longest segment that travels inside a log entry: an entry, less room for its commands.
pub const SEGMENT_BYTES_MAX: usize = ENTRY_BYTES_MAX - (64 << 10);

/// Most tasks of a segment.
pub const SEGMENT_TASKS_MAX: u32 = 1 << 20;

/// Shortest segment that bypasses the log over a direct link. A shorter one costs the leader less for its bytes than for its
/// command, and is not worth a round trip.
pub const DIRECT_BYTES_MIN: usize = 8 << 10;

/// Shortest segment that waits for a direct link to be set up. So a job with a few short results never waits.
pub const LINK_WAIT_BYTES_MIN: usize = 64 << 10;

/// How long it waits: three round trips between continents.
pub const LINK_TIMEOUT_MS: u64 = 500;

/// Most submitted but uncommitted bytes of one session. The leader holds them in memory.
pub const SUBMIT_BYTES_MAX: usize = 16 << 20;

/// Outcome bytes that are delivered to a client and not yet acknowledged, per batch.
pub const DELIVER_BYTES_MAX: usize = 16 << 20;

/// Outcome bytes of a batch that its client has not read; above it no new range is dispatched.
pub const UNREAD_BYTES_MAX: u64 = 256 << 20;

/// The size at which a message of several ranges or outcomes between coordinator and worker is cut. A longer item is
/// sent alone.
pub const BUNDLE_BYTES_MAX: usize = 4 << 20;

/// Remembered replies of a session above its low-water mark.
pub const SESSION_REPLIES_MAX: usize = 1024;

/// How long an attached client may be away before its jobs are cancelled, in milliseconds.
pub const CLIENT_LEASE_MS: u64 = 15_000;

/// How long a worker may be silent before its attempts count as lost, in milliseconds.
pub const WORKER_LOST_MS: u64 = 2_000;

/// The interval between heartbeats.
pub const HEARTBEAT_MS: u64 = 250;

/// The run time that a range aims at on a small cluster, in milliseconds: enough to amortise its overhead.
pub const RANGE_MS: u64 = 50;

/// The same on a cluster of `slots` slots. It grows so that the leader handles some 400 ranges a second, up to half a second:
/// a more urgent task may have to wait for the end of a range.
#[must_use]
pub fn range_ms(slots: u32) -> u64 {
    (u64::from(slots) * 5 / 2).clamp(RANGE_MS, 500)
}

/// Attempts that a range may lose to dying workers before its tasks fail as lost.
pub const SYSTEM_RETRIES: u8 = 3;

/// Executors that a task may kill before it fails alone.
pub const EXECUTOR_DEATHS_MAX: u8 = 3;

/// The length of an executor's stderr tail that is kept for the error of the task that killed it.
pub const STDERR_TAIL_BYTES_MAX: usize = 4 << 10;

/// Most blobs that a worker reports: pinned ones first, then the most recently used. Each takes 33 bytes of its
/// registration, which has room for 1 MiB. Other nodes cannot find further blobs there, and fetch them from their
/// origin.
pub const WORKER_BLOBS_MAX: usize = 8192;

/// Most blobs in one message that adds, removes, offers or withdraws blobs: about 40 KiB.
pub const BLOB_UPDATES_MAX: usize = 1024;

/// The path of a changed file is truncated to this length.
pub const CHANGED_PATH_BYTES_MAX: usize = 1024;

/// Most blobs that a session may offer at a time: 2 MiB at the leader.
pub const SESSION_OFFERS_MAX: usize = 1 << 16;

/// Most holders of one blob that a worker is told of: two or three more than it asks at once.
pub const HOLDERS_LISTED_MAX: usize = 8;

/// Most blobs that one worker may want at a time. It asks again for further ones.
pub const WORKER_WANTS_MAX: usize = 1024;

/// Most blobs that one session may want at a time: sixteen times the number that it fetches at once.
pub const SESSION_WANTS_MAX: usize = 1024;

/// Most batches that a worker lists in one message, such as its registration: 16 bytes each.
pub const WORKER_RESULTS_MAX: usize = 8192;

/// Most blobs that workers keep for one session's handles: about 6 MiB at the leader.
pub const SESSION_PINS_MAX: usize = 1 << 16;

/// Most blobs that workers keep for cached results. Further ones may be evicted by the workers' stores, and are then
/// recomputed.
pub const CACHE_PINS_MAX: usize = 1 << 16;

/// Most blobs that workers keep for one detached job. They are in the log, and take 45 bytes each in every snapshot.
/// Further blobs of its results have a single holder.
pub const JOB_BLOBS_MAX: usize = 1 << 16;

/// Default number of copies of a detached job's blobs. It survives the loss of one worker.
pub const JOB_REPLICAS: u8 = 2;

/// A worker's reason for not keeping a blob is truncated to this length.
pub const REFUSAL_BYTES_MAX: usize = 1024;

/// Most copies of one blob that can be requested: more than anybody needs.
pub const REPLICAS_MAX: u8 = 8;

/// How long a worker keeps a blob that an earlier leader told it to keep and the current leader has not confirmed.
/// Longer than a client may take to reconnect and ask again.
pub const PIN_GRACE_MS: u64 = CLIENT_LEASE_MS + 5_000;

/// The limit on the bytes of a batch's large results that its client has not fetched. Above it, no new range is dispatched. These results are in the stores of the workers that computed them.
pub const UNFETCHED_BYTES_MAX: u64 = 1 << 30;

/// How long a draining worker waits for other nodes to fetch more of the blobs that only it has.
pub const DRAIN_TRANSFER_TIMEOUT_MS: u64 = 30_000;

/// How long a worker waits for a holder of a blob that nobody has. An offer, or a registration with a new leader, takes
/// less than a second to arrive.
pub const BLOB_TIMEOUT_MS: u64 = 5_000;

/// Most references from one segment's tasks to other tasks: 25 bytes each in a log command.
pub const DEPENDENCIES_MAX: usize = 1 << 16;

/// Most batches of an attached job that a client reads at a time. Each may have [`DELIVER_BYTES_MAX`] in flight.
pub const READ_BATCHES_MAX: usize = 16;

/// Most outcomes that one client awaits at a time: 21 bytes each.
pub const AWAITED_MAX: usize = 1 << 16;

/// Most outcomes that a task lists when it blocks, since every inventory repeats them. It watches further ones.
pub const BLOCKED_ON_MAX: usize = 64;

/// Most outcomes in one `Watch` message: 84 KiB.
pub const WATCHED_MAX: usize = 1 << 12;

/// Longest chain of forwarded executions. A longer one counts as endless.
pub const FORWARDS_MAX: usize = 1 << 20;

const _: () = assert!(SEGMENT_BYTES_TARGET < SEGMENT_BYTES_MAX);
const _: () = assert!(SEGMENT_BYTES_MAX < ENTRY_BYTES_MAX);

/// The most pieces that one executor holds: its cell has a slot for each.
pub const PIECES_MAX: usize = 32;

/// The same with a wide cell.
pub const WIDE_PIECES_MAX: usize = 4096;
