//! The flags with which a client uses TLS.

use std::sync::Arc;

use castd_tls::{Connector, KeyPairFiles, TlsOptions};

use super::{Failure, non_empty};

/// The files and switches for TLS.
pub(crate) struct Security<'a> {
    pub(crate) cert: Option<&'a std::path::PathBuf>,
    pub(crate) key: Option<&'a std::path::PathBuf>,
    pub(crate) cacert: Option<&'a std::path::PathBuf>,
    pub(crate) skip_verification: bool,
    /// Whether endpoints without a scheme have no TLS, unless one of the above is set.
    pub(crate) is_insecure: bool,
}

impl Security<'_> {
    pub(crate) fn connector(
        &self,
        endpoints: &[String],
    ) -> Result<Option<Arc<Connector>>, Failure> {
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
