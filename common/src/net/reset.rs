//! How a restarted process tells its peers that their connections are gone.
//!
//! A peer keeps sending to a process that was killed and came back on the same port. QUIC answers
//! such packets with a *stateless reset*. For that, the new process must accept the old connection
//! id and sign with the old key. By default quinn draws a random key per endpoint for both, so the
//! dead connection lingers until the idle timeout. Here the signing key is derived from the
//! identity's `reset.key` on disk, and connection ids are purely random, so any id is accepted as
//! an old one.

use core::time::Duration;
use std::sync::Arc;

use quinn::crypto::{CryptoError, HmacKey};
use quinn::{ConnectionId, ConnectionIdGenerator};
use rustls::crypto::SecureRandom;

/// Signs stateless reset tokens with keyed blake3. The key is derived from `reset.key`.
struct ResetTokenKey([u8; 32]);

pub(super) fn token_key(reset_key: &[u8; 32]) -> Arc<dyn HmacKey> {
    Arc::new(ResetTokenKey(blake3::derive_key("allhands 2026 stateless reset token", reset_key)))
}

impl HmacKey for ResetTokenKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        signature_out.copy_from_slice(blake3::keyed_hash(&self.0, data).as_bytes());
    }

    fn signature_len(&self) -> usize {
        blake3::OUT_LEN
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        let theirs = blake3::Hash::from_slice(signature).map_err(|_| CryptoError)?;
        // `Hash` compares in constant time.
        if blake3::keyed_hash(&self.0, data) == theirs { Ok(()) } else { Err(CryptoError) }
    }
}

/// The length of a connection id: enough that ids never collide, yet negligible in each packet.
const CONNECTION_ID_BYTES: usize = 10;

/// Generates purely random connection ids.
pub(super) struct RandomConnectionIds(pub(super) &'static dyn SecureRandom);

impl ConnectionIdGenerator for RandomConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut bytes = [0; CONNECTION_ID_BYTES];
        // A failure is harmless here: TLS uses the same random source, so the handshake would fail
        // too.
        let filled = self.0.fill(&mut bytes);
        debug_assert!(filled.is_ok(), "the system has no entropy");
        ConnectionId::new(&bytes)
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quic_stateless_reset_key_is_stable_across_restarts() {
        let before = token_key(&[1; 32]);
        let after = token_key(&[1; 32]);
        let mut signature = [0; 32];
        before.sign(b"connection", &mut signature);
        assert!(after.verify(b"connection", &signature).is_ok());
        assert!(after.verify(b"connectioN", &signature).is_err());
        assert!(after.verify(b"connection", &signature[..31]).is_err());
        assert!(token_key(&[2; 32]).verify(b"connection", &signature).is_err());
    }
}
