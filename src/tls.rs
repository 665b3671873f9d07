//! Loads or generates a member's TLS certificates, as its configuration specifies.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use castd_actors::peer_transport::Dialer;
use castd_common::expiry::unix_now;
use castd_tls::{
    Acceptor, Connector, LoadError, TlsOptions, create_self_signed, self_signed_files,
};

use crate::config::{Config, Discovery, Url};
use crate::server::{ServerOptions, Tls};

/// The ALPN protocols that client and peer listeners offer.
const ALPN_HTTP: [&str; 2] = ["h2", "http/1.1"];
/// The ALPN protocols that metrics listeners offer. They serve HTTP/1 only.
const ALPN_HTTP_1: [&str; 1] = ["http/1.1"];

/// Why the certificates of a member cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A certificate, key or revocation list is missing or invalid.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// A self-signed certificate cannot be written.
    #[error("cannot generate a certificate in {dir}: {source}")]
    Generate {
        /// The directory for the certificate.
        dir: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A thread for TLS handshakes cannot be started.
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
    /// Peers would reject this member's certificate.
    #[error("peers cannot connect to {url}: {source}")]
    RejectedByPeers {
        /// The advertised peer URL.
        url: Url,
        /// The error of the test handshake, in which the member acted as its own peer.
        source: io::Error,
    },
}

/// Adds the TLS settings of all listeners to `options`, and returns the dialer for connections to
/// peers. Generates self-signed certificates if `--auto-tls` or `--peer-auto-tls` is set.
/// `client_threads` is the number of threads for TLS handshakes with clients.
///
/// # Errors
/// When a file is missing or invalid.
pub(crate) fn configure(
    config: &Config,
    client_threads: usize,
    options: &mut ServerOptions,
) -> Result<Dialer, TlsError> {
    let dir = |kind| generated_dir(config, kind);
    let mut client = config.tls.client.clone();
    if config.tls.client_auto {
        let listen = &config.listen;
        let urls = listen.client_urls.iter().chain(&listen.client_http_urls);
        generate(config, &mut client, &dir("client"), urls)?;
    }
    let mut peer = config.tls.peer.clone();
    if config.tls.peer_auto {
        generate(config, &mut peer, &dir("peer"), config.listen.peer_urls.iter())?;
    }
    // With SRV discovery and no configured CA, the peers' certificates must be valid for the
    // discovery domain.
    if let Discovery::Srv { domain, .. } = &config.discovery
        && peer.trusted_ca.is_none()
    {
        peer.server_name = Some(domain.clone());
    }
    // Builds a listener's TLS settings, or `None` without a certificate. With `checks_address`, a
    // client's certificate must be valid for the client's address.
    let acceptor = |tls: &TlsOptions, protocols: &[&str], checks_address, threads: usize| {
        if tls.server.is_none() {
            return Ok(None);
        }
        let tls = Tls::with_threads(Acceptor::load(tls, protocols)?, checks_address, threads);
        tls.map(Some).map_err(TlsError::Thread)
    };
    options.client_tls = acceptor(&client, &ALPN_HTTP, false, client_threads)?;
    options.metrics_tls = acceptor(&client, &ALPN_HTTP_1, !config.tls.skip_client_address, 1)?;
    options.peer_tls = acceptor(&peer, &ALPN_HTTP, !config.tls.skip_peer_address, 1)?;
    let initial_peer_urls = config.initial_cluster.members().values().flatten();
    let uses_tls = peer.server.is_some()
        || peer.trusted_ca.is_some()
        || initial_peer_urls.chain(&config.advertise_peer_urls).any(|url| url.scheme().is_tls());
    let tls = if uses_tls { Some(Arc::new(Connector::load(&peer)?)) } else { None };
    Ok(Dialer { tls, local_address: local_address(config) })
}

/// Validates the TLS settings without generating certificates, and returns the dialer for
/// connections to peers. Checks that the settings can be loaded, and that peers with the same CA
/// will accept this member's certificate.
pub(crate) async fn check(config: &Config) -> Result<Dialer, TlsError> {
    let TlsOptions { server, trusted_ca, .. } = config.tls.peer.clone();
    let url = config.advertise_peer_urls.iter().find(|url| url.scheme().is_tls());
    if let Some(url) = url
        && server.is_some()
        && trusted_ca.is_some()
    {
        // Make a handshake over an in-memory pipe, acting as both this member and a peer.
        let acceptor = Acceptor::load(&TlsOptions { server, ..TlsOptions::default() }, &ALPN_HTTP)?;
        let connector = Connector::load(&TlsOptions { trusted_ca, ..TlsOptions::default() })?;
        let (server_end, client_end) = tokio::io::duplex(1 << 20);
        let (_, connected) = tokio::join!(
            acceptor.accept(server_end),
            connector.handshake(url.host(), ALPN_HTTP[0], client_end)
        );
        connected.map_err(|source| TlsError::RejectedByPeers { url: url.clone(), source })?;
    }
    // Load all settings as a real start does, but with the generation of certificates turned off.
    let mut config = config.clone();
    config.tls.client_auto = false;
    if config.tls.peer_auto {
        config.tls.peer_auto = false;
        config.tls.peer.skip_server_verification = true;
    }
    configure(&config, 1, &mut ServerOptions::default())
}

fn generated_dir(config: &Config, kind: &str) -> PathBuf {
    config.data_dir.join("fixtures").join(kind)
}

/// Returns the TLS settings for clients and for peers, in that order. They include the paths of the
/// self-signed certificates, if [`configure`] generates any.
pub(crate) fn in_use(config: &Config) -> [TlsOptions; 2] {
    let with_generated = |options: &TlsOptions, is_generated: bool, kind: &str| {
        let mut options = options.clone();
        if is_generated {
            options.server = Some(self_signed_files(&generated_dir(config, kind)));
        }
        options
    };
    let tls = &config.tls;
    [
        with_generated(&tls.client, tls.client_auto, "client"),
        with_generated(&tls.peer, tls.peer_auto, "peer"),
    ]
}

/// The expiry time of each certificate file in `options`, in seconds since 1970. If a file occurs
/// more than once, its earliest expiry time is returned.
pub(crate) fn expiries(options: &[TlsOptions]) -> BTreeMap<PathBuf, i64> {
    let mut expiry_by_file = BTreeMap::new();
    for (file, expiry) in options.iter().flat_map(|options| options.expiries(unix_now())) {
        let earliest = expiry_by_file.entry(file).or_insert(expiry);
        *earliest = expiry.min(*earliest);
    }
    expiry_by_file
}

/// The source address to use for connections to peers, or `None` to let the operating system
/// choose. The address matters because peers check that this member's certificate is valid for it.
fn local_address(config: &Config) -> Option<IpAddr> {
    if !config.set_member_local_addr {
        return None;
    }
    let urls = config.advertise_peer_urls.iter();
    let mut addresses = urls.filter_map(|url| url.host().parse::<IpAddr>().ok());
    addresses.find(|address| !address.is_loopback() && !address.is_unspecified())
}

/// Creates a self-signed certificate in `dir` for the hosts of `urls`, and makes `options` use it.
fn generate<'a>(
    config: &Config,
    options: &mut TlsOptions,
    dir: &Path,
    urls: impl Iterator<Item = &'a Url>,
) -> Result<(), TlsError> {
    let tcp_urls = urls.filter(|url| !url.scheme().is_unix());
    let hosts = tcp_urls.map(|url| match url.ip() {
        Some(ip) => ip.to_string(),
        None => url.host().to_owned(),
    });
    let files = create_self_signed(dir, hosts.collect(), config.tls.self_signed_years);
    let files = files.map_err(|source| TlsError::Generate { dir: dir.to_owned(), source })?;
    options.server = Some(files);
    // The other members have self-signed certificates too, which cannot be verified.
    options.skip_server_verification = true;
    Ok(())
}
