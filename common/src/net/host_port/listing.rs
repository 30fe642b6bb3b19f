//! Gets the coordinators' addresses from a command (`exec:COMMAND`), such as a query for cloud
//! machines with a given tag.
//!
//! `sh` runs the command, which prints `HOST:PORT` of all coordinators, separated by commas, blanks
//! or newlines. The first run fixes the number of addresses. Later runs only replace addresses.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_os::sync::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{HostPortError, split_host_port};

/// Marks a cluster address as a command that prints the addresses.
const EXEC_PREFIX: &str = "exec:";

/// How long the command's output is reused. A cloud CLI takes about a second to run, too slow to
/// repeat for each redial.
const REFRESH_AFTER: Duration = Duration::from_secs(10);

/// How long to wait for the command before its previous output is used.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the command, if `list` has the form `exec:COMMAND`.
pub fn parse_exec_command(list: &str) -> Option<&str> {
    list.trim().strip_prefix(EXEC_PREFIX)
}

/// A command that lists the coordinators, and the addresses that it last printed.
#[derive(Debug)]
pub(super) struct AddressCommand {
    command: String,
    /// The current addresses. Each `HostPort` refers to one of them by index.
    addresses: Mutex<Vec<String>>,
    /// When the command last ran. The lock is held while the command runs.
    last_run: Mutex<Instant>,
}

impl AddressCommand {
    /// Runs the command.
    pub(super) fn new(command: &str) -> Result<Arc<Self>, HostPortError> {
        let command = command.to_owned();
        let last_run = Instant::now();
        let addresses = Mutex::new(run_command(&command)?);
        Ok(Arc::new(Self { command, addresses, last_run: Mutex::new(last_run) }))
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.addresses.lock().clone()
    }

    /// The current address at `index`. Falls back to the previous one if the command fails or takes
    /// too long.
    pub(super) async fn refreshed_address(self: &Arc<Self>, index: usize) -> Option<String> {
        let (done, is_done) = oneshot::channel();
        let listing = Arc::clone(self);
        // The thread is detached, so the process can exit while a command hangs.
        let thread = std::thread::Builder::new().name("allhands-listing".into());
        let refresh = move || {
            listing.refresh();
            // The caller may have timed out.
            _ = done.send(());
        };
        if thread.spawn(refresh).is_ok() {
            _ = timeout(COMMAND_TIMEOUT, is_done).await;
        }
        self.addresses().get(index).cloned()
    }

    fn refresh(&self) {
        let mut last_run = self.last_run.lock();
        if last_run.elapsed() < REFRESH_AFTER {
            return;
        }
        match run_command(&self.command) {
            Ok(listed) => {
                replace_stale_addresses(&mut self.addresses.lock(), &listed);
            }
            Err(error) => {
                let error = crate::chain::chain(&error);
                tracing::warn!(
                    error,
                    "cannot refresh the coordinators' addresses; using the previous ones"
                );
            }
        }
        *last_run = Instant::now();
    }
}

fn run_command(command: &str) -> Result<Vec<String>, HostPortError> {
    let failed = |cause: String| HostPortError::Command { command: command.to_owned(), cause };
    let ended = Command::new("sh").args(["-c", command]).stdin(Stdio::null()).output();
    let ended = ended.map_err(|error| failed(error.to_string()))?;
    if !ended.status.success() {
        let stderr = String::from_utf8_lossy(&ended.stderr);
        return Err(failed(match stderr.trim() {
            "" => ended.status.to_string(),
            stderr => format!("{}: {stderr}", ended.status),
        }));
    }
    let printed = String::from_utf8_lossy(&ended.stdout);
    let mut listed: Vec<String> = Vec::new();
    for name in printed.split([',', ' ', '\t', '\r', '\n']).filter(|name| !name.is_empty()) {
        split_host_port(name)?;
        if !listed.iter().any(|other| other == name) {
            listed.push(name.to_owned());
        }
    }
    if listed.is_empty() { Err(failed("the command printed nothing".into())) } else { Ok(listed) }
}

/// Replaces the addresses that are missing from `listed` with new ones. The rest keep their index,
/// whatever the printed order, so no coordinator is dialled twice.
fn replace_stale_addresses(addresses: &mut [String], listed: &[String]) {
    let new: Vec<_> = listed.iter().filter(|name| !addresses.contains(name)).cloned().collect();
    let left = addresses.iter_mut().filter(|name| !listed.contains(name));
    for (address, name) in left.zip(new) {
        *address = name;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(list: &str) -> Vec<String> {
        list.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn known_coordinators_keep_their_indices_when_their_addresses_are_rediscovered() {
        let mut addresses = names("a:1 b:1 c:1");
        replace_stale_addresses(&mut addresses, &names("c:1 d:1 a:1"));
        assert_eq!(addresses, names("a:1 d:1 c:1"));
        replace_stale_addresses(&mut addresses, &names("a:1"));
        assert_eq!(
            addresses,
            names("a:1 d:1 c:1"),
            "an address that is no longer listed should be kept, as it may come back"
        );
    }

    #[test]
    fn discovery_command_yields_addresses_or_a_clear_error() {
        assert_eq!(run_command("printf 'a:1, b:1\\na:1\\n'").unwrap(), names("a:1 b:1"));
        for (command, says) in [
            ("true", "printed nothing"),
            ("echo no tag >&2; exit 3", "no tag"),
            ("echo a", "\"a\" is not an address"),
        ] {
            let error = run_command(command).unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
    }
}
