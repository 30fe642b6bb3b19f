//! The messages about *saves*, and about stopping a program. A save is the state of the files that
//! a [driver](super::driver)'s program has written, in blobs that the job keeps.
//!
//! A driver first *offers* a save, so that a second worker fetches its blobs. It then *confirms*
//! the save, which releases the one before. The leader never reads those blobs.
//!
//! The leader cannot call a driver. It answers each of these reports with [`DriverOrders`].

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::driver::OutputPage;
use crate::blob::BlobRef;
use crate::time::ClusterTime;

/// How long a cancelled program has between SIGTERM and SIGKILL by default.
pub const GRACE_MS: u64 = 30_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Save {
    /// The blob that describes the files, and lists the other blobs.
    pub index: BlobRef,
    /// It has all that the program had written by then.
    pub as_of: ClusterTime,
    /// Whether the program had ended.
    pub is_final: bool,
}

/// How a program has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramEnd {
    /// As a shell has it, so 128 and the signal if there is one.
    pub status: u8,
    pub signal: Option<u8>,
    /// Why the job has failed, whatever the status. Its last save lacks files then.
    pub failure: Option<String>,
}

/// What a driver that saves tells the leader. Sending it twice changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SaveReport {
    /// Asks for orders, and promises to obey them.
    Listening,
    /// Has the job keep these blobs, in place of an earlier offer.
    Offer {
        save: Save,
        packs: Vec<BlobRef>,
    },
    Confirm(Save),
    /// The program has got the signal that [`DriverOrders::grace_ms`] asks for.
    Signalled,
    Ended(ProgramEnd),
    /// The save that began at this time has failed, for this reason.
    Failed(ClusterTime, String),
}

/// What the leader wants of a driver, and knows of its job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriverOrders {
    pub now: ClusterTime,
    /// Set once the job is being cancelled, to how long the program may take to end.
    pub grace_ms: Option<u64>,
    /// Somebody waits for a save that is at least as new as this.
    pub wanted_as_of: Option<ClusterTime>,
    /// Whether the driver's worker drains, as that of a spot machine does after its notice.
    pub is_draining: bool,
    /// How many machines have all blobs of the offered save. `None` while copies are on their way.
    pub copies: Option<u8>,
    /// The last confirmed save, which may be that of an earlier attempt.
    pub save: Option<Save>,
}

/// Some of a program's output, and what there is to collect.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProgramPage {
    pub output: OutputPage,
    pub now: ClusterTime,
    /// Whether the attempt that runs now saves its files.
    pub is_saving: bool,
    /// The last confirmed save. Only the job's owner gets it.
    pub save: Option<Save>,
    /// The last [failed save](SaveReport::Failed).
    pub failure: Option<(ClusterTime, String)>,
    pub end: Option<ProgramEnd>,
}
