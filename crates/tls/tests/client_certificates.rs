//! Tests which client certificates a server accepts. etcd accepts and rejects the same ones.

use std::path::Path;

use castd_tls::{
    Acceptor, CipherSuites, Connector, KeyPairFiles, TlsOptions, Version, connect,
    create_self_signed,
};
use tokio::net::TcpListener;

fn data(name: &str) -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name)
}

/// The common name of the certificate that the server has accepted, or its error.
async fn accepted(certificate: &str, version: Version, dir: &Path) -> Result<String, String> {
    let hosts = vec!["localhost".to_owned()];
    let (suites, _) = CipherSuites::new(&[], version, version).expect("all suites");
    let server = TlsOptions {
        server: Some(create_self_signed(dir, hosts, 1).expect("the directory is ours")),
        trusted_ca: Some(data("ca.pem")),
        cipher_suites: suites,
        ..TlsOptions::default()
    };
    let client = TlsOptions {
        client: Some(KeyPairFiles { certificate: data(certificate), key: data("key.pem") }),
        skip_server_verification: true,
        ..TlsOptions::default()
    };
    let acceptor = Acceptor::new(&server, &["h2"]).expect("the files are valid");
    let connector = Connector::new(&client).expect("the files are valid");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("there is a free port");
    let address = listener.local_addr().expect("it is bound").to_string();
    let accept = async {
        let (socket, _) = listener.accept().await.expect("a client connects");
        acceptor.accept(socket).await
    };
    let (accepted, _) = tokio::join!(accept, connect(&address, "h2", Some(&connector)));
    let (_, certificate) = accepted.map_err(|error| error.to_string())?;
    Ok(certificate.expect("the server asks for one").common_name)
}

#[test]
fn mismatched_private_key_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let other = create_self_signed(dir.path(), vec!["localhost".to_owned()], 1).unwrap();
    for name in ["version-1.pem", "is-ca.pem"] {
        let certificate = data(name);
        let server = Some(KeyPairFiles { certificate, key: other.key.clone() });
        let error = Acceptor::new(&TlsOptions { server, ..TlsOptions::default() }, &["h2"]);
        let error = error.unwrap_err();
        assert!(error.ends_with("private key does not match public key"), "{error}");
    }
}

#[tokio::test]
async fn certificates_that_go_accepts_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    for version in [Version::Tls12, Version::Tls13] {
        for name in ["version-1.pem", "is-ca.pem", "any-usage.pem"] {
            let result = accepted(name, version, dir.path()).await;
            assert_eq!(result.as_deref(), Ok("alice"), "{name} with {version:?}");
        }
    }
}

#[tokio::test]
async fn certificates_that_go_rejects_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    for version in [Version::Tls12, Version::Tls13] {
        for name in [
            "version-1-other-ca.pem",
            "version-1-expired.pem",
            "server-usage.pem",
            "unknown-rule.pem",
        ] {
            let result = accepted(name, version, dir.path()).await;
            assert!(result.is_err(), "{name} with {version:?}: {result:?}");
        }
    }
}

#[test]
fn self_signed_certificate_takes_any_validity() {
    for years in [7_900, 8_000, u32::MAX] {
        let dir = tempfile::tempdir().unwrap();
        let files = create_self_signed(dir.path(), vec!["localhost".to_owned()], years).unwrap();
        assert!(files.certificate.try_exists().unwrap());
    }
}
