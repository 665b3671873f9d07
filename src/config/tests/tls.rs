//! Tests of the TLS settings: their effects, and the combinations that are refused.

use castd_common::logging::Level;

use super::{config_from, expect_config, expect_error, load, messages, notice};
use crate::config::Discovery;
use castd_tls::{AllowedNames, KeyPairFiles};

fn files(certificate: &str, key: &str) -> Option<KeyPairFiles> {
    Some(KeyPairFiles { certificate: certificate.into(), key: key.into() })
}

#[test]
fn client_and_peer_flags_have_the_same_meaning() {
    let config = config_from(&[
        "--cert-file=c",
        "--key-file=k",
        "--trusted-ca-file=ca",
        "--client-cert-auth",
        "--client-crl-file=crl",
        "--client-cert-allowed-hostname=h",
        "--peer-cert-file=pc",
        "--peer-key-file=pk",
        "--peer-client-cert-file=pcc",
        "--peer-client-key-file=pck",
        "--peer-cert-allowed-cn=a,b",
    ]);
    let client = &config.tls.client;
    let peer = &config.tls.peer;
    assert_eq!((&client.server, &client.client), (&files("c", "k"), &None));
    assert!(client.client_cert_auth && !peer.client_cert_auth);
    assert_eq!(client.trusted_ca.as_deref(), Some("ca".as_ref()));
    assert_eq!(client.revocation_list.as_deref(), Some("crl".as_ref()));
    assert_eq!(client.allowed_names, AllowedNames::Hostnames(vec!["h".to_owned()]));
    assert_eq!((&peer.server, &peer.client), (&files("pc", "pk"), &files("pcc", "pck")));
    let names = ["a", "b"].map(str::to_owned).to_vec();
    assert_eq!(peer.allowed_names, AllowedNames::CommonNames(names));
}

#[test]
fn configuration_file_has_the_same_settings() {
    let config = expect_config(load(
        &["--config-file=/etc/castd.yml"],
        &[],
        "client-transport-security: {cert-file: c, key-file: k, client-cert-auth: true}\n\
         peer-transport-security: {auto-tls: true, allowed-cn: [a]}",
    ));
    assert_eq!(config.tls.client.server, files("c", "k"));
    assert!(config.tls.client.client_cert_auth && config.tls.peer_auto);
    assert_eq!(config.tls.peer.allowed_names, AllowedNames::CommonNames(vec!["a".to_owned()]));
}

#[test]
fn incomplete_and_contradictory_settings_are_rejected() {
    let cases: &[(&[&str], &str)] = &[
        (&["--cert-file=a"], "--cert-file and --key-file must both be present"),
        (&["--peer-client-key-file=a"], "--peer-client-cert-file and --peer-client-key-file"),
        (
            &["--listen-peer-urls=https://127.0.0.1:1"],
            "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for \
             --listen-peer-urls \"https://127.0.0.1:1\" with HTTPS scheme",
        ),
        (
            &["--listen-metrics-urls=https://127.0.0.1:1"],
            "TLS key/cert (--cert-file, --key-file) must be provided for --listen-metrics-urls",
        ),
        (
            &["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"],
            "--peer-cert-allowed-cn and --peer-cert-allowed-hostname are mutually exclusive",
        ),
        (&["--cipher-suites=NONE"], "unexpected TLS cipher suite \"NONE\""),
        (&["--auto-tls", "--self-signed-cert-validity=0"], "selfSignedCertValidity is invalid"),
        (&["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"], "min version (TLS1.3)"),
    ];
    for (args, error) in cases {
        let found = expect_error(load(args, &[], ""));
        assert!(found.starts_with(error), "{args:?}: {found}");
    }
}

#[test]
fn unsupported_cipher_suites_are_skipped_with_a_warning() {
    let old = "TLS_RSA_WITH_AES_128_CBC_SHA";
    let both = format!("--cipher-suites={old},TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256");
    let config = config_from(&[&both]);
    notice(&config.notices, "skipped TLS cipher suites that castd does not support");
    let error = expect_error(load(&[&format!("--cipher-suites={old}")], &[], ""));
    assert!(error.contains(old), "{error}");
}

#[test]
fn auto_tls_is_ignored_when_certificate_is_given() {
    let config = config_from(&["--auto-tls", "--cert-file=c", "--key-file=k"]);
    assert!(!config.tls.client_auto);
    let warnings = messages(&config.notices, Level::Warn);
    assert!(warnings.contains(&"ignoring client auto TLS since certs given"), "{warnings:?}");
    assert!(config_from(&["--auto-tls"]).tls.client_auto);
}

#[test]
fn discovery_uses_tls_when_any_of_its_settings_asks_for_it() {
    let tls = |args: &[&str]| {
        let service = ["--discovery-token=t", "--discovery-endpoints=d:1"];
        match config_from(&[&service, args].concat()).discovery {
            Discovery::V3(service) => service.tls,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(tls(&[]), None);
    assert_eq!(tls(&["--discovery-cacert=ca"]).unwrap().trusted_ca, Some("ca".into()));
    assert!(tls(&["--discovery-insecure-skip-tls-verify"]).unwrap().skip_server_verification);
    assert!(tls(&["--discovery-insecure-transport=false"]).is_some());
}
