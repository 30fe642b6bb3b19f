//! The variables and the working directory that this program had when it made a call.
//!
//! Each distinct state gets a number, which is a variable of the call's batch. So calls of
//! different states never share an executor, and the embedded worker, which is in this process,
//! looks the state up when it starts one. No value leaves the process.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use rustix::fs::{AtFlags, CWD};

use crate::variables::environ_addresses;

/// The variable that holds the number.
pub const SNAPSHOT_ID_VARIABLE: &str = "ALLHANDS_MOMENT";

/// The number of a recorded state of the variables and the working directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotId(usize);

type Variables = BTreeMap<OsString, OsString>;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Snapshot {
    /// The differences from [`Snapshots::initial`]. `None` is a removed variable.
    changes: Vec<(OsString, Option<OsString>)>,
    directory: DirectoryIdentity,
}

/// The path, device and inode. A directory that was removed and made again is another one.
type DirectoryIdentity = Option<(PathBuf, u64, u64)>;

/// All states so far. They are never dropped, because a worker may start an executor for a call at
/// any time.
#[derive(Debug, Default)]
struct Snapshots {
    initial_variables: Variables,
    snapshots_by_id: Vec<Arc<Snapshot>>,
    ids_by_snapshot: BTreeMap<Arc<Snapshot>, SnapshotId>,
    /// The state of the last call, and the addresses of its variables.
    last_capture: Option<(SnapshotId, Vec<usize>)>,
}

static SNAPSHOTS: OnceLock<Mutex<Snapshots>> = OnceLock::new();

fn lock_snapshots() -> Option<MutexGuard<'static, Snapshots>> {
    Some(SNAPSHOTS.get()?.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Enables [`SnapshotId::now`]. An interpreter does not call this, because it sends its changes
/// with each call.
pub fn enable() {
    SNAPSHOTS
        .get_or_init(|| Mutex::new(Snapshots { initial_variables: current_variables(), ..Snapshots::default() }));
}

/// Whether [`enable`] was called.
pub fn is_enabled() -> bool {
    SNAPSHOTS.get().is_some()
}

fn current_variables() -> Variables {
    std::env::vars_os().collect()
}

fn current_directory() -> DirectoryIdentity {
    let status = rustix::fs::statat(CWD, c"", AtFlags::EMPTY_PATH).ok()?;
    Some((std::env::current_dir().ok()?, status.st_dev, status.st_ino))
}

impl SnapshotId {
    /// Records the current state, and returns its id. Returns `None` before [`enable`].
    pub fn capture() -> Option<Self> {
        let mut all = lock_snapshots()?;
        let directory = current_directory();
        if let Some((last, seen)) = &all.last_capture
            && all.snapshots_by_id[last.0].directory == directory
            && environ_addresses().is_some_and(|now| now.eq(seen.iter().copied()))
        {
            return Some(*last);
        }
        let seen = environ_addresses().map(Iterator::collect);
        let Snapshots { initial_variables, snapshots_by_id, ids_by_snapshot, last_capture } = &mut *all;
        let now = current_variables();
        let removed = initial_variables.keys().filter(|name| !now.contains_key(*name));
        let mut changes: Vec<_> = removed.map(|name| (name.clone(), None)).collect();
        let set = now.into_iter().filter(|(name, value)| initial_variables.get(name) != Some(value));
        changes.extend(set.map(|(name, value)| (name, Some(value))));
        let state = Arc::new(Snapshot { changes, directory });
        let id = *ids_by_snapshot.entry(state).or_insert_with_key(|state| {
            snapshots_by_id.push(Arc::clone(state));
            Self(snapshots_by_id.len() - 1)
        });
        *last_capture = seen.map(|seen| (id, seen));
        Some(id)
    }

    /// The value of [`VARIABLE`].
    pub fn to_env_value(self) -> String {
        self.0.to_string()
    }
}

/// Applies the snapshot that a batch's variables name to `command`, in place of the current
/// environment. Returns whether they name one.
pub fn apply_to_command(env: &[(String, String)], command: &mut Command) -> bool {
    let named = env.iter().find(|(name, _)| name == SNAPSHOT_ID_VARIABLE);
    let number = named.and_then(|(_, number)| number.parse::<usize>().ok());
    let (Some(number), Some(all)) = (number, lock_snapshots()) else { return false };
    let Some(state) = all.snapshots_by_id.get(number) else { return false };
    command.env_clear().envs(&all.initial_variables);
    for (name, value) in &state.changes {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    // A program may be in a directory that it cannot reach by its path. The executor then inherits
    // it.
    if let Some((path, ..)) = state.directory.as_ref().filter(|(path, ..)| path.is_dir()) {
        command.current_dir(path);
    }
    true
}
