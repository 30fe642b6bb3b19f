//! How a function is named between processes that run the same program.

use serde::{Deserialize, Serialize};

/// Identifies a function by the location of the static record that describes it in the program's
/// binary. Code addresses are never sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FunctionName {
    /// The binary that holds the record: 0 is the executable, and 1 is the Python extension module.
    pub module: u16,
    /// In the executable, the record's byte offset from the ELF header. In the extension, the
    /// record's index in a list.
    pub offset: u64,
}
