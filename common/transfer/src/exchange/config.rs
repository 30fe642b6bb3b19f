//! Limits and timeouts of an exchange, each with the reason for its value.

use std::time::Duration;

/// Limits and timeouts. Tests override the defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// A seed unique to this node. It decides where in a blob the node starts, so that nodes ask
    /// the source for different parts.
    pub seed: u64,
    /// The most chunks requested from one peer and not yet stored. Eight keep a connection busy
    /// while chunks are sent, verified and written; more would only queue at the peer.
    pub peer_chunks_max: u32,
    /// The maximum number of chunks that are requested and not yet stored, over all peers. It
    /// bounds a node's memory for incoming chunks to 64 MiB.
    pub total_chunks_max: u32,
    /// A peer with outstanding requests is disconnected after being silent for this long. QUIC
    /// detects a dead peer in 1.5 s; this is for a live one that does not respond. Longer than
    /// `park_timeout`.
    pub silence_timeout: Duration,
    /// A request is moved to another peer after this long, counted from the request or its peer's
    /// last response, whichever is later. Even if the peer keeps responding, a request waits no
    /// longer than `response_timeout * peer_chunks_max`.
    pub response_timeout: Duration,
    /// How long a chunk may have no known holder before it counts as lost: adverts and redirects
    /// may be in flight.
    pub no_holder_timeout: Duration,
    /// The first delay before retrying a chunk that all holders failed to deliver. Doubles with
    /// each round.
    pub initial_backoff: Duration,
    /// How many rounds all holders may fail before a chunk counts as lost.
    pub retry_rounds_max: u32,
    /// How many times a holder is redialled after its link was lost. Applies only to holders that
    /// the leader listed.
    pub redials_max: u32,
    /// How many redirects a request follows before the last holder must serve it.
    pub redirects_max: u32,
    /// How many `Busy` responses a request accepts from a peer that may still be fetching the blob,
    /// before it tries another peer. Such a response can take up to `park_timeout`.
    pub busy_retries_max: u32,
    /// The most holders that a node tracks for one blob.
    pub holders_max: usize,

    /// If a chunk was sent to a peer within this time, further requests for the chunk are
    /// redirected to that peer. Zero disables redirects.
    pub redirect_window: Duration,
    /// How long a request may wait for a chunk that this node is still fetching.
    pub park_timeout: Duration,
    /// The most chunks being read or sent for one requester.
    pub requester_sends_max: u32,
    /// The maximum number of chunks being read or sent, over all requesters. They take 64 MiB.
    pub total_sends_max: u32,
    /// The most queued or parked requests of one requester. Several times what a well-behaved
    /// requester sends.
    pub requester_waiting_max: usize,
    /// How long newly arrived chunks are collected before they are announced to the peers that
    /// subscribe to the blob.
    pub advert_delay: Duration,
    /// The most blobs that one requester may follow.
    pub follows_max: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            seed: 0,
            peer_chunks_max: 8,
            total_chunks_max: 64,
            silence_timeout: Duration::from_secs(5),
            response_timeout: Duration::from_secs(30),
            no_holder_timeout: Duration::from_secs(2),
            initial_backoff: Duration::from_millis(100),
            retry_rounds_max: 4,
            redials_max: 2,
            redirects_max: 4,
            busy_retries_max: 8,
            holders_max: 32,
            redirect_window: Duration::from_secs(1),
            park_timeout: Duration::from_secs(2),
            requester_sends_max: 4,
            total_sends_max: 64,
            requester_waiting_max: 64,
            advert_delay: Duration::from_millis(5),
            follows_max: 256,
        }
    }
}
