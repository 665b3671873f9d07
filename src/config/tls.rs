//! Builds and validates the TLS configuration from the settings.

use std::path::PathBuf;

use castd_common::go::quote;
use castd_common::logging::Notice;
use castd_tls::{AllowedNames, CipherSuites, KeyPairFiles, TlsOptions, Version};

use super::model::{Listen, TlsConfig};
use super::settings::Settings;

/// The names of the TLS flags, either for client connections or for peer connections.
struct Flags {
    cert: &'static str,
    key: &'static str,
    client_cert: &'static str,
    client_key: &'static str,
    trusted_ca: &'static str,
    client_cert_auth: &'static str,
    revocation_list: &'static str,
    allowed_cn: &'static str,
    allowed_hostname: &'static str,
}

const CLIENT: Flags = Flags {
    cert: "cert-file",
    key: "key-file",
    client_cert: "client-cert-file",
    client_key: "client-key-file",
    trusted_ca: "trusted-ca-file",
    client_cert_auth: "client-cert-auth",
    revocation_list: "client-crl-file",
    allowed_cn: "client-cert-allowed-cn",
    allowed_hostname: "client-cert-allowed-hostname",
};

const PEER: Flags = Flags {
    cert: "peer-cert-file",
    key: "peer-key-file",
    client_cert: "peer-client-cert-file",
    client_key: "peer-client-key-file",
    trusted_ca: "peer-trusted-ca-file",
    client_cert_auth: "peer-client-cert-auth",
    revocation_list: "peer-crl-file",
    allowed_cn: "peer-cert-allowed-cn",
    allowed_hostname: "peer-cert-allowed-hostname",
};

/// Builds the TLS configuration for clients and peers.
pub(super) fn tls(settings: &Settings, notices: &mut Vec<Notice>) -> Result<TlsConfig, String> {
    let suites = cipher_suites(settings, notices)?;
    let validity_years = settings.uint("self-signed-cert-validity");
    let client = options(settings, &CLIENT, suites.clone())?;
    let peer = options(settings, &PEER, suites)?;
    let client_auto = settings.bool("auto-tls");
    let peer_auto = settings.bool("peer-auto-tls");
    // Metrics are often served without TLS on purpose.
    if client.server.is_some() || client_auto {
        warn_of_plain_urls(settings, "listen-client-urls", notices);
        warn_of_plain_urls(settings, "listen-client-http-urls", notices);
    }
    if peer.server.is_some() || peer_auto {
        warn_of_plain_urls(settings, "listen-peer-urls", notices);
    }
    Ok(TlsConfig {
        client,
        client_auto,
        skip_client_address: settings.bool("client-skip-client-san-verification"),
        peer,
        peer_auto,
        skip_peer_address: settings.bool("peer-skip-client-san-verification"),
        self_signed_years: u32::try_from(validity_years).unwrap_or(u32::MAX),
    })
}

/// Builds the TLS options for client connections or for peer connections, depending on `flags`.
fn options(settings: &Settings, flags: &Flags, suites: CipherSuites) -> Result<TlsOptions, String> {
    let names = settings.list(flags.allowed_cn);
    let hosts = settings.list(flags.allowed_hostname);
    let allowed_names = match (names, hosts) {
        ([], []) => AllowedNames::Any,
        (names, []) => AllowedNames::CommonNames(names.to_vec()),
        ([], hosts) => AllowedNames::Hostnames(hosts.to_vec()),
        _ => {
            let names_flag = flags.allowed_cn;
            let hosts_flag = flags.allowed_hostname;
            return Err(format!("--{names_flag} and --{hosts_flag} are mutually exclusive"));
        }
    };
    Ok(TlsOptions {
        server: key_pair(settings, flags.cert, flags.key)?,
        client: key_pair(settings, flags.client_cert, flags.client_key)?,
        trusted_ca: path(settings, flags.trusted_ca),
        client_cert_auth: settings.bool(flags.client_cert_auth),
        revocation_list: path(settings, flags.revocation_list),
        allowed_names,
        cipher_suites: suites,
        ..TlsOptions::default()
    })
}

/// Returns the certificate file and the key file from the flags named `cert` and `key`. Fails if
/// only one of the two flags is set.
pub(super) fn key_pair(
    settings: &Settings,
    cert: &str,
    key: &str,
) -> Result<Option<KeyPairFiles>, String> {
    match (path(settings, cert), path(settings, key)) {
        (Some(certificate), Some(key)) => Ok(Some(KeyPairFiles { certificate, key })),
        (None, None) => Ok(None),
        _ => Err(format!("--{cert} and --{key} must both be present")),
    }
}

/// Returns the file path in the setting `name`, or `None` if the setting is empty.
pub(super) fn path(settings: &Settings, name: &str) -> Option<PathBuf> {
    match settings.text(name) {
        "" => None,
        text => Some(text.into()),
    }
}

/// Selects the cipher suites from `--cipher-suites` and the allowed TLS versions. Suites that castd
/// does not support are skipped with a warning.
fn cipher_suites(settings: &Settings, notices: &mut Vec<Notice>) -> Result<CipherSuites, String> {
    // `checks::check` has already rejected unknown versions, so `default` applies only to an empty
    // value.
    let version = |name, default| match settings.text(name) {
        "TLS1.2" => Version::Tls12,
        "TLS1.3" => Version::Tls13,
        _ => default,
    };
    let min = version("tls-min-version", Version::Tls12);
    let max = version("tls-max-version", Version::Tls13);
    let (suites, skipped) = CipherSuites::new(settings.list("cipher-suites"), min, max)?;
    if !skipped.is_empty() {
        let notice = Notice::warn("skipped TLS cipher suites that castd does not support");
        notices.push(notice.with("cipher-suites", skipped.join(",")));
    }
    Ok(suites)
}

/// Turns off `--auto-tls` or `--peer-auto-tls` where a certificate is configured, as etcd does.
pub(super) fn prefer_given_certificates(tls: &mut TlsConfig, notices: &mut Vec<Notice>) {
    for (is_auto, options, kind) in
        [(&mut tls.client_auto, &tls.client, "client"), (&mut tls.peer_auto, &tls.peer, "peer")]
    {
        if *is_auto && options.server.is_some() {
            *is_auto = false;
            notices.push(Notice::warn(format!("ignoring {kind} auto TLS since certs given")));
        }
    }
}

/// Turns off the verification of peers that have generated certificates, as etcd does. No CA has
/// signed these, so the members would refuse each other.
pub(super) fn trust_generated_peers(tls: &mut TlsConfig, notices: &mut Vec<Notice>) {
    let peer = &mut tls.peer;
    if tls.peer_auto && (peer.client_cert_auth || peer.trusted_ca.is_some()) {
        peer.client_cert_auth = false;
        peer.trusted_ca = None;
        let text = "--peer-auto-tls verifies no peer: ignoring --peer-client-cert-auth and --peer-trusted-ca-file";
        notices.push(Notice::warn(text.to_owned()));
    }
}

/// Checks that every TLS listener has a certificate.
pub(super) fn check(tls: &TlsConfig, listen: &Listen) -> Result<(), String> {
    if (tls.client_auto || tls.peer_auto) && tls.self_signed_years == 0 {
        return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
    }
    let has_client_certificate = tls.client.server.is_some() || tls.client_auto;
    let has_peer_certificate = tls.peer.server.is_some() || tls.peer_auto;
    for (name, urls, Flags { cert, key, .. }, has_certificate) in [
        ("listen-client-urls", &listen.client_urls, CLIENT, has_client_certificate),
        ("listen-client-http-urls", &listen.client_http_urls, CLIENT, has_client_certificate),
        ("listen-metrics-urls", &listen.metrics_urls, CLIENT, has_client_certificate),
        ("listen-peer-urls", &listen.peer_urls, PEER, has_peer_certificate),
    ] {
        if !has_certificate && let Some(url) = urls.iter().find(|url| url.scheme().is_tls()) {
            return Err(format!(
                "TLS key/cert (--{cert}, --{key}) must be provided for --{name} {} with HTTPS scheme",
                quote(url.as_str())
            ));
        }
    }
    Ok(())
}

fn warn_of_plain_urls(settings: &Settings, name: &str, notices: &mut Vec<Notice>) {
    for url in settings.urls(name).iter().filter(|url| !url.scheme().is_tls()) {
        let text = "scheme is http or unix while key and cert files are present; ignoring key \
                    and cert files";
        notices.push(Notice::warn(text).with("url", url.as_str()));
    }
}
