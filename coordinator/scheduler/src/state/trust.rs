//! Join tokens, issued identities and revoked names.
//!
//! A revoked name stays revoked. Its only valid certificate is one issued for a token afterwards.
//! So the state need not know which certificates `allhands init` has issued.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use allhands_common::id::{SessionId, TokenId};
use allhands_common::role::Role;
use allhands_common::trust::{
    IDENTITIES_MAX, IssuedIdentity, REVOKED_NAMES_MAX, RevokedName, Serial, TOKENS_MAX, Token,
    TrustChange, TrustError,
};
use serde::{Deserialize, Serialize};

use super::State;
use crate::Effect;

/// Tokens, the identities issued for them, and revoked names.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Trust {
    /// Join tokens by id. Used and expired tokens are retained, so that their bearers get a precise
    /// error. Expired tokens are removed when a token is added.
    pub tokens: BTreeMap<TokenId, Token>,
    /// Issued identities by name. Expired identities are removed when a new identity is issued.
    pub identities: BTreeMap<String, IssuedIdentity>,
    /// Revoked names. If a certificate was issued for a name after its revocation, the value is the
    /// serial of that valid certificate.
    pub revoked: BTreeMap<String, Option<Serial>>,
}

impl Trust {
    /// Whether a change can be made.
    ///
    /// # Errors
    /// Returns the reason why the change is refused.
    pub fn check(&self, change: &TrustChange) -> Result<(), TrustError> {
        let room = |taken: usize, max: usize, what: &str| {
            let full = || TrustError::LimitReached { count: max as u32, what: what.into() };
            if taken < max { Ok(()) } else { Err(full()) }
        };
        match change {
            TrustChange::AddToken { created_at, .. } => {
                let live = self.tokens.values().filter(|token| token.expires_at > *created_at);
                room(live.count(), TOKENS_MAX, "tokens: revoke some")
            }
            TrustChange::RemoveToken { id } => {
                self.tokens.get(id).map(|_| ()).ok_or(TrustError::UnknownToken)
            }
            TrustChange::Issue { id, name, issued, issued_at } => {
                let token = self.tokens.get(id).ok_or(TrustError::UnknownToken)?;
                if token.role != issued.role {
                    return Err(TrustError::WrongRole { theirs: token.role, ours: issued.role });
                }
                let existing =
                    self.identities.get(name).filter(|existing| existing.expires_at > *issued_at);
                if existing.is_some_and(|existing| existing.serial == issued.serial) {
                    // A repeated request: the response was lost.
                    return Ok(());
                }
                if token.expires_at <= *issued_at {
                    return Err(TrustError::Expired);
                }
                if token.uses == 0 {
                    return Err(TrustError::NoUsesLeft);
                }
                // A worker's name may be reissued, for a reinstalled machine. A program's may not:
                // it gives access to jobs and results.
                let may_follow =
                    |existing: &&IssuedIdentity| [existing.role, issued.role] == [Role::Worker; 2];
                if let Some(IssuedIdentity { role, .. }) =
                    existing.filter(|existing| !may_follow(existing))
                {
                    return Err(TrustError::NameTaken { name: name.clone(), role: *role });
                }
                room(self.identities.len(), IDENTITIES_MAX, "identities: revoke some")
            }
            TrustChange::Revoke { name } if self.revoked.contains_key(name) => Ok(()),
            TrustChange::Revoke { .. } => {
                room(self.revoked.len(), REVOKED_NAMES_MAX, "revoked names")
            }
        }
    }

    fn apply(&mut self, change: &TrustChange) -> Result<(), TrustError> {
        self.check(change)?;
        match change {
            TrustChange::AddToken { id, token, created_at } => {
                self.tokens.retain(|_, entry| entry.expires_at > *created_at);
                self.tokens.entry(*id).or_insert_with(|| token.clone());
            }
            TrustChange::RemoveToken { id } => _ = self.tokens.remove(id),
            TrustChange::Issue { id, name, issued, issued_at } => {
                self.identities.retain(|_, entry| entry.expires_at > *issued_at);
                let former = self.identities.insert(name.clone(), issued.clone());
                let is_new = former.is_none_or(|former| former.serial != issued.serial);
                if let Some(token) = self.tokens.get_mut(id).filter(|_| is_new) {
                    token.uses -= 1;
                }
                if let Some(valid_serial) = self.revoked.get_mut(name) {
                    *valid_serial = Some(issued.serial.clone());
                }
            }
            TrustChange::Revoke { name } => {
                self.identities.remove(name);
                self.revoked.insert(name.clone(), None);
            }
        }
        Ok(())
    }

    /// All revoked names.
    pub fn revoked(&self) -> impl Iterator<Item = RevokedName> + '_ {
        self.revoked.iter().map(|(name, valid_serial)| (name.clone(), valid_serial.clone()))
    }

    /// The revocation entry that a change affects, which connected peers must learn.
    pub fn affected_revocation(&self, change: &TrustChange) -> Option<RevokedName> {
        let (TrustChange::Revoke { name } | TrustChange::Issue { name, .. }) = change else {
            return None;
        };
        Some((name.to_string(), self.revoked.get(name)?.clone()))
    }
}

impl State {
    pub(super) fn change_trust(&mut self, change: TrustChange, out: &mut Vec<Effect>) {
        let refused = self.trust.apply(&change).err();
        if let (TrustChange::Revoke { name }, None) = (&change, &refused) {
            // The team must not go on using the results of an identity that is no longer trusted.
            for departure in self.teams.departures_of(name) {
                self.change_team(&departure, out);
            }

            self.stop_drivers_of(name, out);
            let owned_sessions = self.sessions.iter().filter(|(_, session)| session.owner == *name);
            let owned_sessions: Vec<SessionId> = owned_sessions.map(|(id, _)| *id).collect();
            for session in owned_sessions {
                self.close_session(session, out);
            }
        }
        out.push(Effect::TrustChangeDecided { change, refused });
    }
}
