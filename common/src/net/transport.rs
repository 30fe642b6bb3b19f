//! The QUIC transport settings of a cluster, each with the reason for its number.
//!
//! Measured by `tests/net/figures.rs` (2 vCPUs shared with other builds, loopback, echo of 4 MiB
//! bulks through one link, worst to best of three runs; small: 100,000 frames of 17 bytes there and
//! back):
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
//! An acknowledgement every 10 packets instead of quinn's rule made fresh connections slower (60
//! against 31 ms for 8 MiB), so every third packet is acknowledged, see `UNACKNOWLEDGED_PACKETS`. A
//! small frame makes its round trip in 75–110 µs (p99 150–180 µs).

use core::time::Duration;
use std::sync::Arc;

use quinn::{AckFrequencyConfig, MtuDiscoveryConfig, TransportConfig, VarInt};

use super::congestion::LossTolerantCubicFactory;

/// Interval of keep-alives, so that an idle connection is known to be alive. It is longer than that
/// of a worker's heartbeats, which would otherwise each be followed by one.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(crate::limit::HEARTBEAT_MS + 150);

/// A connection that is silent for this long is dead. (quinn uses 3 × PTO if that is longer, which
/// it is not on a LAN.) The death of a leader is announced sooner than this.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The assumed round trip time before the first sample. With quinn's default of 333 ms, a lost
/// first packet costs a second.
const INITIAL_RTT: Duration = Duration::from_millis(50);

/// The receive window of one link. Half of the largest frame is enough to keep a sender busy, as
/// measured above.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// The receive window for all links of a connection. Bounds the memory that one unread peer can
/// cost.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// The receive window of an unauthenticated peer: more than a join request needs.
const UNAUTHENTICATED_WINDOW_BYTES: u32 = 64 << 10;

/// Sent and unacknowledged bytes of a connection: one frame of the largest size.
const SEND_WINDOW_BYTES: u64 = 8 << 20;

/// How many packets may be received without a separate acknowledgement: one more than quinn's
/// default. A typical exchange is a request, its response, and the notice that the response is
/// committed, so two packets in a row go the same way. By default the second would be acknowledged
/// at once, although the next response could carry the acknowledgement.
const ACK_ELICITING_THRESHOLD: u32 = 2;

/// A packet out of order is acknowledged at once, as by quinn's rule.
const ACK_REORDERING_THRESHOLD: u32 = 1;

/// Links that a peer may hold open on one connection; a worker needs a handful, chunk requests some
/// dozens.
const LINKS_MAX: u32 = 128;

/// As [`LINKS_MAX`], on a bulk connection. A client opens one link to the relay for each worker
/// that it cannot reach.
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

/// The receive window of one link for chunks, which holds sixteen of them. On a LAN with some
/// delay, one stream fills the line only with windows this large. On loopback the difference is
/// noise (`throughput` of `allhands-transfer`, medians of two times five rounds in GB/s, bare
/// stream / chunks): these windows 1.31 / 0.97; 4, 16 and 8 MiB 1.21 / 0.96; quinn's defaults 1.22
/// / 0.93.
const BULK_STREAM_WINDOW_BYTES: u32 = 16 << 20;

/// For chunks: as [`CONNECTION_WINDOW_BYTES`]. Chunks flow both ways, on a link each.
const BULK_CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

/// For chunks: as [`SEND_WINDOW_BYTES`]. 10 Gbit/s over 10 ms are 12 MiB.
const BULK_SEND_WINDOW_BYTES: u64 = 16 << 20;

/// Starts with a small receive window. Authenticated peers then get [`widen_receive_window`].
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
