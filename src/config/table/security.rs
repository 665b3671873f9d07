//! Settings of TLS, CORS and authentication.

use super::{FileKey, Flag, SINCE_3_4, SINCE_3_5, SINCE_3_6, Section, Versions};
use crate::config::value::Kind;

const CLIENT: &str = "client-transport-security";
const PEER: &str = "peer-transport-security";

/// Defines a flag in the "Security" section of `--help`.
const fn flag(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    versions: Versions,
    help: &'static str,
) -> Flag {
    Flag::new(Section::Security, name, kind, default, versions, help)
}

/// Defines a TLS setting for client connections, which is empty or false by default. In a
/// configuration file, it is `key` in the object `client-transport-security`.
const fn client(
    name: &'static str,
    kind: Kind,
    versions: Versions,
    key: &'static str,
    help: &'static str,
) -> Flag {
    let default = if matches!(kind, Kind::Bool) { "false" } else { "" };
    flag(name, kind, default, versions, help).file(FileKey::Inside(CLIENT, key))
}

/// Defines a TLS setting for peer connections, which is empty or false by default. In a
/// configuration file, it is `key` in the object `peer-transport-security`.
const fn peer(
    name: &'static str,
    kind: Kind,
    versions: Versions,
    key: &'static str,
    help: &'static str,
) -> Flag {
    let default = if matches!(kind, Kind::Bool) { "false" } else { "" };
    flag(name, kind, default, versions, help).file(FileKey::Inside(PEER, key))
}

const fn auth(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag::new(Section::Auth, name, kind, default, SINCE_3_4, help)
}

pub(super) const FLAGS: &[Flag] = &[
    client(
        "cert-file",
        Kind::Text,
        SINCE_3_4,
        "cert-file",
        "The certificate file that the member presents to clients.",
    ),
    client("key-file", Kind::Text, SINCE_3_4, "key-file", "The private key file for --cert-file."),
    client(
        "client-cert-auth",
        Kind::Bool,
        SINCE_3_4,
        "client-cert-auth",
        "Require each client to present a trusted certificate.",
    ),
    client(
        "client-cert-file",
        Kind::Text,
        SINCE_3_5,
        "client-cert-file",
        "The certificate file to present when connecting to the member's own client URLs, as\n    \
         the health check of the container image does.",
    ),
    client(
        "client-key-file",
        Kind::Text,
        SINCE_3_5,
        "client-key-file",
        "The private key file for --client-cert-file.",
    ),
    flag(
        "client-crl-file",
        Kind::Text,
        "",
        SINCE_3_4,
        "A file with the revocation list for client certificates.",
    )
    .file(FileKey::Inside("ClientTLSInfo", "CRLFile")),
    client(
        "client-cert-allowed-hostname",
        Kind::List,
        SINCE_3_4,
        "allowed-hostname",
        "Accept a client certificate only if it is valid for one of these host names.",
    ),
    flag(
        "client-cert-allowed-cn",
        Kind::List,
        "",
        SINCE_3_4,
        "Accept a client certificate only if it has one of these common names.",
    )
    .file(FileKey::OnlyInside(CLIENT, "allowed-cn")),
    flag(
        "client-skip-client-san-verification",
        Kind::Bool,
        "false",
        SINCE_3_6,
        "On metrics listeners, do not check that the subject alternative names in a client's\n    \
         certificate match the client's address.",
    )
    .file(FileKey::OnlyInside(CLIENT, "skip-client-san-verification")),
    client(
        "trusted-ca-file",
        Kind::Text,
        SINCE_3_4,
        "trusted-ca-file",
        "The file with the trusted CAs for client certificates. If it is set, clients must\n    \
         present a certificate.",
    ),
    client(
        "auto-tls",
        Kind::Bool,
        SINCE_3_4,
        "auto-tls",
        "Generate a self-signed certificate for TLS connections from clients.",
    ),
    peer(
        "peer-cert-file",
        Kind::Text,
        SINCE_3_4,
        "cert-file",
        "The certificate file that the member presents to peers.",
    ),
    peer(
        "peer-key-file",
        Kind::Text,
        SINCE_3_4,
        "key-file",
        "The private key file for --peer-cert-file.",
    ),
    peer(
        "peer-client-cert-auth",
        Kind::Bool,
        SINCE_3_4,
        "client-cert-auth",
        "Require each peer to present a trusted certificate.",
    ),
    peer(
        "peer-client-cert-file",
        Kind::Text,
        SINCE_3_5,
        "client-cert-file",
        "The certificate file that the member presents when it connects to a peer. If it is\n    \
         not set, --peer-cert-file is used.",
    ),
    peer(
        "peer-client-key-file",
        Kind::Text,
        SINCE_3_5,
        "client-key-file",
        "The private key file for --peer-client-cert-file.",
    ),
    peer(
        "peer-trusted-ca-file",
        Kind::Text,
        SINCE_3_4,
        "trusted-ca-file",
        "The file with the trusted CAs for peer certificates. If it is set, peers must\n    \
         present a certificate.",
    ),
    peer(
        "peer-cert-allowed-cn",
        Kind::List,
        SINCE_3_4,
        "allowed-cn",
        "Accept a peer certificate only if it has one of these common names.",
    ),
    peer(
        "peer-cert-allowed-hostname",
        Kind::List,
        SINCE_3_4,
        "allowed-hostname",
        "Accept a peer certificate only if it is valid for one of these host names.",
    ),
    peer(
        "peer-auto-tls",
        Kind::Bool,
        SINCE_3_4,
        "auto-tls",
        "Generate a self-signed certificate for TLS connections between peers.",
    ),
    flag(
        "self-signed-cert-validity",
        Kind::Uint,
        "1",
        SINCE_3_5,
        "How long the certificates from --auto-tls and --peer-auto-tls are valid, in years.",
    ),
    flag(
        "peer-crl-file",
        Kind::Text,
        "",
        SINCE_3_4,
        "A file with the revocation list for peer certificates.",
    )
    .file(FileKey::Inside("PeerTLSInfo", "CRLFile")),
    peer(
        "peer-skip-client-san-verification",
        Kind::Bool,
        SINCE_3_6,
        "skip-client-san-verification",
        "Do not check that the subject alternative names in the certificate of a connecting\n    \
         peer match the peer's address.",
    ),
    flag(
        "cipher-suites",
        Kind::List,
        "",
        SINCE_3_4,
        "The TLS cipher suites to allow, separated by commas.",
    ),
    flag(
        "tls-min-version",
        Kind::Text,
        "TLS1.2",
        SINCE_3_4,
        "The minimum TLS version: TLS1.2 or TLS1.3.",
    ),
    flag(
        "tls-max-version",
        Kind::Text,
        "",
        SINCE_3_4,
        "The maximum TLS version: TLS1.2 or TLS1.3.",
    ),
    flag(
        "cors",
        Kind::Origins,
        "*",
        SINCE_3_4,
        "The origins that may make cross-origin (CORS) requests. * allows any origin.",
    ),
    flag(
        "host-whitelist",
        Kind::Hosts,
        "*",
        SINCE_3_4,
        "The host names that an HTTP request without TLS may be addressed to. * allows any name.",
    ),
    auth(
        "auth-token",
        Kind::Text,
        "simple",
        "The type of auth tokens: simple, or jwt with options.",
    ),
    auth("bcrypt-cost", Kind::Uint, "10", "The bcrypt cost of password hashes, 4 to 31."),
    auth(
        "auth-token-ttl",
        Kind::Uint,
        "300",
        "The number of seconds after which an unused simple token expires.",
    ),
];
