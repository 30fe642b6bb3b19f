//! Limits how many buffers a writer hands to QUIC per round trip.
//!
//! quinn finds the bytes of every packet by walking the stream's unacknowledged buffers from the
//! oldest one on (`SendBuffer::get` in quinn-proto 0.11.19), under the connection's lock. With ten
//! thousand frames of twenty bytes, each flushed separately, each packet costs milliseconds. That
//! starves the acknowledgements that would shorten the list, and a healthy connection ends in an
//! idle timeout (seen on loopback). So a writer is limited to a number of buffers per round trip.
//! Frames that are fed and flushed together share a buffer and are not affected.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// This keeps about 512 buffers unacknowledged, which quinn walks in under a microsecond. On a LAN
/// the limit still allows half a million flushes per second.
const BUFFERS_PER_ROUND_TRIP: usize = 512;

/// The shortest pacing interval. Under load, acknowledgements arrive no more often than this, and
/// timers are no finer.
const PACING_INTERVAL_MIN: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(super) struct Pacer {
    buffers_left: usize,
    refill_at: Instant,
}

impl Pacer {
    pub(super) fn new() -> Self {
        Self {
            buffers_left: BUFFERS_PER_ROUND_TRIP,
            refill_at: Instant::now() + PACING_INTERVAL_MIN,
        }
    }

    /// Waits until at least one buffer may be handed over.
    pub(super) async fn ready(&mut self, connection: &quinn::Connection) {
        if self.buffers_left > 0 {
            return;
        }
        sleep_until(self.refill_at).await;
        self.buffers_left = BUFFERS_PER_ROUND_TRIP;
        self.refill_at = Instant::now() + connection.rtt().max(PACING_INTERVAL_MIN);
    }

    pub(super) fn consume(&mut self, buffers: usize) {
        self.buffers_left = self.buffers_left.saturating_sub(buffers);
    }
}
