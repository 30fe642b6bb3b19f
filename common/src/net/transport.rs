//! The QUIC transport settings, with the reasons for their values.
//!
//! The table is from `tests/net/figures.rs`, on loopback with 2 vCPUs shared with other builds.
//! Each cell is the range over three runs. The first three columns echo 4 MiB payloads through one
//! link, and "small" echoes 100,000 frames of 17 bytes.
//!
//! | | 8 MiB, fresh connection | 32 MiB | 256 MiB | small |
//! |---|---|---|---|---|
//! | quinn's windows, window start and MTU | 33–60 ms | 103–160 ms | 215–294 MiB/s | 0.42–0.72 s |
//! | MTU up to 6,500 | 22–74 ms | 72–84 ms | 565–713 MiB/s | 0.41–0.49 s |
//! | and congestion window from 256 KiB: **this** | 21–32 ms | 57–73 ms | 574–675 MiB/s | 0.41–0.64 s |
//! | the same with windows 1 / 4 / 4 MiB | 31–35 ms | 70–89 ms | 455–598 MiB/s | 0.46–0.66 s |
//! | the same with windows 16 / 32 / 32 MiB | 26–28 ms | 67–86 ms | 503–534 MiB/s | 0.41–0.58 s |
//! | MTU up to 8,952 | 975 ms | connection lost | | |
//!
//! Acknowledging only every 10 packets made fresh connections slower than quinn's default (60
//! against 31 ms for 8 MiB), so every third packet is acknowledged; see `ACK_ELICITING_THRESHOLD`.
//! A small frame makes its round trip in 75–110 µs (p99 150–180 µs).

use core::time::Duration;
use std::sync::Arc;

use quinn::{AckFrequencyConfig, MtuDiscoveryConfig, TransportConfig, VarInt};

use super::congestion::LossTolerantCubicFactory;

/// How often an idle connection sends a keep-alive. This exceeds the workers' heartbeat interval,
/// so a connection with heartbeats sends no keep-alives.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(crate::limit::HEARTBEAT_MS + 150);

/// A connection that is silent for this long is closed. quinn uses three probe timeouts if that is
/// longer, which does not happen on a LAN. A dead leader is detected sooner, by other means.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The assumed round trip time before the first sample. With quinn's default of 333 ms, a lost
/// first packet costs a second.
const INITIAL_RTT: Duration = Duration::from_millis(50);

/// The receive window of one link. Half of the largest frame is enough to keep a sender busy, as
/// measured above.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// The receive window for all links of a connection. It bounds the memory for one peer's unread
/// data.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// The receive window of an unauthenticated peer: more than a join request needs.
const UNAUTHENTICATED_WINDOW_BYTES: u32 = 64 << 10;

/// The limit on a connection's unacknowledged bytes: one frame of the largest size.
const SEND_WINDOW_BYTES: u64 = 8 << 20;

/// How many packets may be received without a separate acknowledgement: one more than quinn's
/// default. A typical exchange is a request, its response, and the notice that the response is
/// committed, so two packets in a row go the same way. By default the second would be acknowledged
/// at once, although the next response could carry the acknowledgement.
const ACK_ELICITING_THRESHOLD: u32 = 2;

/// An out-of-order packet is acknowledged at once, as it is by default in quinn.
const ACK_REORDERING_THRESHOLD: u32 = 1;

/// How many links (QUIC streams) a peer may have open on one connection. A worker needs a handful,
/// and chunk requests need a few dozen.
const LINKS_MAX: u32 = 128;

/// Like [`LINKS_MAX`], for bulk connections. A client opens one link to a relaying coordinator for
/// each worker that it cannot reach directly.
const BULK_LINKS_MAX: u32 = 1024;

/// The upper bound for MTU discovery (plain Ethernet carries 1,472), which decides the speed of
/// bulk transfers. It must not be higher: quinn passes ten packets to the kernel as one datagram of
/// at most 65,507 bytes, and quinn-udp mistakes the rejection of a larger one for a lost probe, so
/// all ten are lost repeatedly. Each endpoint also reserves 2,048 times this size for receiving.
pub(super) const UDP_PAYLOAD_BYTES_MAX: u16 = 6_500;

const QUINN_PACKETS_PER_SEND: u32 = 10;
const _: () = assert!(UDP_PAYLOAD_BYTES_MAX as u32 * QUINN_PACKETS_PER_SEND <= 65_507);

/// The purpose of a connection, which determines its window sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrafficClass {
    Control,
    Bulk,
}

/// The receive window of one bulk link, which holds sixteen chunks. On a LAN with some delay, a
/// single stream needs this much to fill the line. On loopback the size hardly matters: the
/// `throughput` benchmark of `allhands-transfer` gives 1.31 GB/s for a bare stream and 0.97 GB/s
/// for chunks. The control windows give 1.21 and 0.96, and quinn's defaults 1.22 and 0.93 (medians
/// of two runs of five rounds).
const BULK_STREAM_WINDOW_BYTES: u32 = 16 << 20;

/// Like [`CONNECTION_WINDOW_BYTES`], for bulk connections. These carry chunks in both directions,
/// with one link for each.
const BULK_CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

/// Like [`SEND_WINDOW_BYTES`], for bulk connections. At 10 Gbit/s with a 10 ms round trip, 12 MiB
/// are in flight.
const BULK_SEND_WINDOW_BYTES: u64 = 16 << 20;

/// The settings for a server that accepts machines without a certificate. The receive window stays
/// small until [`widen_receive_window`] is called for an authenticated peer.
pub(super) fn config_for_joiners(idle: Duration) -> Arc<TransportConfig> {
    let mut config = config(TrafficClass::Control, idle);
    config.receive_window(VarInt::from_u32(UNAUTHENTICATED_WINDOW_BYTES));
    Arc::new(config)
}

/// Gives an authenticated peer the full receive window.
pub(super) fn widen_receive_window(connection: &quinn::Connection) {
    connection.set_receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES));
}

pub(super) fn config(traffic: TrafficClass, idle: Duration) -> TransportConfig {
    let (stream, connection, send) = match traffic {
        TrafficClass::Control => (STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES, SEND_WINDOW_BYTES),
        TrafficClass::Bulk => {
            (BULK_STREAM_WINDOW_BYTES, BULK_CONNECTION_WINDOW_BYTES, BULK_SEND_WINDOW_BYTES)
        }
    };
    let links = if traffic == TrafficClass::Bulk { BULK_LINKS_MAX } else { LINKS_MAX };
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(UDP_PAYLOAD_BYTES_MAX);
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(VarInt::from_u32(ACK_ELICITING_THRESHOLD))
        .reordering_threshold(VarInt::from_u32(ACK_REORDERING_THRESHOLD));
    let mut config = TransportConfig::default();
    config
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        // A timeout that is too long for QUIC to encode becomes infinite.
        .max_idle_timeout(idle.try_into().ok())
        .initial_rtt(INITIAL_RTT)
        .stream_receive_window(VarInt::from_u32(stream))
        .receive_window(VarInt::from_u32(connection))
        .send_window(send)
        .congestion_controller_factory(Arc::new(LossTolerantCubicFactory))
        .mtu_discovery_config(Some(mtu))
        .ack_frequency_config(Some(acks))
        .max_concurrent_bidi_streams(VarInt::from_u32(links))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None);
    config
}
