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
            files::key_pair(pair, &files::MemoryFiles::default(), &provider).ok()?;
            Some((pair.certificate.clone(), ends(&pair.certificate, now).into_iter().min()?))
        };
        let of_authorities = self.trusted_ca.as_ref().and_then(|path| {
            let all = ends(path, now);
            let in_use = all.iter().filter(|end| **end > now - RETIRED_SECONDS).min();
            Some((path.clone(), *in_use.or(all.iter().max())?))
        });
        self.server.iter().chain(&self.client).filter_map(of_pair).chain(of_authorities).collect()
    }
}

/// The ends of the certificates in a file. A later one with the same name and key replaces an earlier one, unless
/// it begins too late.
fn ends(path: &Path, now: i64) -> Vec<i64> {
    let encoded = files::certificates(path).unwrap_or_default();
    let mut all: Vec<Parsed<'_>> = encoded.iter().filter_map(|der| Parsed::new(der).ok()).collect();
    all.sort_by_key(|certificate| certificate.validity.start);
    let mut ends: HashMap<(&[u8], &[u8]), i64> = HashMap::new();
    for Parsed { subject, key, validity, .. } in all {
        let end = ends.entry((subject, key.encoded)).or_insert(validity.end);
        if validity.start <= now.max(*end) {
            *end = validity.end.max(*end);
        }
    }
    ends.into_values().collect()
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn renewal_counts_if_it_has_the_same_key_and_leaves_no_gap() {
        let key = KeyPair::generate().unwrap();
        let other_key = KeyPair::generate().unwrap();
        let time = |year| date_time_ymd(year, 1, 1);
        let pem = |key: &KeyPair, start, end| {
            let mut params = CertificateParams::default();
            params.not_before = time(start);
            params.not_after = time(end);
            params.self_signed(key).unwrap().pem()
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        let options = TlsOptions { trusted_ca: Some(file.path().into()), ..TlsOptions::default() };
        for (new_key, start, end) in
            [(&key, 2030, 2040), (&key, 2031, 2030), (&other_key, 2029, 2030)]
        {
            std::fs::write(&file, pem(new_key, start, 2040) + &pem(&key, 2020, 2030)).unwrap();
            assert_eq!(
                options.expiries(time(2025).unix_timestamp())[0].1,
                time(end).unix_timestamp()
            );
        }
    }
}
