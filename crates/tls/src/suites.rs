//! Cipher suites by Go's names, and protocol versions.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::version::{TLS12, TLS13};
use rustls::{CipherSuite, SupportedCipherSuite, SupportedProtocolVersion};

use crate::CipherSuiteError;

/// A protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// TLS 1.2.
    Tls12,
    /// TLS 1.3.
    Tls13,
}

/// The cipher suites and protocol versions of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CipherSuites {
    /// The allowed suites; empty for all. Without effect on TLS 1.3, as in Go.
    suites: Vec<CipherSuite>,
    min: Version,
    max: Version,
}

impl Default for CipherSuites {
    fn default() -> Self {
        Self { suites: Vec::new(), min: Version::Tls12, max: Version::Tls13 }
    }
}

/// Suites that Go names and rustls has.
const SUPPORTED: [(&str, CipherSuite); 11] = [
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    ),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    ),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256", ECDSA_CHACHA),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256", RSA_CHACHA),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", ECDSA_CHACHA),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", RSA_CHACHA),
    ("TLS_AES_128_GCM_SHA256", CipherSuite::TLS13_AES_128_GCM_SHA256),
    ("TLS_AES_256_GCM_SHA384", CipherSuite::TLS13_AES_256_GCM_SHA384),
    ("TLS_CHACHA20_POLY1305_SHA256", CipherSuite::TLS13_CHACHA20_POLY1305_SHA256),
];

/// Preferred suites, as in Go: AES-128 and SHA-256 cost less CPU time than the alternatives.
const PREFERRED: [CipherSuite; 3] = [
    CipherSuite::TLS13_AES_128_GCM_SHA256,
    CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
];

const ECDSA_CHACHA: CipherSuite = CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256;
const RSA_CHACHA: CipherSuite = CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256;

/// Suites that Go names and rustls does not have: without forward secrecy or with weak ciphers.
const UNSUPPORTED: [&str; 15] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

impl CipherSuites {
    /// The suites with these names, or all suites if the list is empty. Also returns the names that
    /// are skipped because rustls does not have them.
    ///
    /// # Errors
    /// When a name is unknown, or no suite is left.
    pub fn from_names(
        names: &[String],
        min: Version,
        max: Version,
    ) -> Result<(Self, Vec<String>), CipherSuiteError> {
        let mut suites = Vec::new();
        let mut skipped = Vec::new();
        for name in names {
            let supported = SUPPORTED.iter().find(|(known, _)| known == name);
            match supported {
                Some((_, suite)) => suites.push(*suite),
                None if UNSUPPORTED.contains(&name.as_str())
                    || name == "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256" =>
                {
                    skipped.push(name.clone());
                }
                None => return Err(CipherSuiteError::Unknown(name.clone())),
            }
        }
        if suites.is_empty() && !skipped.is_empty() {
            return Err(CipherSuiteError::Unsupported(skipped));
        }
        Ok((Self { suites, min, max }, skipped))
    }

    /// Like [`Self::from_names`].
    ///
    /// # Errors
    /// The text of the [`CipherSuiteError`].
    pub fn new(
        names: &[String],
        min: Version,
        max: Version,
    ) -> Result<(Self, Vec<String>), String> {
        Self::from_names(names, min, max).map_err(|error| error.to_string())
    }

    /// The algorithms of a connection.
    pub(crate) fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = aws_lc_rs::default_provider();
        provider.cipher_suites.retain(|suite| match suite {
            SupportedCipherSuite::Tls13(_) => true,
            SupportedCipherSuite::Tls12(_) => {
                self.suites.is_empty() || self.suites.contains(&suite.suite())
            }
        });
        provider.cipher_suites.sort_by_key(|suite| !PREFERRED.contains(&suite.suite()));
        Arc::new(provider)
    }

    /// The protocol versions, without those that have no cipher suite.
    pub(crate) fn versions(
        &self,
        provider: &CryptoProvider,
    ) -> Vec<&'static SupportedProtocolVersion> {
        let has_tls12 = provider
            .cipher_suites
            .iter()
            .any(|suite| matches!(suite, SupportedCipherSuite::Tls12(_)));
        let range = self.min..=self.max;
        let mut versions = Vec::new();
        if range.contains(&Version::Tls13) {
            versions.push(&TLS13);
        }
        if range.contains(&Version::Tls12) && has_tls12 {
            versions.push(&TLS12);
        }
        versions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suites(names: &[&str]) -> Result<(CipherSuites, Vec<String>), String> {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        CipherSuites::new(&names, Version::Tls12, Version::Tls13)
    }

    #[test]
    fn suites_that_rustls_lacks_are_skipped() {
        let gcm = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
        let cbc = "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA";
        let (chosen, skipped) = suites(&[cbc, gcm]).unwrap();
        assert_eq!(skipped, [cbc]);
        let provider = chosen.provider();
        let tls12 = |suite: &&SupportedCipherSuite| matches!(suite, SupportedCipherSuite::Tls12(_));
        assert_eq!(provider.cipher_suites.iter().filter(tls12).count(), 1);
        assert_eq!(chosen.versions(&provider).len(), 2);
        assert!(suites(&[cbc]).unwrap_err().contains("none of the --cipher-suites"));
        let unknown = suites(&["TLS_X"]).unwrap_err();
        assert_eq!(unknown, "unexpected TLS cipher suite \"TLS_X\"");
    }

    #[test]
    fn suites_of_tls_13_only_disable_tls_12() {
        let (chosen, _) = suites(&["TLS_AES_128_GCM_SHA256"]).unwrap();
        assert_eq!(chosen.versions(&chosen.provider()), [&TLS13]);
    }
}
