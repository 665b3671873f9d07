//! The flags with which a client uses TLS.

use std::sync::Arc;

use castd_tls::{Connector, KeyPairFiles, TlsOptions};

use super::{Failure, non_empty};

/// The files and switches for TLS.
pub struct Security<'a> {
    /// The client's certificate.
    pub cert: Option<&'a std::path::PathBuf>,
    /// The key of the client's certificate.
    pub key: Option<&'a std::path::PathBuf>,
    /// The CA of the server's certificate.
    pub cacert: Option<&'a std::path::PathBuf>,
    /// Whether any certificate of a server is accepted.
    pub skip_verification: bool,
    /// Whether endpoints without a scheme have no TLS, unless one of the above is set.
    pub is_insecure: bool,
}

impl Security<'_> {
    /// `None` if neither the flags nor the endpoints ask for TLS.
    pub fn connector(&self, endpoints: &[String]) -> Result<Option<Arc<Connector>>, Failure> {
        let [cert, key, cacert] = [self.cert, self.key, self.cacert].map(non_empty);
        let is_for_tls = cert.is_some() || cacert.is_some() || self.skip_verification;
        let mut schemes = endpoints.iter().filter_map(|endpoint| endpoint.split(':').next());
        let needs_tls = schemes.any(|name| name.eq_ignore_ascii_case("https") || name == "unixs");
        if self.is_insecure && !is_for_tls && !needs_tls {
            return Ok(None);
        }
        let client = match (cert, key) {
            (Some(certificate), Some(key)) => {
                Some(KeyPairFiles { certificate: certificate.clone(), key: key.clone() })
            }
            (None, None) => None,
            _ => return Err(Failure::bad_arguments("--cert and --key need each other")),
        };
        let options = TlsOptions {
            client,
            trusted_ca: cacert.cloned(),
            skip_server_verification: self.skip_verification,
            ..TlsOptions::default()
        };
        Connector::new(&options).map(|tls| Some(Arc::new(tls))).map_err(Failure::bad_arguments)
    }
}
