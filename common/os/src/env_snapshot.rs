//! Snapshots of the environment variables and the working directory, taken when this program makes
//! a call.
//!
//! Each distinct snapshot gets an id, which the call's batch carries in its surroundings. So
//! calls with different snapshots never share an executor. The embedded worker runs in this
//! process, and finds the snapshot by its id when it starts an executor. Only the id leaves the
//! process.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, OnceLock};

use rustix::fs::{AtFlags, CWD};

use crate::sync::{Mutex, MutexGuard};
use crate::variables::environ_addresses;

/// Identifies a snapshot of the environment variables and the working directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotId(pub usize);

type Variables = BTreeMap<OsString, OsString>;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Snapshot {
    /// The differences from [`Snapshots::initial_variables`]. `None` means that the variable was
    /// removed.
    changes: Vec<(OsString, Option<OsString>)>,
    directory: DirectoryId,
}

/// A directory's path, device and inode. The inode tells a recreated directory from the original.
type DirectoryId = Option<(PathBuf, u64, u64)>;

/// All snapshots so far. None is ever dropped, because the worker may start an executor for an
/// earlier call at any time.
#[derive(Debug, Default)]
struct Snapshots {
    initial_variables: Variables,
    snapshots_by_id: Vec<Arc<Snapshot>>,
    ids_by_snapshot: BTreeMap<Arc<Snapshot>, SnapshotId>,
    /// The latest call's snapshot, and the pointers that `environ` held then. If the pointers are
    /// unchanged, so are the variables.
    last_capture: Option<(SnapshotId, Vec<usize>)>,
}

static SNAPSHOTS: OnceLock<Mutex<Snapshots>> = OnceLock::new();

fn lock_snapshots() -> Option<MutexGuard<'static, Snapshots>> {
    Some(SNAPSHOTS.get()?.lock())
}

/// Enables [`SnapshotId::capture`]. The Python binding does not call this, because it sends changes
/// of the environment with each call.
pub fn enable() {
    SNAPSHOTS.get_or_init(|| {
        Mutex::new(Snapshots { initial_variables: current_variables(), ..Snapshots::default() })
    });
}

/// Whether [`enable`] was called.
pub fn is_enabled() -> bool {
    SNAPSHOTS.get().is_some()
}

fn current_variables() -> Variables {
    crate::variables::all().collect()
}

fn current_directory() -> DirectoryId {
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
        let Snapshots { initial_variables, snapshots_by_id, ids_by_snapshot, last_capture } =
            &mut *all;
        let now = current_variables();
        let removed = initial_variables.keys().filter(|name| !now.contains_key(*name));
        let mut changes: Vec<_> = removed.map(|name| (name.clone(), None)).collect();
        let set =
            now.into_iter().filter(|(name, value)| initial_variables.get(name) != Some(value));
        changes.extend(set.map(|(name, value)| (name, Some(value))));
        let state = Arc::new(Snapshot { changes, directory });
        let id = *ids_by_snapshot.entry(state).or_insert_with_key(|state| {
            snapshots_by_id.push(Arc::clone(state));
            Self(snapshots_by_id.len() - 1)
        });
        *last_capture = seen.map(|seen| (id, seen));
        Some(id)
    }
}

/// If the snapshot is known, gives `command` its environment and working directory, and returns
/// `true`.
pub fn apply_to_command(SnapshotId(number): SnapshotId, command: &mut Command) -> bool {
    let Some(all) = lock_snapshots() else { return false };
    let Some(state) = all.snapshots_by_id.get(number) else { return false };
    command.env_clear().envs(&all.initial_variables);
    for (name, value) in &state.changes {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    // If the working directory is no longer reachable by its path, the executor inherits this
    // process's working directory.
    if let Some((path, ..)) = state.directory.as_ref().filter(|(path, ..)| path.is_dir()) {
        command.current_dir(path);
    }
    true
}
