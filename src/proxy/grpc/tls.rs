//! TLS configuration for the gRPC proxy's listeners.

use castd_common::cli::Failure;
use castd_tls::{Acceptor, CipherSuites, KeyPairFiles, TlsOptions, Version, create_self_signed};

use super::options::Options;
use crate::server::Tls;

const HANDSHAKE_THREADS_MAX: usize = 8;

/// Builds the TLS acceptor for client connections. The acceptor offers `protocols` through ALPN.
/// Returns `None` if no certificate is configured and `--auto-tls` is off.
pub(super) fn acceptor(options: &Options, protocols: &[&str]) -> Result<Option<Tls>, Failure> {
    let key_pair = match (&options.cert_file, &options.key_file) {
        (Some(certificate), Some(key)) => {
            KeyPairFiles { certificate: certificate.clone(), key: key.clone() }
        }
        (None, None) if options.auto_tls => {
            let directory = options.data_dir.join("fixtures/proxy");
            std::fs::create_dir_all(&directory)?;
            let host = options.listen_addr.rsplit_once(':').map_or("", |(host, _)| host);
            create_self_signed(
                &directory,
                vec![host.to_owned()],
                options.self_signed_cert_validity.try_into().unwrap_or(u32::MAX),
            )?
        }
        (None, None) if options.trusted_ca_file.is_some() || options.client_crl_file.is_some() => {
            let text = "--trusted-ca-file and --client-crl-file need --cert-file and --key-file";
            return Err(Failure::new(1, text));
        }
        (None, None) => return Ok(None),
        _ => return Err(Failure::new(1, "--cert-file and --key-file need each other")),
    };
    let parse_version = |text: &str, default| match text {
        "" => Ok(default),
        "TLS1.2" => Ok(Version::Tls12),
        "TLS1.3" => Ok(Version::Tls13),
        _ => Err(Failure::new(1, format!("unexpected TLS version {text:?}"))),
    };
    let min = parse_version(&options.tls_min_version, Version::Tls12)?;
    let max = parse_version(&options.tls_max_version, Version::Tls13)?;
    let mut names = options.listen_cipher_suites.clone();
    names.retain(|name| !name.is_empty());
    let (cipher_suites, skipped) = CipherSuites::from_names(&names, min, max)?;
    if !skipped.is_empty() {
        tracing::warn!(?skipped, "these cipher suites do not exist in castd");
    }
    let tls = TlsOptions {
        server: Some(key_pair),
        cipher_suites,
        trusted_ca: options.trusted_ca_file.clone(),
        client_cert_auth: options.trusted_ca_file.is_some(),
        revocation_list: options.client_crl_file.clone(),
        ..TlsOptions::default()
    };
    let acceptor = Acceptor::load(&tls, protocols)?;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let checks_address = false;
    Ok(Some(Tls::with_threads(acceptor, checks_address, cores.min(HANDSHAKE_THREADS_MAX))?))
}
