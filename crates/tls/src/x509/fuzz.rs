//! The body of the fuzz target `x509_chain`.

use std::time::Duration;

use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, UnixTime,
};

use super::der::Reader;
use super::{Parsed, Roots, Usage};
use crate::Certificate;

/// A time at which the certificates in `fuzz/seeds` are valid.
const NOW: Duration = Duration::from_secs(1_900_000_000);

/// Accepts every signature. Otherwise no changed certificate would reach the rules of a path.
#[derive(Debug)]
struct AnySignature(&'static dyn SignatureVerificationAlgorithm);

impl SignatureVerificationAlgorithm for AnySignature {
    fn verify_signature(&self, _: &[u8], _: &[u8], _: &[u8]) -> Result<(), InvalidSignature> {
        Ok(())
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0.signature_alg_id()
    }
}

/// Reads certificates in DER, one after the other, and verifies the first with the last as the trusted
/// certificate. Returns whether the chain is valid. Must return for every input.
pub fn fuzz_chain(data: &[u8]) -> bool {
    let mut reader = Reader::new(data);
    let encoded = std::iter::from_fn(|| reader.encoded());
    let chain: Vec<Parsed<'_>> = encoded.filter_map(|der| Parsed::new(der).ok()).collect();
    let (Some((leaf, intermediates)), Some(root)) = (chain.split_first(), chain.last()) else {
        return false;
    };
    for host in Certificate::of(leaf).dns_names.iter().take(4) {
        leaf.is_valid_for(host);
    }
    let mut roots = Roots::default();
    roots.add(root.encoded).expect("the certificate was parsed before");
    let real = default_provider().signature_verification_algorithms.all;
    let accepting: Vec<AnySignature> = real.iter().copied().map(AnySignature).collect();
    let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
        accepting.iter().map(|algorithm| algorithm as _).collect();
    let now = UnixTime::since_unix_epoch(NOW);
    let verify = |usage: Usage| roots.verify(leaf, intermediates, usage, &algorithms, now).is_ok();
    verify(Usage::Client) | verify(Usage::Server)
}
