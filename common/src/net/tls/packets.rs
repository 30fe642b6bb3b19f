//! Protects QUIC's packets with ring's AES-128-GCM, as section 5 of RFC 9001 says.

use ring::aead::quic::{AES_128, HeaderProtectionKey};
use ring::aead::{self, AES_128_GCM, Aad, LessSafeKey, UnboundKey};
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, MessageDecrypter, MessageEncrypter,
    Nonce, OutboundOpaqueMessage, OutboundPlainMessage, Tls13AeadAlgorithm,
    UnsupportedOperationError,
};
use rustls::{ConnectionTrafficSecrets, Error, quic};

/// The limits of section 6.6.
pub(super) const PACKETS_PER_KEY_MAX: u64 = 1 << 23;
const FORGED_PACKETS_MAX: u64 = 1 << 52;

const KEY_BYTES: usize = 16;
pub(super) const TAG_BYTES: usize = 16;

/// The public constants of section 5.8.
const RETRY_KEY: &[u8] = b"\xbe\x0c\x69\x0b\x9f\x66\x57\x5a\x1d\x76\x6b\x54\xe3\x68\xc8\x4e";
const RETRY_NONCE: [u8; 12] = *b"\x46\x15\x99\xd3\x5d\x63\x2b\xf2\x23\x98\x25\xbb";

pub(super) struct Aes128Gcm;

impl quic::Algorithm for Aes128Gcm {
    fn packet_key(&self, key: AeadKey, iv: Iv) -> Box<dyn quic::PacketKey> {
        Box::new(PayloadKey::new(key.as_ref(), iv))
    }

    fn header_protection_key(&self, key: AeadKey) -> Box<dyn quic::HeaderProtectionKey> {
        let key = HeaderProtectionKey::new(&AES_128, key.as_ref());
        Box::new(HeaderKey(key.expect("rustls derives keys of our length")))
    }

    fn aead_key_len(&self) -> usize {
        KEY_BYTES
    }
}

/// The tag of a Retry `packet` that answers a packet to the connection id `original`.
pub(super) fn retry_tag(original: &[u8], packet: &[u8]) -> [u8; TAG_BYTES] {
    let key = PayloadKey::new(RETRY_KEY, RETRY_NONCE.into());
    let signed = [&[original.len() as u8], original, packet].concat();
    let tag = quic::PacketKey::encrypt_in_place(&key, 0, &signed, &mut []);
    tag.ok().and_then(|tag| tag.as_ref().try_into().ok()).expect("any packet is short enough")
}

struct PayloadKey {
    key: LessSafeKey,
    iv: Iv,
}

impl PayloadKey {
    fn new(key: &[u8], iv: Iv) -> Self {
        let key = UnboundKey::new(&AES_128_GCM, key).expect("rustls derives keys of our length");
        Self { key: LessSafeKey::new(key), iv }
    }

    /// QUIC never uses a packet's number twice with one key.
    fn nonce(&self, packet: u64) -> aead::Nonce {
        aead::Nonce::assume_unique_for_key(Nonce::new(&self.iv, packet).0)
    }
}

impl quic::PacketKey for PayloadKey {
    fn encrypt_in_place(
        &self,
        packet: u64,
        header: &[u8],
        payload: &mut [u8],
    ) -> Result<quic::Tag, Error> {
        let tag =
            self.key.seal_in_place_separate_tag(self.nonce(packet), Aad::from(header), payload);
        tag.map(|tag| tag.as_ref().into()).map_err(|_| Error::EncryptError)
    }

    fn decrypt_in_place<'a>(
        &self,
        packet: u64,
        header: &[u8],
        payload: &'a mut [u8],
    ) -> Result<&'a [u8], Error> {
        let plain = self.key.open_in_place(self.nonce(packet), Aad::from(header), payload);
        plain.map(|plain| &*plain).map_err(|_| Error::DecryptError)
    }

    fn tag_len(&self) -> usize {
        TAG_BYTES
    }

    fn confidentiality_limit(&self) -> u64 {
        PACKETS_PER_KEY_MAX
    }

    fn integrity_limit(&self) -> u64 {
        FORGED_PACKETS_MAX
    }
}

/// Masks a packet's number, and the flags in its first byte that give the number's length.
struct HeaderKey(HeaderProtectionKey);

impl quic::HeaderProtectionKey for HeaderKey {
    fn encrypt_in_place(
        &self,
        sample: &[u8],
        flags: &mut u8,
        number: &mut [u8],
    ) -> Result<(), Error> {
        let [for_flags, for_number @ ..] =
            self.0.new_mask(sample).map_err(|_| Error::EncryptError)?;
        mask_number(number, *flags, for_number);
        mask_flags(flags, for_flags);
        Ok(())
    }

    fn decrypt_in_place(
        &self,
        sample: &[u8],
        flags: &mut u8,
        number: &mut [u8],
    ) -> Result<(), Error> {
        let [for_flags, for_number @ ..] =
            self.0.new_mask(sample).map_err(|_| Error::DecryptError)?;
        mask_flags(flags, for_flags);
        mask_number(number, *flags, for_number);
        Ok(())
    }

    fn sample_len(&self) -> usize {
        AES_128.sample_len()
    }
}

const fn mask_flags(flags: &mut u8, mask: u8) {
    let is_long_header = *flags & 0x80 != 0;
    *flags ^= mask & if is_long_header { 0x0f } else { 0x1f };
}

fn mask_number(number: &mut [u8], plain_flags: u8, mask: [u8; 4]) {
    for (byte, mask) in number.iter_mut().zip(&mask[..=usize::from(plain_flags & 0b11)]) {
        *byte ^= mask;
    }
}

/// rustls sets up a cipher for TLS records even with QUIC, which has none. This one refuses all.
pub(super) struct NoRecords;

impl Tls13AeadAlgorithm for NoRecords {
    fn encrypter(&self, _: AeadKey, _: Iv) -> Box<dyn MessageEncrypter> {
        Box::new(Self)
    }

    fn decrypter(&self, _: AeadKey, _: Iv) -> Box<dyn MessageDecrypter> {
        Box::new(Self)
    }

    fn key_len(&self) -> usize {
        KEY_BYTES
    }

    fn extract_keys(
        &self,
        _: AeadKey,
        _: Iv,
    ) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

impl MessageEncrypter for NoRecords {
    fn encrypt(
        &mut self,
        _: OutboundPlainMessage<'_>,
        _: u64,
    ) -> Result<OutboundOpaqueMessage, Error> {
        Err(Error::EncryptError)
    }

    fn encrypted_payload_len(&self, plain_bytes: usize) -> usize {
        plain_bytes
    }
}

impl MessageDecrypter for NoRecords {
    fn decrypt<'a>(
        &mut self,
        _: InboundOpaqueMessage<'a>,
        _: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        Err(Error::DecryptError)
    }
}
