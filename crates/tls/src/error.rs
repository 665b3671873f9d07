//! Why settings cannot be loaded, and why a client's handshake has failed.

use std::io;
use std::path::PathBuf;

use rustls::{AlertDescription, CertificateError, InvalidMessage};

/// Why certificates, keys or revocation lists cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// A file cannot be read.
    #[error("open {path}: {error}")]
    Open {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
    /// A server's options name no certificate and key.
    #[error("KeyFile and CertFile must both be present")]
    NoKeyPair,
    /// The file has no certificate.
    #[error("{0} has no certificate in PEM format")]
    NoCertificate(PathBuf),
    /// The file's first certificate cannot be parsed.
    #[error("{0}: the certificate is invalid")]
    InvalidCertificate(PathBuf),
    /// The file has no private key.
    #[error("{0} has no private key in PEM format")]
    NoKey(PathBuf),
    /// The file's key needs a password.
    #[error("{0} is encrypted: castd needs a key without a password")]
    EncryptedKey(PathBuf),
    /// The key is damaged, or its type or size is not supported.
    #[error("{path} has no valid private key: {error}. An RSA key must have 2,048 to 8,192 bits")]
    InvalidKey {
        /// The key's file.
        path: PathBuf,
        /// The error of rustls.
        error: rustls::Error,
    },
    /// The key belongs to another certificate.
    #[error("{certificate}, {key}: tls: private key does not match public key")]
    KeyMismatch {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
    },
    /// The file of trusted CAs has no usable certificate.
    #[error("{0} has no valid CA certificate in PEM format")]
    NoTrustedCa(PathBuf),
    /// The revocation list cannot be parsed.
    #[error("{0} is no revocation list in PEM or DER format")]
    InvalidRevocationList(PathBuf),
    /// rustls refuses the settings, such as protocol versions without a cipher suite.
    #[error(transparent)]
    Settings(rustls::Error),
}

/// Why a list of cipher suites is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CipherSuiteError {
    /// Go does not know this name. The text is etcd's.
    #[error("unexpected TLS cipher suite {0:?}")]
    Unknown(String),
    /// Go knows all these suites, but rustls has none of them.
    #[error(
        "none of the --cipher-suites is supported by castd: {}; it has the suites with ECDHE and \
         AES-GCM or ChaCha20",
        .0.join(",")
    )]
    Unsupported(Vec<String>),
}

/// A failure of a client's handshake that the client's settings can mend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HandshakeFailure {
    /// The server has answered in another protocol, or closed the connection instead.
    NotTls,
    /// No trusted CA has signed the server's certificate.
    UnknownIssuer,
    /// The server requires a client certificate.
    CertificateRequired,
    /// The server has sent another alert, usually because it refuses the client's certificate.
    Refused,
}

/// The server has closed the connection during the handshake. The text is that of tokio-rustls.
#[derive(Debug, thiserror::Error)]
#[error("tls handshake eof")]
pub(crate) struct HandshakeEof;

impl HandshakeFailure {
    /// Looks for such a failure among the causes of `error`. In TLS 1.3, the server's alert
    /// arrives after the client's handshake, as the error of the first request.
    pub fn of(error: &(dyn std::error::Error + 'static)) -> Option<Self> {
        if error.is::<HandshakeEof>() {
            return Some(Self::NotTls);
        }
        if let Some(error) = error.downcast_ref::<rustls::Error>() {
            return Self::of_rustls(error);
        }
        // The `source` of an `io::Error` skips the error that it wraps.
        match error.downcast_ref::<io::Error>() {
            Some(error) => Self::of(error.get_ref()?),
            None => Self::of(error.source()?),
        }
    }

    fn of_rustls(error: &rustls::Error) -> Option<Self> {
        use rustls::Error;
        match error {
            Error::InvalidMessage(InvalidMessage::InvalidContentType) => Some(Self::NotTls),
            Error::InvalidCertificate(CertificateError::UnknownIssuer) => Some(Self::UnknownIssuer),
            Error::AlertReceived(AlertDescription::CertificateRequired) => {
                Some(Self::CertificateRequired)
            }
            Error::AlertReceived(_) => Some(Self::Refused),
            _ => None,
        }
    }
}
