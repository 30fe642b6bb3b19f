//! Sets up a worker's chunk transfer: its listening address, its announced addresses and its
//! store's quota.
//!
//! ```text
//! DIR/blobs/    the chunk store: blobs by their hash
//! ```

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use allhands_common::chain::chain;
use allhands_common::net::endpoint::Endpoint;
use allhands_common::net::host_port::HostPort;
use allhands_common::net::identity::Identity;
use allhands_common::net::log_throttle::LogThrottle;
use allhands_common::wire::data::ADDRESSES_MAX;
use allhands_store::blobs::Store;
use allhands_worker::fetch::TransferConfig;
use anyhow::{Context, ensure};
use rustix::fs::statvfs;
use tokio::time::sleep;

use crate::args::WorkerArgs;
use crate::directory::{self, PRIVATE_MODE};

/// How often to retry finding a route to the coordinators.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Binds the data endpoint and opens the blob store. `local_ip` comes from [`local_ip_towards`].
/// Must be called inside a tokio runtime.
pub(super) fn open(
    command: &WorkerArgs,
    identity: &Identity,
    local_ip: IpAddr,
    scratch: &Path,
) -> anyhow::Result<TransferConfig> {
    let listen = command.data_listen.unwrap_or_else(|| SocketAddr::new(local_ip, 0));
    let endpoint = Endpoint::bind_bulk(identity.clone(), listen)?;
    let bound = endpoint.local_address()?;
    let addresses = announced_addresses(&command.data_addresses, bound, local_ip)?;
    let dir = command.dir.join("blobs");
    directory::create(&dir, PRIVATE_MODE)?;
    let quota_bytes = match command.store_bytes {
        Some(bytes) => bytes,
        None => default_quota(&dir)?,
    };
    let store = Store::open(&dir, identity.subject().cluster, quota_bytes)
        .context("cannot use the worker's data store")?;
    tracing::info!(listen = %bound, announced = ?addresses, quota_bytes, "serving chunks");
    let scratch_dir = (!command.apart).then(|| scratch.to_owned());
    let programs_dir = Some(command.dir.join("programs"));
    Ok(TransferConfig { endpoint, addresses, store, programs_dir, scratch_dir })
}

/// Returns this machine's source address on the route to the coordinators, where other nodes can
/// usually reach it too. Waits until a route exists, because at boot the network and DNS may not be
/// up yet.
pub(super) async fn local_ip_towards(
    coordinators: &[HostPort],
    listen: Option<SocketAddr>,
) -> IpAddr {
    let mut log_throttle = LogThrottle::default();
    loop {
        let mut cause = String::from("there is no route to any coordinator");
        for place in coordinators {
            match place.addresses().await {
                Ok(addresses) => {
                    if let Some(local_ip) = source_ip(addresses, listen) {
                        return local_ip;
                    }
                }
                Err(error) => cause = chain(&error),
            }
        }
        if log_throttle.should_log(&cause, Instant::now()) {
            tracing::warn!(cause, "waiting for a route to the coordinators");
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn source_ip(mut addresses: Vec<SocketAddr>, listen: Option<SocketAddr>) -> Option<IpAddr> {
    // A listener on 0.0.0.0 cannot be reached at an IPv6 address.
    addresses.sort_by_key(|one| one.is_ipv6() && listen.is_some_and(|listen| listen.is_ipv4()));
    addresses.into_iter().find_map(|address| {
        let any: IpAddr = match address {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        // Nothing is sent: connecting only makes the system choose a source address.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(address).ok()?;
        socket.local_addr().ok().map(|own| own.ip())
    })
}

/// The addresses that other nodes are told to dial.
fn announced_addresses(
    given: &[String],
    bound: SocketAddr,
    local_ip: IpAddr,
) -> anyhow::Result<Vec<SocketAddr>> {
    if given.is_empty() {
        // A wildcard listener is announced at the address that faces the coordinators.
        let ip = if bound.ip().is_unspecified() { local_ip } else { bound.ip() };
        return Ok(vec![SocketAddr::new(ip, bound.port())]);
    }
    let mut addresses = Vec::new();
    for name in given {
        let found = name.to_socket_addrs();
        addresses.extend(
            found.with_context(|| format!("cannot resolve --data-address {name} as HOST:PORT"))?,
        );
    }
    ensure!(
        addresses.len() <= ADDRESSES_MAX,
        "--data-address resolves to {} addresses, but a worker can have at most {ADDRESSES_MAX}",
        addresses.len()
    );
    Ok(addresses)
}

/// Returns half of the free disk space. Space that the store already uses counts as free, so that
/// the quota does not shrink with each restart.
fn default_quota(dir: &Path) -> anyhow::Result<u64> {
    let unknown = || format!("cannot determine the free space in {}", dir.display());
    let disk = statvfs(dir).with_context(unknown)?;
    let used = disk_usage(dir).with_context(unknown)?;
    Ok((disk.f_bavail.saturating_mul(disk.f_frsize)).saturating_add(used) / 2)
}

fn disk_usage(dir: &Path) -> std::io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        bytes += match entry.file_type()?.is_dir() {
            true => disk_usage(&entry.path())?,
            false => entry.metadata()?.blocks() * 512,
        };
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn source_ip_is_loopback_if_the_coordinator_is_on_loopback() {
        let coordinator = (Ipv4Addr::LOCALHOST, 7100).into();
        assert_eq!(source_ip(vec![coordinator], None), Some(Ipv4Addr::LOCALHOST.into()));
        assert_eq!(source_ip(vec![], None), None);
    }

    #[test]
    fn source_ip_is_ipv4_if_the_worker_listens_on_ipv4() {
        let both = vec![(Ipv6Addr::LOCALHOST, 7100).into(), (Ipv4Addr::LOCALHOST, 7100).into()];
        let listen = (Ipv4Addr::UNSPECIFIED, 7102).into();
        assert_eq!(source_ip(both, Some(listen)), Some(Ipv4Addr::LOCALHOST.into()));
    }

    #[test]
    fn worker_advertises_concrete_addresses_instead_of_a_wildcard() {
        let local_ip = IpAddr::from([10, 0, 0, 7]);
        let bound = |text: &str| text.parse().unwrap();
        let one = announced_addresses(&[], bound("10.0.0.5:71"), local_ip).unwrap();
        assert_eq!(one, [bound("10.0.0.5:71")]);
        let one = announced_addresses(&[], bound("0.0.0.0:71"), local_ip).unwrap();
        assert_eq!(one, [bound("10.0.0.7:71")]);
        let given = ["10.0.0.8:72".to_owned(), "127.0.0.1:73".to_owned()];
        let two = announced_addresses(&given, bound("0.0.0.0:71"), local_ip).unwrap();
        assert_eq!(two, [bound("10.0.0.8:72"), bound("127.0.0.1:73")]);
        let many: Vec<String> = (1..=9).map(|port| format!("127.0.0.1:{port}")).collect();
        let error =
            announced_addresses(&many, bound("127.0.0.1:71"), local_ip).unwrap_err().to_string();
        assert!(error.contains("resolves to 9 addresses"), "{error}");
    }

    #[test]
    fn default_disk_quota_is_based_on_free_space_plus_the_size_of_stored_blobs() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("blobs")).unwrap();
        let mut file = std::fs::File::create(dir.path().join("blobs/one")).unwrap();
        file.write_all(&vec![1; 1 << 20]).unwrap();
        // The block count is final only after a sync, and compression may reduce it.
        file.sync_all().unwrap();
        let bytes = file.metadata().unwrap().blocks() * 512;
        assert!(bytes > 0);
        assert_eq!(disk_usage(dir.path()).unwrap(), bytes);
        assert!(default_quota(dir.path()).unwrap() >= bytes / 2);
    }
}
