//! What lets the program of `allhands run` open sessions in the name of its job's owner.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

/// An identity with the name of a job's owner, and where to use it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    pub chain_pem: String,
    pub key_pem: String,
    pub authority_pem: Vec<u8>,
    /// As in `ALLHANDS_CLUSTER`.
    pub coordinators: String,
    /// Set if an earlier attempt has started the program.
    pub restart: Option<Restart>,
}

/// Why a program starts again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Restart {
    /// Its worker or its driver's process was lost.
    Interrupted,
    /// It had ended, but its worker has not delivered its files.
    FilesLost,
}

/// Omits the key, since messages may be logged.
impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credential")
    }
}
