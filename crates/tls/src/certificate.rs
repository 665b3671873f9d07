//! The parts of a certificate that etcd's rules look at.

use std::net::IpAddr;
use std::path::Path;

use rustls::pki_types::CertificateDer;

use crate::x509::{Name, Parsed};
use crate::{LoadError, files};

/// The names in a client's certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// The common name; may be empty.
    pub common_name: String,
    /// The host names that it is valid for.
    pub dns_names: Vec<String>,
    /// The addresses that it is valid for.
    pub addresses: Vec<IpAddr>,
}

impl Certificate {
    /// The names in the first certificate of a PEM file.
    ///
    /// # Errors
    /// When the file has no valid certificate.
    pub fn load(path: &Path) -> Result<Self, LoadError> {
        let certificate = files::certificates(path)?.first().and_then(Self::parse);
        certificate.ok_or_else(|| LoadError::InvalidCertificate(path.to_owned()))
    }

    /// Like [`Self::load`].
    ///
    /// # Errors
    /// The text of the [`LoadError`].
    pub fn read(path: &Path) -> Result<Self, String> {
        Self::load(path).map_err(|error| error.to_string())
    }

    /// The names in an encoded certificate; `None` if it is invalid.
    pub(crate) fn parse(der: &CertificateDer<'_>) -> Option<Self> {
        Parsed::new(der).ok().as_ref().map(Self::of)
    }

    pub(crate) fn of(certificate: &Parsed<'_>) -> Self {
        let dns_name = |name: &Name<'_>| match *name {
            Name::Dns(name) => Some(name.to_owned()),
            _ => None,
        };
        Self {
            common_name: certificate.common_name.clone(),
            dns_names: certificate.names().iter().filter_map(dns_name).collect(),
            addresses: certificate.names().iter().filter_map(Name::address).collect(),
        }
    }
}
