//! The server's side of a connection.

use std::io;
use std::sync::Arc;

use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::server::NoServerSessionStorage;
use rustls::{CertificateError, Error, InvalidMessage, PeerIncompatible, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::certificate::Certificate;
use crate::files::{self, Reloading};
use crate::verify::{ClientVerifier, RevocationList};
use crate::x509::Invalid;
use crate::{KeyPairFiles, LoadError, TlsOptions};

/// Accepts TLS connections.
pub struct Acceptor(Reloading<ServerConfig>);

impl std::fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Acceptor").finish_non_exhaustive()
    }
}

impl Acceptor {
    /// Reads the files of `options`. Clients can choose among `protocols`, such as `h2`.
    ///
    /// # Errors
    /// When the options are incomplete, or a file is missing or invalid.
    pub fn load(options: &TlsOptions, protocols: &[&str]) -> Result<Self, LoadError> {
        let files = options.server.clone().ok_or(LoadError::NoKeyPair)?;
        let protocols: Vec<Vec<u8>> =
            protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let mut paths = vec![files.certificate.clone(), files.key.clone()];
        paths.extend(options.trusted_ca.clone());
        let revoked = match &options.revocation_list {
            Some(path) if needs_certificate(options) => Some(RevocationList::load(path)?),
            Some(path) => {
                tracing::warn!(
                    path = %path.display(),
                    "the revocation list has no effect: without a trusted CA file, clients send no certificate"
                );
                None
            }
            None => None,
        };
        let options = options.clone();
        Reloading::new(paths, move || load(&options, &files, &protocols, revoked.clone())).map(Self)
    }

    /// Like [`Self::load`].
    ///
    /// # Errors
    /// The text of the [`LoadError`].
    pub fn new(options: &TlsOptions, protocols: &[&str]) -> Result<Self, String> {
        Self::load(options, protocols).map_err(|error| error.to_string())
    }

    /// Makes the handshake. Returns the connection, and the client's certificate if it has one.
    ///
    /// # Errors
    /// When the handshake fails, with the reason.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: S,
    ) -> io::Result<(TlsStream<S>, Option<Certificate>)> {
        let stream = TlsAcceptor::from(self.0.get()).accept(socket).await.map_err(with_go_text)?;
        let chain = stream.get_ref().1.peer_certificates();
        let certificate = chain.and_then(|chain| chain.first()).and_then(Certificate::parse);
        Ok((stream, certificate))
    }
}

/// Replaces the texts of frequent errors by those that etcd logs.
fn with_go_text(error: io::Error) -> io::Error {
    use CertificateError as Certificate;
    let reason = error.get_ref().and_then(|reason| reason.downcast_ref::<Error>());
    let text = match reason {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        // The errors of rustls for clients that offer no supported protocol version.
        Some(Error::PeerIncompatible(
            PeerIncompatible::SignatureAlgorithmsExtensionRequired
            | PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::SupportedVersionsExtensionRequired,
        )) => "tls: client offered only unsupported versions".to_owned(),
        Some(Error::NoCertificatesPresented) => {
            "tls: client didn't provide a certificate".to_owned()
        }
        Some(Error::InvalidCertificate(reason)) => match reason {
            Certificate::Other(reason) => reason.0.to_string(),
            Certificate::Expired => unverified(Invalid::Expired),
            Certificate::UnknownIssuer => unverified(Invalid::UnknownIssuer),
            Certificate::InvalidPurpose => unverified(Invalid::Usage),
            _ => return error,
        },
        _ => return error,
    };
    io::Error::new(error.kind(), text)
}

fn unverified(reason: Invalid) -> String {
    format!("tls: failed to verify certificate: x509: {reason}")
}

fn needs_certificate(options: &TlsOptions) -> bool {
    options.client_cert_auth || options.trusted_ca.is_some()
}

fn load(
    options: &TlsOptions,
    files: &KeyPairFiles,
    protocols: &[Vec<u8>],
    revoked: Option<RevocationList>,
) -> Result<ServerConfig, LoadError> {
    let provider = options.cipher_suites.provider();
    let versions = options.cipher_suites.versions(&provider);
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions)
        .map_err(LoadError::Settings)?;
    let needs_certificate = needs_certificate(options);
    let builder = if needs_certificate {
        let verifier = ClientVerifier::load(options, &provider, revoked)?;
        builder.with_client_cert_verifier(Arc::new(verifier))
    } else {
        builder.with_no_client_auth()
    };
    let mut config = builder.with_cert_resolver(files::key_pair(
        files,
        &files::MemoryFiles::default(),
        &provider,
    )?);
    config.alpn_protocols = protocols.to_vec();
    config.ignore_client_order = true;
    if needs_certificate {
        // A resumed session would skip the verification of a certificate that was revoked or has
        // expired since.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    } else {
        config.ticketer = Ticketer::new().map_err(LoadError::Settings)?;
    }
    Ok(config)
}
