//! When writes to the log and to its segments are acknowledged.

/// When a write is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// After `fdatasync`: survives a power loss.
    Disk,
    /// Once the kernel has the data. The write survives a crash of the process, but not a power
    /// loss. For the embedded cluster and tests.
    Process,
}

impl Durability {
    pub fn requires_fsync(self) -> bool {
        self == Self::Disk
    }
}
