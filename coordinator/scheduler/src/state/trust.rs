//! Join tokens, issued identities and revoked names.
//!
//! A revoked name stays revoked. Its only valid certificate is one issued for a token afterwards. So the state need not know
//! which certificates `allhands init` has issued.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use allhands_common::id::{SessionId, TokenId};
use allhands_common::role::Role;
use allhands_common::trust::{
    Change, IDENTITIES_MAX, Issued, REVOKED_MAX, Revoked, Serial, TOKENS_MAX, Token, TrustError,
};
use serde::{Deserialize, Serialize};

use super::State;
use crate::Effect;

/// Tokens, the identities issued for them, and revoked names.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Trust {
    /// Used and expired tokens stay too, so that their bearers get a precise error. Expired ones go when a token is added.
    pub tokens: BTreeMap<TokenId, Token>,
    /// Issued identities by name. Expired ones go when another is issued.
    pub identities: BTreeMap<String, Issued>,
    /// Revoked names, each with the one certificate that is valid again, if any.
    pub revoked: BTreeMap<String, Option<Serial>>,
}

impl Trust {
    /// Whether a change can be made.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub fn check(&self, change: &Change) -> Result<(), TrustError> {
        let room = |taken: usize, max: usize, what: &str| {
            let full = || TrustError::Full { count: max as u32, what: what.into() };
            if taken < max { Ok(()) } else { Err(full()) }
        };
        match change {
            Change::AddToken { at, .. } => {
                let live = self.tokens.values().filter(|token| token.until > *at);
                room(live.count(), TOKENS_MAX, "tokens")
            }
            Change::RemoveToken { id } => {
                self.tokens.get(id).map(|_| ()).ok_or(TrustError::UnknownToken)
            }
            Change::Issue { id, name, issued, at } => {
                let token = self.tokens.get(id).ok_or(TrustError::UnknownToken)?;
                if token.role != issued.role {
                    return Err(TrustError::OtherRole { theirs: token.role, ours: issued.role });
                }
                let existing = self.identities.get(name).filter(|existing| existing.until > *at);
                if existing.is_some_and(|existing| existing.serial == issued.serial) {
                    // A repeated request: the response was lost.
                    return Ok(());
                }
                if token.until <= *at {
                    return Err(TrustError::Expired);
                }
                if token.uses == 0 {
                    return Err(TrustError::Used);
                }
                // A worker's name may be reissued, for a reinstalled machine. A program's may not: it gives
                // access to jobs and results.
                let may_follow =
                    |existing: &&Issued| [existing.role, issued.role] == [Role::Worker; 2];
                if let Some(Issued { role, .. }) = existing.filter(|existing| !may_follow(existing))
                {
                    return Err(TrustError::Taken { name: name.clone(), role: *role });
                }
                room(self.identities.len(), IDENTITIES_MAX, "identities")
            }
            Change::Revoke { name } if self.revoked.contains_key(name) => Ok(()),
            Change::Revoke { .. } => room(self.revoked.len(), REVOKED_MAX, "revoked names"),
        }
    }

    fn change(&mut self, change: &Change) -> Result<(), TrustError> {
        self.check(change)?;
        match change {
            Change::AddToken { id, token, at } => {
                self.tokens.retain(|_, entry| entry.until > *at);
                self.tokens.entry(*id).or_insert_with(|| token.clone());
            }
            Change::RemoveToken { id } => _ = self.tokens.remove(id),
            Change::Issue { id, name, issued, at } => {
                self.identities.retain(|_, entry| entry.until > *at);
                let former = self.identities.insert(name.clone(), issued.clone());
                let is_new = former.is_none_or(|former| former.serial != issued.serial);
                if let Some(token) = self.tokens.get_mut(id).filter(|_| is_new) {
                    token.uses -= 1;
                }
                if let Some(good) = self.revoked.get_mut(name) {
                    *good = Some(issued.serial.clone());
                }
            }
            Change::Revoke { name } => {
                self.identities.remove(name);
                self.revoked.insert(name.clone(), None);
            }
        }
        Ok(())
    }

    /// All revoked names.
    pub fn revoked(&self) -> impl Iterator<Item = Revoked> + '_ {
        self.revoked.iter().map(|(name, good)| (name.clone(), good.clone()))
    }

    /// The revocation entry that a change affects, which connected peers must learn.
    pub fn revoked_by(&self, change: &Change) -> Option<Revoked> {
        let (Change::Revoke { name } | Change::Issue { name, .. }) = change else { return None };
        Some((name.to_string(), self.revoked.get(name)?.clone()))
    }
}

impl State {
    pub(super) fn change_trust(&mut self, change: Change, out: &mut Vec<Effect>) {
        let refused = self.trust.change(&change).err();
        if let (Change::Revoke { name }, None) = (&change, &refused) {
            let theirs = self.sessions.iter().filter(|(_, session)| session.owner == *name);
            let theirs: Vec<SessionId> = theirs.map(|(id, _)| *id).collect();
            theirs.into_iter().for_each(|session| self.close_session(session, out));
        }
        out.push(Effect::Trust { change, refused });
    }
}
