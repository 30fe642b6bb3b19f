//! The location of a cluster: address lists as users write them, and the related environment
//! variables and file names.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV4, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use allhands_os::sync::Mutex;
use allhands_variables::ALLHANDS_CACHE;
use tokio::net::lookup_host;
use tokio::time::timeout;

mod listing;

use listing::AddressCommand;
pub use listing::parse_exec_command;

/// The file with the coordinators' addresses in a cluster's directory.
pub const ADDRESSES_FILE: &str = "cluster";
/// The name of the identity (certificate and key) that programs use, and of its subdirectory in a
/// cluster's directory.
pub const CLIENT_IDENTITY: &str = "client";
/// The name of the operator's identity, and of its subdirectory in a cluster's directory.
pub const ADMIN_IDENTITY: &str = "admin";

/// The timeout of a name lookup.
const DNS_TIMEOUT: Duration = Duration::from_secs(2);

/// An address to dial, `HOST:PORT`, as written. It is resolved at each dial, because a machine may
/// come back at another address.
#[derive(Clone, Debug)]
pub struct HostPort {
    name: String,
    /// The last resolved addresses. They keep a cluster working while its name server is down.
    last_resolved: Arc<Mutex<Vec<SocketAddr>>>,
    /// If the address came from `exec:COMMAND`: the list that the command prints, and this
    /// address's index in the list.
    command_listing: Option<(Arc<AddressCommand>, usize)>,
}

/// Why an address is invalid or cannot be resolved.
#[derive(Debug, thiserror::Error)]
pub enum HostPortError {
    #[error("{name:?} is not an address: HOST:PORT is expected, as in c1:7100 or [::1]:7100")]
    Malformed { name: String },
    #[error("cannot resolve {name:?}")]
    Unresolved { name: String, source: io::Error },
    #[error(
        "the list of addresses is empty: give HOST:PORT,HOST:PORT,… or exec:COMMAND, where \
         COMMAND prints the list"
    )]
    EmptyList,
    #[error("cannot list the coordinators: `{command}` failed: {cause}")]
    Command { command: String, cause: String },
}

/// The default directory for cached results of programs without a cluster: [`ALLHANDS_CACHE`] if
/// set, else `allhands` in the user's cache directory.
pub fn cache_directory() -> PathBuf {
    let named = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let of_user = || {
        let directory = named("XDG_CACHE_HOME").filter(|directory| directory.is_absolute());
        directory.or_else(|| Some(std::env::home_dir()?.join(".cache")))
    };
    let directory = || of_user().unwrap_or_else(std::env::temp_dir).join("allhands");
    named(ALLHANDS_CACHE).unwrap_or_else(directory)
}

/// Finds the certificate and key for programs in a cluster's directory. They are normally in the
/// subdirectory [`CLIENT_IDENTITY`]. They may also be in `directory` itself, because a Kubernetes
/// Secret has no subdirectories.
pub fn client_identity_path(directory: &Path) -> PathBuf {
    let subdirectory = directory.join(CLIENT_IDENTITY);
    if !subdirectory.exists() && directory.join("cert.pem").exists() {
        directory.to_owned()
    } else {
        subdirectory
    }
}

/// Where programs without a cluster keep their history.
pub fn history_directory() -> PathBuf {
    cache_directory().join("history")
}

/// Where programs keep copies of the builds that they have uploaded.
pub fn builds_directory() -> PathBuf {
    cache_directory().join("builds")
}

/// Where programs record what their named runs write into shared folders.
pub fn run_logs_directory() -> PathBuf {
    cache_directory().join("run-logs")
}

/// Parses a list, `HOST:PORT,HOST:PORT,…`, without resolving names. `exec:COMMAND` is run, and may
/// block.
///
/// # Errors
/// The list is empty, an entry is not an address, or the command fails.
pub fn parse(list: &str) -> Result<Vec<HostPort>, HostPortError> {
    let Some(command) = parse_exec_command(list) else {
        return split_list(list)?.into_iter().map(HostPort::new).collect();
    };
    let listing = AddressCommand::new(command)?;
    let place = |(index, name): (usize, String)| HostPort {
        name,
        last_resolved: Arc::default(),
        command_listing: Some((Arc::clone(&listing), index)),
    };
    Ok(listing.addresses().into_iter().enumerate().map(place).collect())
}

/// Checks the syntax of a list for [`parse`], without running a command.
///
/// # Errors
/// The list is empty, or an entry is not an address.
pub fn check_list(list: &str) -> Result<(), HostPortError> {
    match parse_exec_command(list) {
        Some(command) if command.trim().is_empty() => Err(HostPortError::EmptyList),
        Some(_) => Ok(()),
        None => {
            split_list(list)?.into_iter().try_for_each(|name| split_host_port(name).map(|_| ()))
        }
    }
}

fn split_list(list: &str) -> Result<Vec<&str>, HostPortError> {
    let names = list.split(',').map(str::trim).filter(|name| !name.is_empty());
    let names: Vec<_> = names.collect();
    if names.is_empty() { Err(HostPortError::EmptyList) } else { Ok(names) }
}

/// Like [`parse`], but at least one name must resolve, so that interactive programs fail early. May
/// block.
///
/// # Errors
/// As [`parse`], or no name resolves.
pub fn resolve(list: &str) -> Result<Vec<HostPort>, HostPortError> {
    let places = parse(list)?;
    let mut unknown = None;
    for place in &places {
        match place.name.to_socket_addrs().and_then(non_empty) {
            Ok(addresses) => {
                place.set_resolved(addresses);
                return Ok(places);
            }
            Err(source) => {
                unknown = Some(HostPortError::Unresolved { name: place.name.clone(), source });
            }
        }
    }
    Err(unknown.unwrap_or(HostPortError::EmptyList))
}

/// Treats an empty lookup result as an error.
fn non_empty(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<Vec<SocketAddr>> {
    let addresses: Vec<_> = addresses.collect();
    if addresses.is_empty() { Err(io::ErrorKind::NotFound.into()) } else { Ok(addresses) }
}

/// Splits `HOST:PORT`, without resolving it.
///
/// # Errors
/// The syntax is wrong, or the port is not in 1..=65535.
pub fn split_host_port(name: &str) -> Result<(&str, u16), HostPortError> {
    let wrong = || HostPortError::Malformed { name: name.to_owned() };
    let (host, port) = name.rsplit_once(':').ok_or_else(wrong)?;
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    let is_host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(inner) => inner.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(plain),
    };
    match port.parse() {
        Ok(port @ 1..) if is_host => Ok((host, port)),
        Ok(_) | Err(_) => Err(wrong()),
    }
}

impl HostPort {
    /// Parses one `HOST:PORT`, without resolving it.
    ///
    /// # Errors
    /// The syntax is wrong.
    pub fn new(name: &str) -> Result<Self, HostPortError> {
        split_host_port(name)?;
        Ok(Self { name: name.to_owned(), last_resolved: Arc::default(), command_listing: None })
    }

    /// The address as written, or as first printed by the command.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Resolves the name. There may be several addresses: `localhost` often has two, and a process
    /// may listen on either. If the lookup fails, returns the last known addresses.
    ///
    /// # Errors
    /// The name has never resolved.
    pub async fn addresses(&self) -> Result<Vec<SocketAddr>, HostPortError> {
        let listed = match &self.command_listing {
            Some((listing, index)) => listing.refreshed_address(*index).await,
            None => None,
        };
        let name = listed.as_ref().unwrap_or(&self.name);
        let found = timeout(DNS_TIMEOUT, lookup_host(name)).await;
        match found.map_err(io::Error::from).flatten().and_then(non_empty) {
            Ok(addresses) => {
                self.set_resolved(addresses.clone());
                Ok(addresses)
            }
            Err(source) => {
                let last_resolved = self.last_resolved.lock().clone();
                let unknown = || HostPortError::Unresolved { name: self.name.clone(), source };
                if last_resolved.is_empty() { Err(unknown()) } else { Ok(last_resolved) }
            }
        }
    }

    fn set_resolved(&self, addresses: Vec<SocketAddr>) {
        *self.last_resolved.lock() = addresses;
    }

    /// Whether dialling this address may need an IPv6 socket. Only a fixed IPv4 literal rules that
    /// out.
    pub(super) fn may_be_ipv6(&self) -> bool {
        self.command_listing.is_some() || self.name.parse::<SocketAddrV4>().is_err()
    }
}

/// Filters `addresses` to those that a socket bound to `own` can reach. An IPv6 socket reaches both
/// families.
pub fn reachable_from(own: IpAddr, mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    addresses.retain(|address| own.is_ipv6() || address.is_ipv4());
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn comma_separated_addresses_are_parsed_and_an_empty_list_is_rejected() {
        let found = parse("127.0.0.1:7001, [::1]:7002,").unwrap();
        assert_eq!(found[0].name(), "127.0.0.1:7001");
        assert_eq!(found[0].addresses().await.unwrap(), [([127, 0, 0, 1], 7001).into()]);
        assert_eq!(found[1].addresses().await.unwrap(), [(Ipv6Addr::LOCALHOST, 7002).into()]);
        assert!(matches!(parse(" , "), Err(HostPortError::EmptyList)));
    }

    #[tokio::test]
    async fn unresolvable_name_does_not_block_other_addresses() {
        let found = resolve("no-such-host.invalid:1,127.0.0.1:1").unwrap();
        let error = found[0].addresses().await.unwrap_err().to_string();
        assert!(error.contains("no-such-host.invalid"), "{error}");
        let error = resolve("no-such-host.invalid:1").unwrap_err().to_string();
        assert!(error.contains("no-such-host.invalid"), "{error}");
    }

    #[tokio::test]
    async fn last_resolved_address_is_used_when_lookup_fails() {
        let place = HostPort::new("no-such-host.invalid:1").unwrap();
        let last = vec![([10, 0, 0, 1], 1).into()];
        place.set_resolved(last.clone());
        assert_eq!(place.addresses().await.unwrap(), last);
        let place = HostPort::new("127.0.0.1:1").unwrap();
        place.set_resolved(last);
        assert_eq!(place.addresses().await.unwrap(), [([127, 0, 0, 1], 1).into()]);
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        for right in ["c1:7100", "10.0.0.1:1", "[::1]:65535", "a-b.c_d:7"] {
            assert!(split_host_port(right).is_ok(), "{right} should be a valid address");
        }
        for wrong in ["", "c1", "c1:", ":7100", "c1:0", "c1:99999", "a b:1", "::1:7100", "[x]:1"] {
            let error = split_host_port(wrong).unwrap_err().to_string();
            assert!(
                error.contains(&format!("{wrong:?}")) && error.contains("HOST:PORT"),
                "{error}"
            );
        }
    }

    #[test]
    fn ipv4_socket_reaches_only_ipv4_addresses() {
        let v4 = ([127, 0, 0, 1], 1).into();
        let v6 = (Ipv6Addr::LOCALHOST, 1).into();
        assert_eq!(reachable_from([0, 0, 0, 0].into(), vec![v6, v4]), [v4]);
        assert_eq!(reachable_from(Ipv6Addr::UNSPECIFIED.into(), vec![v6, v4]), [v6, v4]);
    }
}
