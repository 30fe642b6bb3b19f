//! What a login on this machine would give the tasks of one identity: a user, a name and a home.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use allhands_os::account::Account;
use allhands_store::tree::stamp::User;
use rustix::process::{getegid, geteuid};

use crate::users::Users;

/// The name of a user that all tasks share, if the machine has none for it.
const SHARED_NAME: &str = "allhands-tasks";

#[derive(Debug)]
pub(crate) struct Login {
    /// `None` is the worker's own.
    pub(crate) user: Option<User>,
    pub(crate) name: OsString,
    pub(crate) home: PathBuf,
    /// Whether the machine's user database has the user.
    pub(crate) has_account: bool,
}

impl Login {
    /// Without a `home`, the user gets one in `homes`, which lasts as long as that directory does.
    pub(crate) fn new(
        users: &Users,
        owner: &str,
        home: Option<&Path>,
        homes: &Path,
    ) -> io::Result<Self> {
        let user = users.for_owner(owner)?;
        let ids = ids_of(user);
        let account = Account::of(ids.0);
        let name = match (&account, users) {
            (Some(account), _) => account.name.clone(),
            (None, Users::PerIdentity(_)) => owner.into(),
            (None, Users::Single(_)) => SHARED_NAME.into(),
        };
        let home = home.map_or_else(|| make_home(homes, ids), |home| Ok(home.into()))?;
        Ok(Self { user, name, home, has_account: account.is_some() })
    }

    pub(crate) fn ids(&self) -> User {
        ids_of(self.user)
    }
}

fn ids_of(user: Option<User>) -> User {
    user.unwrap_or_else(|| (geteuid().as_raw(), getegid().as_raw()))
}

fn make_home(homes: &Path, (user, group): User) -> io::Result<PathBuf> {
    let home = homes.join(user.to_string());
    DirBuilder::new().recursive(true).mode(0o700).create(&home)?;
    fs::set_permissions(homes, Permissions::from_mode(0o711))?;
    lchown(&home, Some(user), Some(group)).map(|()| home)
}
