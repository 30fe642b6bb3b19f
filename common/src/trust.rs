//! Admission to a running cluster: join tokens, the identities issued for them, and revoked names.
//!
//! Times here are wall-clock times, as in certificates. The cluster's own clock stops while the
//! cluster is down, which would extend a token's life.

use alloc::string::String;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::id::TokenId;
use crate::role::Role;

/// The maximum number of join tokens that a cluster stores.
pub const TOKENS_MAX: usize = 1024;

/// The maximum number of unexpired identities issued for tokens. Each takes 100 bytes in every
/// snapshot.
pub const IDENTITIES_MAX: usize = 1 << 16;

/// The maximum number of revoked names. Each worker receives all of them in one message of about
/// 2 MiB.
pub const REVOKED_NAMES_MAX: usize = 1 << 14;

/// The maximum number of identities in one response to an operator. They take about half of the
/// message size limit.
pub const IDENTITIES_SHOWN_MAX: usize = 4096;

/// The roles that can join with a token. Operators and coordinators control the cluster, so their
/// identities come only from `allhands init`.
pub const JOINABLE_ROLES: [Role; 2] = [Role::Worker, Role::Client];

/// Serial number of a certificate, unique within a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Serial(pub String);

impl fmt::Display for Serial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A wall-clock time, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UnixSeconds(pub u64);

/// When a certificate expires. `net::expiry` has the rules and the words of the warning.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// The role and name in the certificate, or `None` for the cluster's authority.
    pub holder: Option<(Role, String)>,
    pub warn_from: UnixSeconds,
    pub expires_at: UnixSeconds,
}

/// What a join token permits, and until when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The role of the identities that are issued for this token.
    pub role: Role,
    /// The name of the identities that are issued for this token. If `None`, the joining node
    /// chooses the name.
    pub name: Option<String>,
    /// How many more machines may join with this token.
    pub uses: u32,
    /// When the token expires.
    pub expires_at: UnixSeconds,
    /// For how many days the identities are valid.
    pub validity_days: u32,
}

/// An identity that was issued for a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedIdentity {
    pub role: Role,
    pub serial: Serial,
    /// When the certificate expires.
    pub expires_at: UnixSeconds,
}

/// A change to the tokens or identities.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrustChange {
    /// Adds a token.
    AddToken {
        id: TokenId,
        token: Token,
        /// When the token was created.
        created_at: UnixSeconds,
    },
    /// Invalidates a token.
    RemoveToken { id: TokenId },
    /// Issues an identity for a token.
    Issue { id: TokenId, name: String, issued: IssuedIdentity, issued_at: UnixSeconds },
    /// Revokes all certificates of this name, whichever authority issued them.
    Revoke { name: String },
}

/// A revoked name. If the name was reissued afterwards, the serial identifies the new certificate,
/// which stays valid.
pub type RevokedName = (String, Option<Serial>);

/// Why a change or a join request was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TrustError {
    #[error(
        "the cluster does not know this token: it was revoked, or expired long ago; create \
         another with `allhands token create`"
    )]
    UnknownToken,
    #[error(
        "the token has expired; create another with `allhands token create`, with a longer --ttl \
         if needed"
    )]
    Expired,
    #[error(
        "the token has no uses left; create another with `allhands token create`, with --uses N \
         for several machines"
    )]
    NoUsesLeft,
    #[error(
        "the token is for a {theirs}, not for a {ours}; run the exact command that `allhands token \
         create` printed with this token"
    )]
    WrongRole {
        /// The token's role.
        theirs: Role,
        /// The requested role.
        ours: Role,
    },
    #[error(
        "the name {name} is taken by a {role}; choose another with --name, or free it with `allhands identity revoke \
         {name}`"
    )]
    NameTaken { name: String, role: Role },
    #[error(
        "{name:?} cannot name an identity: use 1 to 63 lower-case letters, digits and hyphens, \
         not starting with a hyphen; choose another with --name"
    )]
    BadName { name: String },
    /// `what` may end with advice.
    #[error("the cluster has reached its limit of {count} {what}")]
    LimitReached { count: u32, what: String },
}

/// The maximum length of an identity's name, which is used in a directory name and a URI. The limit
/// is that of a DNS label.
pub const NAME_BYTES_MAX: usize = 63;

/// Whether `name` is a valid name for an identity.
pub fn is_valid_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let fits = (1..=NAME_BYTES_MAX).contains(&name.len());
    fits && name.bytes().all(plain) && !name.starts_with('-')
}
