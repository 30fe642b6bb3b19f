//! Open namespaces of the result cache. The identities to which an admin has opened a namespace are
//! its *team*, and use each other's results in it.
//!
//! A result always belongs to the identity whose call has computed it. A team only widens where a
//! lookup searches, so opening and closing a namespace move and remove nothing.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::caching::{CacheKey, RUN_PREFIX};
use crate::trust::is_valid_name;

/// A lookup reads the table once for each member.
pub const MEMBERS_MAX: usize = 256;

/// The members of all teams together. With [`NAMESPACE_BYTES_MAX`], their list fits into a message.
pub const MEMBERSHIPS_MAX: usize = 2048;
pub const NAMESPACE_BYTES_MAX: usize = 255;

/// Where the Python package remembers the earlier code of all functions, whatever their namespace.
const PYTHON_HISTORY: &str = "(versions of code)";

/// The names of a team's identities.
pub type Members = BTreeSet<String>;

/// The team of each open namespace. None is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Teams(BTreeMap<String, Members>);

/// What an admin asks for. Making a change twice is like making it once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TeamChange {
    /// Adds members to those that the namespace has.
    Open { namespace: String, members: Members },
    /// Removes these members, or else all.
    Close { namespace: String, members: Option<Members> },
}

/// Why a namespace cannot be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error(
        "it has the results of all functions that have chosen no namespace. Give those that are \
         to be shared a `namespace`, and open that"
    )]
    DefaultNamespace,
    #[error(
        "it belongs to a named run, which only its owner resumes. Cache the function in a \
         `namespace`, and open that"
    )]
    NamedRun,
    #[error("it describes all cached Python functions, also private ones. Open their namespaces")]
    PythonHistory,
    #[error("its name is longer than {NAMESPACE_BYTES_MAX} bytes. Choose a shorter one")]
    LongName,
    #[error("`{0}` is not the name of an identity. `allhands identity ls` shows those")]
    BadMember(String),
    #[error("{0} is revoked. Leave that name out, or let it join again first")]
    RevokedMember(String),
    #[error("it would have more than {MEMBERS_MAX} members. Close it to some")]
    TooManyMembers,
    #[error("all namespaces together would have more than {MEMBERSHIPS_MAX} members. Close some")]
    TooManyMemberships,
}

impl Teams {
    /// The team of `namespace`, if that is open.
    pub fn members(&self, namespace: &str) -> Option<&Members> {
        self.0.get(namespace)
    }

    /// The team of `namespace`, if `member` is in it.
    pub fn team(&self, member: &str, namespace: &str) -> Option<&Members> {
        self.members(namespace).filter(|members| members.contains(member))
    }

    /// The open namespaces with their teams, in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &Members)> {
        self.0.iter()
    }

    /// The teams that have a member whose name `is_wanted`.
    #[must_use]
    pub fn with_member(&self, is_wanted: impl Fn(&str) -> bool) -> Self {
        let own = self.iter().filter(|(_, members)| members.iter().any(|name| is_wanted(name)));
        Self(own.map(|(namespace, members)| (namespace.clone(), members.clone())).collect())
    }

    /// The identities that `change` would add or remove.
    pub fn affected_by(&self, change: &TeamChange) -> Members {
        let nobody = Members::new();
        let team = self.0.get(change.namespace()).unwrap_or(&nobody);
        match change {
            TeamChange::Open { members, .. } => members - team,
            TeamChange::Close { members: Some(members), .. } => members & team,
            TeamChange::Close { members: None, .. } => team.clone(),
        }
    }

    /// Whether `change` can be made. `is_revoked` takes the name of an identity.
    ///
    /// # Errors
    /// The namespace cannot be opened to these members. Closing always works.
    pub fn check(
        &self,
        change: &TeamChange,
        is_revoked: impl Fn(&str) -> bool,
    ) -> Result<(), OpenError> {
        let TeamChange::Open { namespace, members } = change else { return Ok(()) };
        check_namespace(namespace)?;

        for member in members {
            if !is_valid_name(member) {
                return Err(OpenError::BadMember(member.clone()));
            }
            // Whoever gets the name next would be a member without anybody having decided so.
            if is_revoked(member) {
                return Err(OpenError::RevokedMember(member.clone()));
            }
        }

        let added = self.affected_by(change).len();
        if self.0.get(namespace).map_or(0, Members::len) + added > MEMBERS_MAX {
            return Err(OpenError::TooManyMembers);
        }
        if self.0.values().map(Members::len).sum::<usize>() + added > MEMBERSHIPS_MAX {
            return Err(OpenError::TooManyMemberships);
        }
        Ok(())
    }

    /// Makes a change that has passed [`Self::check`]. Returns who was added or removed.
    pub fn apply(&mut self, change: &TeamChange) -> Members {
        let affected = self.affected_by(change);
        let namespace = change.namespace();

        let team = self.0.entry(namespace.into()).or_default();
        match change {
            TeamChange::Open { .. } => team.extend(affected.iter().cloned()),
            TeamChange::Close { .. } => team.retain(|member| !affected.contains(member)),
        }

        if team.is_empty() {
            self.0.remove(namespace);
        }
        affected
    }

    /// The changes that take `member` out of all teams.
    pub fn departures_of(&self, member: &str) -> Vec<TeamChange> {
        let close = |namespace| TeamChange::Close {
            namespace,
            members: Some(Members::from([member.into()])),
        };
        self.with_member(|name| name == member).0.into_keys().map(close).collect()
    }
}

impl TeamChange {
    pub fn namespace(&self) -> &str {
        let (Self::Open { namespace, .. } | Self::Close { namespace, .. }) = self;
        namespace
    }
}

/// Identifies a call among all members of the team of `namespace`. The first eight bytes of `key`,
/// which stand for one owner, are replaced. No result is stored under such a key.
pub fn team_key(namespace: &str, mut key: CacheKey) -> CacheKey {
    // No identity has a space in its name, so this is never the prefix of an owner.
    let team = blake3::Hasher::new().update(b"team ").update(namespace.as_bytes()).finalize();
    key.0[..8].copy_from_slice(&team.as_bytes()[..8]);
    key
}

/// Refuses the namespaces that hold results whose authors have not chosen to put them together.
fn check_namespace(namespace: &str) -> Result<(), OpenError> {
    match namespace {
        "" => Err(OpenError::DefaultNamespace),
        PYTHON_HISTORY => Err(OpenError::PythonHistory),
        _ if namespace.starts_with(RUN_PREFIX) => Err(OpenError::NamedRun),
        _ if namespace.len() > NAMESPACE_BYTES_MAX => Err(OpenError::LongName),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;

    fn names(text: &str) -> Members {
        text.split_whitespace().map(String::from).collect()
    }

    fn open(namespace: &str, members: Members) -> TeamChange {
        TeamChange::Open { namespace: namespace.into(), members }
    }

    #[test]
    fn namespace_is_open_while_it_has_members() {
        let close = |members| TeamChange::Close { namespace: "fx".into(), members };
        let mut teams = Teams::default();

        assert_eq!(teams.apply(&open("fx", names("ann bob"))), names("ann bob"));
        assert_eq!(teams.apply(&open("fx", names("bob cat"))), names("cat"));
        assert_eq!(teams.apply(&close(Some(names("bob dan")))), names("bob"));
        assert_eq!(teams.team("ann", "fx"), Some(&names("ann cat")));
        assert_eq!((teams.team("bob", "fx"), teams.team("ann", "other")), (None, None));

        assert_eq!(teams.apply(&close(None)), names("ann cat"));
        assert_eq!(teams, Teams::default());
    }

    #[test]
    fn opening_is_refused_for_special_namespaces_bad_names_and_too_many_members() {
        let many = |count| (0..count).map(|number| format!("user-{number}")).collect();
        let mut teams = Teams::default();
        let refusal = |teams: &Teams, namespace: &str, members| {
            teams.check(&open(namespace, members), |name| name == "eve").err()
        };

        for (namespace, members, error) in [
            ("", names("ann"), OpenError::DefaultNamespace),
            ("run:night", names("ann"), OpenError::NamedRun),
            (PYTHON_HISTORY, names("ann"), OpenError::PythonHistory),
            (&"x".repeat(256), names("ann"), OpenError::LongName),
            ("fx", names("ann Bob"), OpenError::BadMember("Bob".into())),
            ("fx", names("ann eve"), OpenError::RevokedMember("eve".into())),
            ("fx", many(MEMBERS_MAX + 1), OpenError::TooManyMembers),
        ] {
            assert_eq!(refusal(&teams, namespace, members), Some(error));
        }

        for number in 0..MEMBERSHIPS_MAX / MEMBERS_MAX {
            teams.apply(&open(&format!("{number}"), many(MEMBERS_MAX)));
        }
        assert_eq!(refusal(&teams, "0", many(MEMBERS_MAX)), None, "a repetition adds nobody");
        assert_eq!(refusal(&teams, "fx", names("ann")), Some(OpenError::TooManyMemberships));
    }
}
