//! The environment variables that calls read. No value is stored, only a salted digest.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use allhands_common::net::random;
use allhands_os::sync::Mutex;
use allhands_os::variables::{environ_addresses, is_of_login};
use allhands_variables::PREFIX;
use serde::{Deserialize, Serialize};

use super::facts::{Digest, State, digest_of};

/// Keeps a digest from being found in a table of likely values.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Salt(pub(super) [u8; 8]);

/// The salt of all records that this process makes.
pub(super) static SALT: LazyLock<Salt> =
    LazyLock::new(|| Salt(random::bytes().unwrap_or_default()));

pub(super) const HOME: &[u8] = b"HOME";

/// The names and values of the variables, by their ids.
type Environment = BTreeMap<u32, (OsString, OsString)>;

/// Whether reading this variable counts. What only describes the process or its machine does not,
/// or no result would be found from another terminal or worker.
pub(super) fn is_input(name: &[u8], is_interpreter: bool) -> bool {
    // An interpreter's keys have the variables that the user's own code names.
    if is_interpreter {
        return !is_of_login(name) && !name.ends_with(b"_THREADS");
    }

    let of_runtime =
        ["RUST_BACKTRACE", "RUST_LIB_BACKTRACE", "RUST_LOG", "RUST_MIN_STACK", "RUST_TEST_"];
    name != b"TMPDIR"
        && ![PREFIX].iter().chain(&of_runtime).any(|it| name.starts_with(it.as_bytes()))
}

pub(super) fn id_of(name: &[u8]) -> u32 {
    let [a, b, c, d, ..] = *blake3::hash(name).as_bytes();
    u32::from_le_bytes([a, b, c, d])
}

fn value_digest(name: &[u8], value: &[u8], salt: Salt) -> u64 {
    u128::from_le_bytes(digest_of([&salt.0[..], name, value])) as u64
}

pub(super) fn state_of(name: &[u8], value: Option<&[u8]>, salt: Salt) -> State {
    let Some(value) = value else { return State::Missing };
    let digest = Some(value_digest(name, value, salt));
    State::Variable { name: String::from_utf8_lossy(name).into(), read: digest, left: digest }
}

pub(super) fn state_now(id: u32, salt: Salt) -> State {
    let found = environment().get(&id).cloned();
    found.map_or(State::Missing, |(name, value)| {
        state_of(name.as_bytes(), Some(value.as_bytes()), salt)
    })
}

/// The value of `HOME`, without that counting as a read.
pub(super) fn home() -> Option<PathBuf> {
    environment().get(&id_of(HOME)).map(|(_, value)| value.into())
}

pub(super) fn digest_now(id: u32, salt: Salt) -> Option<u64> {
    let environment = environment();
    let (name, value) = environment.get(&id)?;
    Some(value_digest(name.as_bytes(), value.as_bytes(), salt))
}

/// Lets a variable that was in `state` also have the value that it has now.
///
/// Libraries set a default at their import, and programs set variables after theirs. The next
/// process may check the record before or after that.
pub(super) fn allow_present_value(id: u32, state: &State) -> State {
    match (state, state_now(id, *SALT)) {
        (State::Variable { name, read, .. }, _) => {
            State::Variable { name: name.clone(), read: *read, left: digest_now(id, *SALT) }
        }
        (_, State::Variable { name, left, .. }) => State::Variable { name, read: None, left },
        (_, _) => state.clone(),
    }
}

/// A digest of all variables, except those of the machine and the login.
pub(super) fn digest_of_all(salt: Salt) -> Digest {
    let environment = environment();
    let counted = environment.values().filter(|(name, _)| is_input(name.as_bytes(), true));
    let parts = counted.flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
    digest_of([&salt.0[..]].into_iter().chain(parts))
}

/// The present variables. They are read again only if one has changed.
fn environment() -> Arc<Environment> {
    static LAST: Mutex<Option<(Vec<usize>, Arc<Environment>)>> = Mutex::new(None);

    // Blocking could deadlock in a child that was forked while another thread held the lock.
    let mut last = LAST.try_lock();
    if let Some(Some((addresses, environment))) = last.as_deref()
        && environ_addresses().is_some_and(|now| now.eq(addresses.iter().copied()))
    {
        return Arc::clone(environment);
    }

    let addresses = environ_addresses().map(Iterator::collect);
    let all =
        allhands_os::variables::all().map(|(name, value)| (id_of(name.as_bytes()), (name, value)));
    let environment = Arc::new(all.collect());
    if let Some(last) = &mut last {
        **last = addresses.map(|addresses| (addresses, Arc::clone(&environment)));
    }
    environment
}
