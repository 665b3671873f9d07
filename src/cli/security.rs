//! The flags with which a client uses TLS.

use std::sync::Arc;

use castd_tls::{Connector, KeyPairFiles, TlsOptions};

use super::Failure;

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
        for (file, flag) in [(self.cert, "cert"), (self.key, "key"), (self.cacert, "cacert")] {
            if file.is_some_and(|file| file.as_os_str().is_empty()) {
                let text = format!("empty string is passed to --{flag} option");
                return Err(Failure::bad_arguments(text));
            }
        }
        let is_for_tls = self.cert.is_some() || self.cacert.is_some() || self.skip_verification;
        let needs_tls = endpoints.iter().any(|endpoint| endpoint.starts_with("https://"));
        if self.is_insecure && !is_for_tls && !needs_tls {
            return Ok(None);
        }
        let client = match (self.cert, self.key) {
            (Some(certificate), Some(key)) => {
                Some(KeyPairFiles { certificate: certificate.clone(), key: key.clone() })
            }
            (None, None) => None,
            _ => return Err(Failure::bad_arguments("--cert and --key need each other")),
        };
        let options = TlsOptions {
            client,
            trusted_ca: self.cacert.cloned(),
            skip_server_verification: self.skip_verification,
            ..TlsOptions::default()
        };
        Connector::new(&options).map(|tls| Some(Arc::new(tls))).map_err(Failure::bad_arguments)
    }
}
