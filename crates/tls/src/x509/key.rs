//! The public key of a certificate.

use rustls::pki_types::{SignatureVerificationAlgorithm, alg_id};

use super::der::{INTEGER, Reader, SEQUENCE};

/// A SubjectPublicKeyInfo.
pub(crate) struct PublicKey<'a> {
    pub(crate) encoded: &'a [u8],
    algorithm: &'a [u8],
    bytes: &'a [u8],
}

impl<'a> PublicKey<'a> {
    pub(super) fn parse(encoded: &'a [u8]) -> Option<Self> {
        Reader::all(encoded, |info| {
            info.nested(SEQUENCE, |fields| {
                let algorithm = fields.contents(SEQUENCE)?;
                Some(Self { encoded, algorithm, bytes: fields.aligned_bits()? })
            })
        })
    }

    /// Whether Go can use the key. AWS-LC also takes ML-DSA, compressed points and larger
    /// exponents.
    pub(crate) fn is_supported(&self) -> bool {
        const UNCOMPRESSED: u8 = 4;
        let curves = [alg_id::ECDSA_P256, alg_id::ECDSA_P384, alg_id::ECDSA_P521];
        if curves.iter().any(|curve| self.algorithm == curve.as_ref()) {
            self.bytes.first() == Some(&UNCOMPRESSED)
        } else if self.algorithm == alg_id::RSA_ENCRYPTION.as_ref() {
            let read = |key: &mut Reader<'a>| key.unsigned(INTEGER).and(key.number(INTEGER));
            Reader::all(self.bytes, |key| key.nested(SEQUENCE, read)).is_some()
        } else {
            self.algorithm == alg_id::ED25519.as_ref() && self.bytes.len() == 32
        }
    }

    /// Whether `signature` was made with this key and algorithm.
    pub(crate) fn has_signed(
        &self,
        algorithm: &dyn SignatureVerificationAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        self.algorithm == algorithm.public_key_alg_id().as_ref()
            && self.is_supported()
            && algorithm.verify_signature(self.bytes, message, signature).is_ok()
    }
}
