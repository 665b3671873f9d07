//! Searches for a valid path from a certificate to a trusted certificate.
//!
//! A trusted certificate is subject to the same rules as any other issuer. Key identifiers are
//! ignored: every certificate with the issuer's name is tried.

use std::collections::{BTreeMap, BTreeSet};

use rustls::pki_types::{SignatureVerificationAlgorithm, UnixTime};

use super::{Invalid, Parsed, Usage, policies};

/// The most issuers that one search tries, as in Go. Also limits the depth of recursion.
const ISSUERS_MAX: usize = 100;
/// The most pairs of a name and a name constraint that one search compares.
const COMPARISONS_MAX: usize = 250_000;

/// The encoded trusted certificates, by subject.
#[derive(Debug, Default)]
pub(crate) struct Roots(BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>);

impl Roots {
    pub(crate) fn add(&mut self, encoded: &[u8]) -> Result<(), Invalid> {
        let subject = Parsed::new(encoded)?.subject;
        self.0.entry(subject.to_vec()).or_default().insert(encoded.to_vec());
        Ok(())
    }

    pub(crate) fn subjects(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.0.keys()
    }

    /// Checks that `leaf` is trusted itself, or has a valid path to a trusted certificate.
    pub(crate) fn verify(
        &self,
        leaf: &Parsed<'_>,
        intermediates: &[Parsed<'_>],
        usage: Usage,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
        now: UnixTime,
    ) -> Result<(), Invalid> {
        let mut search = Search {
            roots: self,
            intermediates,
            usage,
            algorithms,
            now: i64::try_from(now.as_secs()).unwrap_or(i64::MAX),
            issuers_left: ISSUERS_MAX,
            comparisons_left: COMPARISONS_MAX,
        };
        search.check_certificate(leaf, Invalid::Expired)?;
        if self.named(leaf.subject).any(|root| root == leaf.encoded) {
            return Ok(());
        }
        search.complete(&[leaf])
    }

    fn named(&self, subject: &[u8]) -> impl Iterator<Item = &Vec<u8>> {
        self.0.get(subject).into_iter().flatten()
    }
}

/// A depth-first search. Paths start with the leaf.
struct Search<'a> {
    roots: &'a Roots,
    intermediates: &'a [Parsed<'a>],
    usage: Usage,
    algorithms: &'a [&'a dyn SignatureVerificationAlgorithm],
    /// Seconds since 1970.
    now: i64,
    issuers_left: usize,
    comparisons_left: usize,
}

impl Search<'_> {
    /// Tries all issuers of the last certificate. Fails with the first specific reason.
    fn complete(&mut self, path: &[&Parsed<'_>]) -> Result<(), Invalid> {
        let name = path[path.len() - 1].issuer;
        let roots = self.roots.named(name).map(|root| Parsed::new(root));
        let roots = roots.collect::<Result<Vec<_>, _>>()?;
        let others = self.intermediates.iter().filter(|issuer| issuer.subject == name);
        let issuers = roots.iter().map(|root| (root, true)).chain(others.map(|it| (it, false)));
        let mut reason = Invalid::UnknownIssuer;
        for (issuer, is_root) in issuers {
            self.issuers_left = self.issuers_left.checked_sub(1).ok_or(Invalid::TooComplex)?;
            let result = self.check_issuer(path, issuer, is_root).and_then(|()| {
                let path = [path, &[issuer]].concat();
                if is_root { self.check_path(&path) } else { self.complete(&path) }
            });
            match result {
                Ok(()) => return Ok(()),
                Err(error) if reason == Invalid::UnknownIssuer => reason = error,
                Err(_) => {}
            }
        }
        Err(reason)
    }

    /// The rules for every certificate of a path.
    fn check_certificate(&self, certificate: &Parsed<'_>, expired: Invalid) -> Result<(), Invalid> {
        require(!certificate.extensions.has_unhandled_critical, Invalid::CriticalExtension)?;
        require(certificate.validity.contains(&self.now), expired)?;
        require(certificate.extensions.permits(self.usage), Invalid::Usage)
    }

    /// The rules for appending `issuer` to a path.
    fn check_issuer(
        &self,
        path: &[&Parsed<'_>],
        issuer: &Parsed<'_>,
        is_root: bool,
    ) -> Result<(), Invalid> {
        let is_loop = path.iter().any(|it| {
            (it.subject, it.key.encoded, it.names())
                == (issuer.subject, issuer.key.encoded, issuer.names())
        });
        require(!is_loop, Invalid::UnknownIssuer)?;
        self.check_signature(path[path.len() - 1], issuer)?;
        let extensions = &issuer.extensions;
        // Older versions have no means to mark a CA.
        let is_ca = extensions.is_ca || (is_root && !issuer.is_version_3);
        require(is_ca && !extensions.forbids_signing, Invalid::IssuerIsNoCa)?;
        // Unlike the RFC, Go counts self-issued CAs, too.
        let cas_below = path.len() - 1;
        require(
            extensions.path_length_max.is_none_or(|max| cas_below <= max),
            Invalid::PathLength,
        )?;
        self.check_certificate(issuer, Invalid::IssuerExpired)
    }

    fn check_signature(&self, child: &Parsed<'_>, issuer: &Parsed<'_>) -> Result<(), Invalid> {
        let all = self.algorithms.iter();
        let mut named =
            all.filter(|it| it.signature_alg_id().as_ref() == child.signature_algorithm).peekable();
        require(named.peek().is_some() && issuer.key.is_supported(), Invalid::Algorithm)?;
        let is_signed = named.any(|it| issuer.key.has_signed(*it, child.signed, child.signature));
        require(is_signed, Invalid::UnknownIssuer)
    }

    /// The rules for a complete path. They come last, so that only certificates from a trusted CA
    /// can cause their cost.
    fn check_path(&mut self, path: &[&Parsed<'_>]) -> Result<(), Invalid> {
        for (index, issuer) in path.iter().enumerate() {
            let Some(constraints) = &issuer.extensions.name_constraints else { continue };
            for name in path[..index].iter().flat_map(|below| below.names()) {
                let left = self.comparisons_left.checked_sub(constraints.count());
                self.comparisons_left = left.ok_or(Invalid::TooComplex)?;
                require(constraints.permits(*name), Invalid::NameConstraints)?;
            }
        }
        require(policies::is_satisfied(path), Invalid::Policies)
    }
}

fn require(is_met: bool, reason: Invalid) -> Result<(), Invalid> {
    if is_met { Ok(()) } else { Err(reason) }
}
