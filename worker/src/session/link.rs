//! One link to a coordinator. It runs in its own task, so that the worker's loop never waits for a
//! coordinator.

use allhands_common::net::access::Purpose;
use allhands_common::net::channel::Channel;
use allhands_common::net::dial::{Dialler, Event};
use allhands_common::net::endpoint::Endpoint;
use allhands_common::net::host_port::HostPort;
use allhands_common::wire::worker::{FromWorker, ToWorker};
use tokio::sync::mpsc;

use super::LinkId;

/// Release of this worker, for the coordinator's log.
pub(crate) const BUILD: &str = concat!("allhands ", env!("CARGO_PKG_VERSION"));

/// An event and the link that it happened on.
pub(crate) type LinkEvent = (LinkId, Event<FromWorker, ToWorker>);

/// Keeps a link to the coordinator at `address`.
pub(super) async fn maintain(
    peer: LinkId,
    endpoint: Endpoint,
    address: HostPort,
    events: mpsc::Sender<LinkEvent>,
) {
    let dialler = Dialler { endpoint, address, purpose: Purpose::Worker, build_version: BUILD };
    dialler.keep_connected(|event| send_event(&events, peer, event)).await;
}

/// Serves the embedded cluster's channel until it ends. It never reconnects.
pub(super) async fn serve(
    peer: LinkId,
    channel: Channel<FromWorker, ToWorker>,
    events: mpsc::Sender<LinkEvent>,
) {
    let ended = channel.serve(|event| send_event(&events, peer, event)).await;
    if let Some(down) = ended {
        send_event(&events, peer, Event::Down(down)).await;
    }
}

/// Passes an event to the worker's loop. Returns `false` if the loop has ended.
async fn send_event(
    events: &mpsc::Sender<LinkEvent>,
    peer: LinkId,
    event: Event<FromWorker, ToWorker>,
) -> bool {
    events.send((peer, event)).await.is_ok()
}
