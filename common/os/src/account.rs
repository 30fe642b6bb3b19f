//! The machine's accounts, and starting a process as one of them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use rustix::thread::{Gid, Uid, set_thread_gid, set_thread_groups, set_thread_uid};
use uzers::os::unix::UserExt as _;

use crate::sync::Mutex;

/// An entry of the user database.
#[derive(Debug)]
pub struct Account {
    pub name: OsString,
    pub home: PathBuf,
    pub groups: Vec<u32>,
}

impl Account {
    /// Looks up a user once, as a login does. The first call may block on a directory server.
    pub fn of(user: u32) -> Option<Arc<Self>> {
        static KNOWN: Mutex<BTreeMap<u32, Option<Arc<Account>>>> = Mutex::new(BTreeMap::new());
        let look_up = || {
            let entry = uzers::get_user_by_uid(user)?;
            let groups = entry.groups().iter().flatten().map(uzers::Group::gid).collect();
            Some(Arc::new(Self {
                name: entry.name().into(),
                home: entry.home_dir().into(),
                groups,
            }))
        };
        KNOWN.lock().entry(user).or_insert_with(look_up).clone()
    }
}

/// The groups that a login of `user` has.
pub fn groups_of(user: u32) -> Vec<u32> {
    Account::of(user).map(|account| account.groups.clone()).unwrap_or_default()
}

/// Makes `command` run with this user and group, and with the user's further groups.
#[expect(unsafe_code, reason = "`CommandExt::groups` is not stable")]
pub fn run_as(command: &mut Command, (user, group): (u32, u32)) {
    let groups: Vec<_> = groups_of(user).into_iter().map(Gid::from_raw).collect();
    if !rustix::process::geteuid().is_root() || groups.iter().all(|it| it.as_raw() == group) {
        command.uid(user).gid(group);
        return;
    }
    let change = move || {
        set_thread_groups(&groups)?;
        set_thread_gid(Gid::from_raw(group))?;
        Ok(set_thread_uid(Uid::from_raw(user))?)
    };
    // SAFETY: the closure only makes system calls, in a child that has no other thread.
    unsafe { command.pre_exec(change) };
}
