//! When the certificates in a file stop working.

use std::collections::HashMap;
use std::path::PathBuf;

use rustls::pki_types::CertificateDer;

use crate::x509::Parsed;
use crate::{TlsOptions, files};

impl TlsOptions {
    /// Each file with certificates, and the time at which it must have been replaced. Times are seconds
    /// since 1970. Leaves out the files that cannot be read.
    pub fn expiries(&self, now: i64) -> Vec<(PathBuf, i64)> {
        let read = |path: &PathBuf| (path.clone(), files::certificates(path).unwrap_or_default());
        let chains: Vec<(PathBuf, Vec<CertificateDer<'_>>)> =
            self.server.iter().chain(&self.client).map(|pair| read(&pair.certificate)).collect();
        let own: Vec<Parsed<'_>> = chains.iter().flat_map(|(_, chain)| parse(chain)).collect();
        let of_chains = chains.iter().filter_map(|(path, chain)| {
            Some((path.clone(), parse(chain).map(|it| it.validity.end).min()?))
        });
        let of_authorities = self
            .trusted_ca
            .as_ref()
            .map(read)
            .and_then(|(path, all)| Some((path, end_of_authorities(parse(&all), &own, now)?)));
        of_chains.chain(of_authorities).collect()
    }
}

fn parse<'a>(all: &'a [CertificateDer<'a>]) -> impl Iterator<Item = Parsed<'a>> {
    all.iter().filter_map(|der| Parsed::new(der).ok())
}

/// A file of CAs keeps old ones after a rotation. A CA does not count if the file has a later one of the same
/// name, or if it has ended and has issued none of the `own` certificates.
fn end_of_authorities<'a>(
    authorities: impl Iterator<Item = Parsed<'a>>,
    own: &[Parsed<'_>],
    now: i64,
) -> Option<i64> {
    let mut ends: HashMap<&[u8], i64> = HashMap::new();
    for authority in authorities {
        let end = ends.entry(authority.subject).or_insert(i64::MIN);
        *end = authority.validity.end.max(*end);
    }
    let is_issuer = |name: &[u8]| own.iter().any(|certificate| certificate.issuer == name);
    let in_use = ends.iter().filter(|(name, end)| **end > now || is_issuer(name));
    in_use.map(|(_, end)| *end).min().or_else(|| ends.values().copied().max())
}
