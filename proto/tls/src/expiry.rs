//! When the certificates in a file stop working.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use crate::x509::Parsed;
use crate::{KeyPairFiles, TlsOptions, files};

/// A file of CAs keeps old ones after a rotation. A CA that has ended this long ago is taken for one of them.
const RETIRED_SECONDS: i64 = 30 * 24 * 3600;

impl TlsOptions {
    /// Each file with certificates, and the time at which it must have been replaced. Times are seconds
    /// since 1970. Leaves out the files that cannot be used, such as a certificate without its key.
    pub fn expiries(&self, now: i64) -> Vec<(PathBuf, i64)> {
        let provider = self.cipher_suites.provider();
        let of_pair = |pair: &KeyPairFiles| {
            files::key_pair(pair, &provider).ok()?;
            Some((pair.certificate.clone(), ends(&pair.certificate).into_iter().min()?))
        };
        let of_authorities = self.trusted_ca.as_ref().and_then(|path| {
            let all = ends(path);
            let in_use = all.iter().filter(|end| **end > now - RETIRED_SECONDS).min();
            Some((path.clone(), *in_use.or(all.iter().max())?))
        });
        self.server.iter().chain(&self.client).filter_map(of_pair).chain(of_authorities).collect()
    }
}

/// The ends of the certificates in a file. A later one with the same name and key replaces an earlier one.
fn ends(path: &Path) -> Vec<i64> {
    let encoded = files::certificates(path).unwrap_or_default();
    let mut ends: HashMap<(&[u8], &[u8]), i64> = HashMap::new();
    for certificate in encoded.iter().filter_map(|der| Parsed::new(der).ok()) {
        let end = ends.entry((certificate.subject, certificate.key.encoded)).or_insert(i64::MIN);
        *end = certificate.validity.end.max(*end);
    }
    ends.into_values().collect()
}
