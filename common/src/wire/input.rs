//! The standard input of a [driver](super::driver)'s program. `allhands run` offers the leader one
//! piece at a time, and the driver takes it from there. Nothing of it goes through the log: after a
//! change of the leader, both sides just say again where they are.
//!
//! The first piece is only a peek. `run` consumes none of its input before the program has read
//! some.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::bulk::Bulk;

/// The largest piece. The leader holds one for each program.
pub const PIECE_BYTES_MAX: usize = 1 << 20;

/// How often both sides ask the leader, before the program has read anything and after.
pub const IDLE_INTERVAL: Duration = Duration::from_millis(100);
pub const BUSY_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct InputPiece {
    pub offset: u64,
    /// An empty piece is the end of the input.
    pub bytes: Bulk,
}

/// How far a driver is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputDemand {
    /// How many bytes it has got.
    pub offset: u64,
    /// Whether its program has read any.
    pub has_read: bool,
}

/// What the leader knows of a program's input.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct InputRelay {
    pub demand: Option<InputDemand>,
    /// The offset of the piece that the leader holds.
    pub held_offset: Option<u64>,
    /// That piece, for a driver that wants it.
    pub piece: Option<InputPiece>,
    /// Grows for as long as `run` is there.
    pub offer_count: u64,
}
