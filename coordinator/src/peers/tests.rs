//! Tests calls over loopback to a coordinator that responds only when the test lets it.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use allhands_authority::Authority;
use allhands_common::id::ClusterId;
use allhands_common::net::handshake::accept_link;
use allhands_common::net::identity::Identity;
use allhands_common::net::validity::Validity;
use tokio::sync::Semaphore;

use super::*;

#[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
fn bind(authority: &Authority, node: NodeId) -> Endpoint {
    let now = SystemTime::now();
    let name = certificate_name(CoordinatorId(node));
    let valid = Validity::for_days(now, 1);
    let files = authority.issue(Role::Coordinator, &name, valid, PathBuf::new()).unwrap();
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    Endpoint::bind(Identity::verify(&files, now).unwrap(), address).unwrap()
}

/// Sends one response for each permit, and counts the links.
async fn respond(endpoint: Endpoint, permits: Arc<Semaphore>, links: Arc<AtomicUsize>) {
    let connection = endpoint.accept().await.unwrap().establish().await.unwrap();
    while let Some(applicant) = accept_link(&connection).await.unwrap() {
        links.fetch_add(1, Ordering::Relaxed);
        let permits = Arc::clone(&permits);
        tokio::spawn(async move {
            let link =
                applicant.accept::<PeerResponseFrame, PeerFrame>(BUILD_VERSION).await.unwrap();
            let (mut sender, mut receiver) = link.split();
            while let Ok(Some(_)) = receiver.recv_message().await {
                permits.acquire().await.unwrap().forget();
                sender.feed_message(PeerResponseFrame::Program(None)).await.unwrap();
                sender.flush().await.unwrap();
            }
        });
    }
}

/// Reuse matters because opening a new link takes a round trip, which could make a heartbeat late.
#[tokio::test]
async fn link_to_another_coordinator_is_reused_even_after_a_request_on_it_timed_out() {
    let authority = Authority::create(ClusterId([1; 16])).unwrap();
    let one = bind(&authority, 1);
    let two = bind(&authority, 2);
    let place = HostPort::new(&two.local_address().unwrap().to_string()).unwrap();
    let permits = Arc::new(Semaphore::new(1));
    let links = Arc::<AtomicUsize>::default();
    tokio::spawn(respond(two, Arc::clone(&permits), Arc::clone(&links)));
    let peers = QuicPeers::new(one, Ipv4Addr::LOCALHOST.into(), BTreeMap::from([(2, place)]));
    let call = |ttl| {
        let frame = PeerFrame::Results { from: Bound::Unbounded };
        peers.request_and_log(2, TrafficClass::Heartbeat, frame, ttl)
    };
    let timeout = Duration::from_secs(60);
    call(timeout).await.unwrap();

    let late = call(Duration::from_millis(1)).await;
    assert!(matches!(late, Err(PeerError::NoResponse { .. })), "{late:?}");
    permits.add_permits(1);
    let is_free = || peers.connections.lock()[&(2, TrafficClass::Heartbeat)].idle_links.len() == 1;
    let freed = async {
        while !is_free() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(timeout, freed).await.unwrap();
    permits.add_permits(1);
    call(timeout).await.unwrap();
    assert_eq!(links.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn only_coordinators_bypass_the_connection_admission_queue() {
    let endpoint = bind(&Authority::create(ClusterId([1; 16])).unwrap(), 1);
    let given = BTreeMap::from([(2, HostPort::new("c2:7110").unwrap())]);
    let peers = QuicPeers::new(endpoint, Ipv4Addr::LOCALHOST.into(), given);
    peers.learn_address(3, "[::1]:7120");
    assert_eq!(
        [7110, 7120, 40_000].map(|port| peers.is_coordinator_port(port)),
        [true, true, false]
    );
}
