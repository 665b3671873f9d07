//! The client's side of a connection.

use std::io;
use std::sync::Arc;

use castd_tcp::{Dial, Direct};
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, Error};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use crate::TlsOptions;
use crate::error::{HandshakeEof, LoadError};
use crate::files::{self, MemoryFiles, Reloading};
use crate::verify::ServerVerifier;

/// A TCP connection with or without TLS.
pub type Socket = Either<TcpStream, TlsStream<TcpStream>>;

/// Connects to `address`, which is `host:port`, for a protocol such as `h2`.
///
/// # Errors
/// When the connection or the handshake fails, or the server's certificate is not accepted.
pub async fn connect(address: &str, protocol: &str, tls: Option<&Connector>) -> io::Result<Socket> {
    connect_with(&Direct, address, protocol, tls).await
}

/// Like [`connect`], but `dial` opens the TCP connection.
///
/// # Errors
/// As [`connect`].
pub async fn connect_with(
    dial: &dyn Dial,
    address: &str,
    protocol: &str,
    tls: Option<&Connector>,
) -> io::Result<Socket> {
    let socket = dial.dial(address).await?;
    let Some(tls) = tls else { return Ok(Either::Left(socket)) };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    tls.handshake(host, protocol, socket).await.map(Either::Right)
}

/// The settings of TLS connections.
pub struct Connector {
    config: Arc<Reloading<ClientConfig>>,
    server_name: Option<String>,
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

impl Connector {
    /// Reads the files of `options`.
    ///
    /// # Errors
    /// When a file is missing or invalid.
    pub fn load(options: &TlsOptions) -> Result<Self, LoadError> {
        Self::load_with(options, MemoryFiles::default())
    }

    /// Like [`Self::load`], but takes some of the files from `memory`.
    ///
    /// # Errors
    /// When a file is missing or invalid.
    pub fn load_with(options: &TlsOptions, memory: MemoryFiles) -> Result<Self, LoadError> {
        let key_pair = options.client.iter().chain(&options.server).next();
        let paths = key_pair.into_iter().flat_map(|files| [&files.certificate, &files.key]);
        let paths = paths.chain(&options.trusted_ca).cloned().collect();
        let server_name = options.server_name.clone();
        let options = options.clone();
        let config = Arc::new(Reloading::new(paths, move || load(&options, &memory))?);
        Ok(Self { config, server_name })
    }

    /// Like [`Self::load`].
    ///
    /// # Errors
    /// The text of the [`LoadError`].
    pub fn new(options: &TlsOptions) -> Result<Self, String> {
        Self::load(options).map_err(|error| error.to_string())
    }

    /// The same settings, for connections to an IP address of `host`.
    #[must_use]
    pub fn for_host(&self, host: &str) -> Self {
        let server_name = self.server_name.as_deref().unwrap_or(host).to_owned();
        Self { config: Arc::clone(&self.config), server_name: Some(server_name) }
    }

    /// Starts TLS on a connection to `host`, for a protocol such as `h2`.
    ///
    /// # Errors
    /// When the handshake fails, or the server's certificate is not accepted.
    pub async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        protocol: &str,
        socket: S,
    ) -> io::Result<TlsStream<S>> {
        let host = self.server_name.as_deref().unwrap_or(host);
        // IPv6 addresses have brackets in URLs, and may have a zone, which no certificate names.
        let name = host.trim_start_matches('[').split([']', '%']).next().unwrap_or(host).to_owned();
        let name = ServerName::try_from(name)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let mut config = ClientConfig::clone(&self.config.get());
        config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        TlsConnector::from(Arc::new(config)).connect(name, socket).await.map_err(with_reason)
    }
}

fn with_reason(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        return io::Error::new(error.kind(), HandshakeEof);
    }
    match error.get_ref().and_then(|reason| reason.downcast_ref()) {
        // rustls prints the errors of a custom verifier in their debug format.
        Some(Error::InvalidCertificate(CertificateError::Other(reason))) => {
            io::Error::new(error.kind(), format!("invalid peer certificate: {reason}"))
        }
        _ => error,
    }
}

fn load(options: &TlsOptions, memory: &MemoryFiles) -> Result<ClientConfig, LoadError> {
    let provider = options.cipher_suites.provider();
    let versions = options.cipher_suites.versions(&provider);
    let verifier = ServerVerifier::load(options, memory, &provider)?;
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions)
        .map_err(LoadError::Settings)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match options.client.iter().chain(&options.server).next() {
        Some(files) => {
            builder.with_client_cert_resolver(files::key_pair(files, memory, &provider)?)
        }
        None => builder.with_no_client_auth(),
    };
    // As etcd's clients and members.
    config.resumption = Resumption::disabled();
    Ok(config)
}
