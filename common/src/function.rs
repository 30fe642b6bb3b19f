//! How a function is named between processes that run the same program.

use serde::{Deserialize, Serialize};

/// Identifies a function by the location of its entry record. Code addresses are never sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FunctionName {
    /// Which module of the process: 0 is the executable, 1 the extension of an interpreter.
    pub module: u16,
    /// The record's byte offset from the module's ELF header. In an extension, its index in a list.
    pub offset: u64,
}
