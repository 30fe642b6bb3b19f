//! Temporary secrets that identify a person: tickets of login links, and browser cookies. Only this
//! process knows them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use allhands_common::id::TokenSecret;
use allhands_common::net::random;
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_server::Requester;

/// Limit on valid secrets. Beyond it the oldest is dropped.
const SECRETS_MAX: usize = 1024;

/// The issued secrets of one kind.
#[derive(Debug, Default)]
pub struct Secrets(Mutex<VecDeque<IssuedSecret>>);

#[derive(Debug)]
struct IssuedSecret {
    /// The secret's hash, which is compared in constant time.
    secret_hash: blake3::Hash,
    holder: Requester,
    expires_at: Instant,
}

impl Secrets {
    /// A new secret for `holder`; `None` if the system has no random bytes.
    pub fn issue(&self, holder: Requester, lifetime: Duration) -> Option<String> {
        let secret = TokenSecret(random::bytes().ok()?).to_string();
        let secret_hash = blake3::hash(secret.as_bytes());
        let expires_at = Instant::now() + lifetime;
        let mut valid = self.lock_unexpired();
        valid.push_front(IssuedSecret { secret_hash, holder, expires_at });
        valid.truncate(SECRETS_MAX);
        Some(secret)
    }

    /// The requester to whom `secret` was issued, if the secret is still valid.
    pub fn holder(&self, secret: &str) -> Option<Requester> {
        let hash = blake3::hash(secret.as_bytes());
        self.lock_unexpired()
            .iter()
            .find(|one| one.secret_hash == hash)
            .map(|one| one.holder.clone())
    }

    /// Like [`Self::holder`], and invalidates the secret.
    pub fn redeem(&self, secret: &str) -> Option<Requester> {
        let hash = blake3::hash(secret.as_bytes());
        let mut valid = self.lock_unexpired();
        let place = valid.iter().position(|one| one.secret_hash == hash)?;
        valid.remove(place).map(|one| one.holder)
    }

    fn lock_unexpired(&self) -> MutexGuard<'_, VecDeque<IssuedSecret>> {
        let mut all = self.0.lock();
        let now = Instant::now();
        all.retain(|one| now < one.expires_at);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_secret_is_single_use_and_expires() {
        let secrets = Secrets::default();
        let ann = || Requester::Owner("ann".into());
        let issue = |hours| secrets.issue(ann(), Duration::from_hours(hours)).unwrap();
        let old = issue(0);
        let good = issue(1);
        let redeemed = [&old, "another", &good, &good].map(|secret| secrets.redeem(secret));
        assert_eq!(redeemed, [None, None, Some(ann()), None]);
    }
}
