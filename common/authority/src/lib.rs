//! Makes keys and certificates. Only the command and the coordinators of a cluster do that, so a
//! user's program does not compile this crate or its libraries. Loading and checking certificates
//! is in [`allhands_common::net`].
//!
//! * [`Authority`] is the cluster's root, which `allhands init` creates.
//! * [`IntermediateAuthority`] signs for machines that join with a token.
//! * [`JoinClient`] gets a certificate for such a machine, and [`renewal`] replaces it in time.

mod error;
mod intermediate;
mod join;
mod material;
pub mod renewal;
mod root;

pub use error::AuthorityError;
pub use intermediate::{ISSUER_FILES, IntermediateAuthority, TOKEN_ID_FILE};
pub use join::{JoinClient, JoinError};
pub use root::Authority;
