//! Gives rustls the algorithms of ring that a cluster uses: X25519, ECDSA on P-256, SHA-256 and
//! [AES-128-GCM](super::packets).
//!
//! rustls has such a provider behind its feature `ring`. But Cargo unites features, and rustls
//! panics in a program that has both `ring` and the default `aws-lc-rs`. So no crate that programs
//! link may enable either (`docs/decisions/0044-no-provider-feature-of-rustls.md`).

use std::sync::Arc;

use ring::rand::{SecureRandom as _, SystemRandom};
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use ring::{agreement, digest};
use rustls::crypto::tls13::HkdfUsingHmac;
use rustls::crypto::{
    ActiveKeyExchange, CipherSuiteCommon, CryptoProvider, GetRandomFailed, KeyProvider,
    SecureRandom, SharedSecret, SupportedKxGroup, WebPkiSupportedAlgorithms, hash, hmac,
};
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{
    CipherSuite, Error, NamedGroup, PeerMisbehaved, SignatureAlgorithm, SignatureScheme,
    SupportedCipherSuite, Tls13CipherSuite,
};
use webpki::ring::ECDSA_P256_SHA256;

use super::packets::{Aes128Gcm, NoRecords, PACKETS_PER_KEY_MAX};

/// The scheme of every key that a cluster issues.
const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP256_SHA256;

static SIGNATURES: WebPkiSupportedAlgorithms = WebPkiSupportedAlgorithms {
    all: &[ECDSA_P256_SHA256],
    mapping: &[(SCHEME, &[ECDSA_P256_SHA256])],
};

/// The suite that every peer has, since QUIC's first packets use it.
pub(super) static SUITE: Tls13CipherSuite = Tls13CipherSuite {
    common: CipherSuiteCommon {
        suite: CipherSuite::TLS13_AES_128_GCM_SHA256,
        hash_provider: &Sha256,
        confidentiality_limit: PACKETS_PER_KEY_MAX,
    },
    hkdf_provider: &HkdfUsingHmac(&Sha256),
    aead_alg: &NoRecords,
    quic: Some(&Aes128Gcm),
};

/// The provider for QUIC and for certificates. It cannot do TLS over TCP.
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![SupportedCipherSuite::Tls13(&SUITE)],
        kx_groups: vec![&X25519],
        signature_verification_algorithms: SIGNATURES,
        secure_random: &Random,
        key_provider: &KeyLoader,
    })
}

#[derive(Debug)]
struct Random;

impl SecureRandom for Random {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        SystemRandom::new().fill(bytes).map_err(|_| GetRandomFailed)
    }
}

struct Sha256;

impl hash::Hash for Sha256 {
    fn start(&self) -> Box<dyn hash::Context> {
        Box::new(Transcript(digest::Context::new(&digest::SHA256)))
    }

    fn hash(&self, data: &[u8]) -> hash::Output {
        hash::Output::new(digest::digest(&digest::SHA256, data).as_ref())
    }

    fn output_len(&self) -> usize {
        digest::SHA256_OUTPUT_LEN
    }

    fn algorithm(&self) -> hash::HashAlgorithm {
        hash::HashAlgorithm::SHA256
    }
}

#[derive(Clone)]
struct Transcript(digest::Context);

impl hash::Context for Transcript {
    fn fork_finish(&self) -> hash::Output {
        self.fork().finish()
    }

    fn fork(&self) -> Box<dyn hash::Context> {
        Box::new(self.clone())
    }

    fn finish(self: Box<Self>) -> hash::Output {
        hash::Output::new(self.0.finish().as_ref())
    }

    fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }
}

impl hmac::Hmac for Sha256 {
    fn with_key(&self, key: &[u8]) -> Box<dyn hmac::Key> {
        Box::new(HmacKey(ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key)))
    }

    fn hash_output_len(&self) -> usize {
        digest::SHA256_OUTPUT_LEN
    }
}

struct HmacKey(ring::hmac::Key);

impl hmac::Key for HmacKey {
    fn sign_concat(&self, first: &[u8], middle: &[&[u8]], last: &[u8]) -> hmac::Tag {
        let mut context = ring::hmac::Context::with_key(&self.0);
        for part in [first].iter().chain(middle).chain([&last]) {
            context.update(part);
        }
        hmac::Tag::new(context.sign().as_ref())
    }

    fn tag_len(&self) -> usize {
        digest::SHA256_OUTPUT_LEN
    }
}

#[derive(Debug)]
struct X25519;

impl SupportedKxGroup for X25519 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let secret =
            agreement::EphemeralPrivateKey::generate(&agreement::X25519, &SystemRandom::new())
                .map_err(|_| GetRandomFailed)?;
        let share = secret.compute_public_key().map_err(|_| GetRandomFailed)?;
        Ok(Box::new(KeyExchange { secret, share }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

struct KeyExchange {
    secret: agreement::EphemeralPrivateKey,
    share: agreement::PublicKey,
}

impl ActiveKeyExchange for KeyExchange {
    fn complete(self: Box<Self>, their_share: &[u8]) -> Result<SharedSecret, Error> {
        // ring refuses a share of the wrong length, or of small order.
        let theirs = agreement::UnparsedPublicKey::new(&agreement::X25519, their_share);
        agreement::agree_ephemeral(self.secret, &theirs, |secret| SharedSecret::from(secret))
            .map_err(|_| PeerMisbehaved::InvalidKeyShare.into())
    }

    fn pub_key(&self) -> &[u8] {
        self.share.as_ref()
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

#[derive(Debug)]
struct KeyLoader;

impl KeyProvider for KeyLoader {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        let algorithm = &ECDSA_P256_SHA256_ASN1_SIGNING;
        match EcdsaKeyPair::from_pkcs8(algorithm, key.secret_der(), &SystemRandom::new()) {
            Ok(pair) => Ok(Arc::new(IdentityKey(pair.into()))),
            Err(cause) => Err(Error::General(format!("it is no P-256 key in PKCS #8: {cause}"))),
        }
    }
}

#[derive(Debug, Clone)]
struct IdentityKey(Arc<EcdsaKeyPair>);

impl SigningKey for IdentityKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&SCHEME).then(|| Box::new(self.clone()) as _)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&alg_id::ECDSA_P256, self.0.public_key()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for IdentityKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = self.0.sign(&SystemRandom::new(), message).map_err(|_| GetRandomFailed)?;
        Ok(signature.as_ref().into())
    }

    fn scheme(&self) -> SignatureScheme {
        SCHEME
    }
}
