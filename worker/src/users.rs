//! Chooses the Unix user that tasks run as. With a range of ids, each client identity has a user
//! and a group of its own.
//!
//! The search for an identity's user id starts at a hash of its name. So workers nearly always
//! choose the same id, which a shared file system requires. An id is never reused for another
//! identity, because files in `/tmp` may still belong to that id.

use std::fs;
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use allhands_common::sorted::SortedMap;
use allhands_os::disk::{Disk as _, RealDisk};
use allhands_os::sync::Mutex;
use allhands_store::tree::digest;
use allhands_store::tree::stamp::User;

/// The user and group `nobody`, which own no files.
const NOBODY: User = (65_534, 65_534);

/// The users of a worker's tasks.
#[derive(Debug, Clone)]
pub enum Users {
    /// One user for all tasks. `None` is the worker's own.
    Single(Option<User>),
    PerIdentity(Arc<UserIds>),
}

/// The Unix user ids that this worker has assigned to client identities.
#[derive(Debug)]
pub struct UserIds {
    range: RangeInclusive<u32>,
    /// The file with a line `ID NAME` for each identity.
    file: PathBuf,
    /// Whether the machine has a user or a group with this id.
    is_in_use: fn(u32) -> bool,
    assigned: Mutex<SortedMap<String, u32>>,
}

impl Users {
    /// Gives identities ids of `range`, and remembers them in `file`.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn per_identity(
        range: RangeInclusive<u32>,
        file: PathBuf,
        is_in_use: fn(u32) -> bool,
    ) -> io::Result<Self> {
        let text = match fs::read_to_string(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            text => text?,
        };
        let entry = |line: &str| {
            let (id, name) = line.split_once(' ')?;
            Some((name.to_owned(), id.parse().ok()?))
        };
        let assigned: Option<SortedMap<String, u32>> = text.lines().map(entry).collect();
        let mut assigned = assigned.ok_or_else(|| {
            io::Error::other("a line in the file of assigned user ids is not of the form `ID NAME`")
        })?;
        assigned.retain(|_, id| range.contains(id));
        let assigned = Mutex::new(assigned);
        Ok(Self::PerIdentity(Arc::new(UserIds { range, file, is_in_use, assigned })))
    }

    /// The user of the tasks of `owner`. `None` is the worker's own. The first call for an identity
    /// blocks on the disk.
    ///
    /// # Errors
    /// No id is left, or the new one cannot be written down.
    pub(crate) fn for_owner(&self, owner: &str) -> io::Result<Option<User>> {
        match self {
            Self::Single(user) => Ok(*user),
            Self::PerIdentity(ids) => ids.get_or_assign(owner).map(|id| Some((id, id))),
        }
    }

    /// A user with no more read access than any task has.
    pub(crate) const fn least_privileged(&self) -> Option<User> {
        match self {
            Self::Single(user) => *user,
            Self::PerIdentity(_) => Some(NOBODY),
        }
    }
}

impl UserIds {
    fn get_or_assign(&self, owner: &str) -> io::Result<u32> {
        let mut assigned = self.assigned.lock();
        if let Some(id) = assigned.get(owner) {
            return Ok(*id);
        }
        let first = *self.range.start();
        let last = *self.range.end();
        let start =
            first + (u128::from_le_bytes(digest(&owner)) % u128::from(last - first + 1)) as u32;
        let is_free =
            |id: &u32| !assigned.values().any(|other| other == id) && !(self.is_in_use)(*id);
        let id = (start..=last).chain(first..start).find(is_free).ok_or_else(|| {
            io::Error::other(format!(
                "no Unix user id is free to run the tasks of {owner}: widen the worker's \
                 --user-ids range"
            ))
        })?;
        let lines = assigned.iter().map(|(name, id)| (name.as_str(), *id)).chain([(owner, id)]);
        let lines: Vec<_> = lines.map(|(name, id)| format!("{id} {name}\n")).collect();
        RealDisk.replace(&self.file, lines.concat().as_bytes())?;
        assigned.insert(owner.to_owned(), id);
        drop(assigned);
        Ok(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_identity_gets_a_unique_and_stable_unix_user_id() {
        let directory = tempfile::tempdir().unwrap();
        let open =
            || Users::per_identity(7..=9, directory.path().join("users"), |id| id == 8).unwrap();
        let users = open();
        let [ann, bob] = ["ann", "bob"].map(|name| users.for_owner(name).unwrap().unwrap());
        assert_eq!((ann.min(bob), ann.max(bob)), ((7, 7), (9, 9)));
        let again = open();
        assert!(again.for_owner("cat").unwrap_err().to_string().contains("--user-ids"));
        assert_eq!(["bob", "ann"].map(|name| again.for_owner(name).unwrap().unwrap()), [bob, ann]);
    }
}
