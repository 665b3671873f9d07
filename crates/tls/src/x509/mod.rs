//! Validates certificates by RFC 5280. Where Go's `crypto/x509` differs from the RFC, Go decides,
//! because the certificates of a cluster were made to work with etcd.
//!
//! Owns: the encoding of certificates, the search for a path to a trusted certificate, and the
//! rules of a path. Never: reads a file or the clock, or does cryptography; AWS-LC verifies the
//! signatures.
//!
//! The validators of webpki and AWS-LC do not fit. webpki ignores the validity and the usages of a
//! trusted CA. AWS-LC tries one path only, and so refuses valid certificates while a CA is being
//! replaced. After any change here, run `tests/go/certchains`, which compares with Go.

mod constraints;
pub(crate) mod der;
mod extensions;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz;
mod key;
mod names;
mod parsed;
mod path;
mod policies;

pub(crate) use extensions::Usage;
pub(crate) use names::Name;
pub(crate) use parsed::Parsed;
pub(crate) use path::Roots;

/// Why a certificate is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Invalid {
    #[error("malformed certificate: invalid {0}")]
    Malformed(&'static str),
    #[error("certificate has expired or is not yet valid")]
    Expired,
    #[error("unhandled critical extension")]
    CriticalExtension,
    #[error("certificate signed by unknown authority")]
    UnknownIssuer,
    #[error("certificate is signed with an insecure or unsupported algorithm")]
    Algorithm,
    #[error("an issuer is no CA, or its key usage lacks keyCertSign")]
    IssuerIsNoCa,
    #[error("an issuer's certificate has expired or is not yet valid")]
    IssuerExpired,
    #[error("too many intermediates for path length constraint")]
    PathLength,
    #[error("certificate specifies an incompatible key usage")]
    Usage,
    #[error("the name constraints of an issuer do not permit a name of the certificate")]
    NameConstraints,
    #[error("the certificate policies do not meet the constraints of an issuer")]
    Policies,
    #[error("the chain has too many possible issuers, names or name constraints")]
    TooComplex,
}
