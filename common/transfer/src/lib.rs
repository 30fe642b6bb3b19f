//! Moves the chunks of blobs between machines.
//!
//! A blob that many machines want leaves its source about once, chunk by chunk. Nodes serve the
//! chunks that they have to each other while they are still fetching the rest.
//!
//! * [`exchange`] makes the decisions, without I/O. It is a deterministic state machine, which the
//!   simulator can also drive.
//! * [`node`] is the event loop that drives the exchange in production. It uses QUIC, and a chunk
//!   store behind the trait in [`store`].
//! * [`neighbours`] passes files between processes of one machine, without sending their bytes.
//! * [`inquiry`] waits for the leader to name a blob's holders; [`obtain`] fetches from them.
//!
//! Nothing here survives a crash. Fetched chunks stay in the store, and callers request the rest
//! again.
#![forbid(unsafe_code)]

pub mod exchange;
pub mod inquiry;
pub mod neighbours;
pub mod node;
pub mod obtain;
pub mod store;
