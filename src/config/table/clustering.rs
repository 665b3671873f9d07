//! Defines the settings in the "Clustering" section of `--help`.

use super::{FileKey, Flag, SINCE_3_4, SINCE_3_6, Section, Support, Versions, versions};
use crate::config::value::Kind;

const CLIENT: &str = "discovery-config.client";
const SECURE: &str = "discovery-config.client.secure";
const AUTH: &str = "discovery-config.client.auth";

const TO_3_6: Versions = versions(4, 6);

const fn flag(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag::new(Section::Clustering, name, kind, default, SINCE_3_4, help)
}

/// Defines a setting of v3 discovery. In a configuration file, these settings are in the object
/// `discovery-config`, most of them in its nested object `client`.
const fn discovery(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    help: &'static str,
) -> Flag {
    Flag::new(Section::Clustering, name, kind, default, SINCE_3_6, help)
}

pub(super) const FLAGS: &[Flag] = &[
    flag(
        "initial-advertise-peer-urls",
        Kind::Urls,
        "http://localhost:2380",
        "The peer URLs that this member advertises to the cluster.",
    ),
    flag(
        "initial-cluster",
        Kind::Text,
        "default=http://localhost:2380",
        "The initial members of a new cluster, as name=url,...",
    ),
    flag(
        "initial-cluster-state",
        Kind::OneOf(&["new", "existing"]),
        "new",
        "Bootstrap a cluster (new), or join one (existing). Ignored once the member has data.",
    ),
    flag(
        "initial-cluster-token",
        Kind::Text,
        "etcd-cluster",
        "A token from which the ids of a new cluster and its members are derived. Give each\n    \
         cluster a different token.",
    ),
    flag(
        "advertise-client-urls",
        Kind::Urls,
        "http://localhost:2379",
        "The client URLs that this member advertises. Required with --listen-client-urls.",
    ),
    flag(
        "discovery-srv",
        Kind::Text,
        "",
        "The DNS domain whose SRV records list the members of a new cluster.",
    ),
    flag(
        "discovery-srv-name",
        Kind::Text,
        "",
        "A suffix for the service name of the SRV records that --discovery-srv looks up.",
    ),
    discovery("discovery-token", Kind::Text, "", "v3 discovery: the cluster's token.")
        .file(FileKey::Inside("discovery-config", "token")),
    discovery(
        "discovery-endpoints",
        Kind::UniqueList,
        "",
        "v3 discovery: the endpoints of the discovery service.",
    )
    .file(FileKey::Inside(CLIENT, "endpoints")),
    discovery("discovery-dial-timeout", Kind::Duration, "2s", "v3 discovery: dial timeout.")
        .file(FileKey::Inside(CLIENT, "dial-timeout")),
    discovery("discovery-request-timeout", Kind::Duration, "5s", "v3 discovery: request timeout.")
        .file(FileKey::Inside(CLIENT, "request-timeout")),
    discovery(
        "discovery-keepalive-time",
        Kind::Duration,
        "2s",
        "v3 discovery: interval of keepalive pings.",
    )
    .file(FileKey::Inside(CLIENT, "keepalive-time")),
    discovery(
        "discovery-keepalive-timeout",
        Kind::Duration,
        "6s",
        "v3 discovery: timeout of keepalive pings.",
    )
    .file(FileKey::Inside(CLIENT, "keepalive-timeout")),
    discovery(
        "discovery-insecure-transport",
        Kind::Bool,
        "true",
        "v3 discovery: connect without TLS.",
    )
    .file(FileKey::Inside(SECURE, "insecure-transport")),
    discovery(
        "discovery-insecure-skip-tls-verify",
        Kind::Bool,
        "false",
        "v3 discovery: do not verify the server certificate.",
    )
    .file(FileKey::Inside(SECURE, "insecure-skip-tls-verify")),
    discovery("discovery-cert", Kind::Text, "", "v3 discovery: client certificate file.")
        .file(FileKey::Inside(SECURE, "cert")),
    discovery("discovery-key", Kind::Text, "", "v3 discovery: client key file.")
        .file(FileKey::Inside(SECURE, "key")),
    discovery("discovery-cacert", Kind::Text, "", "v3 discovery: trusted CA file.")
        .file(FileKey::Inside(SECURE, "cacert")),
    discovery(
        "discovery-user",
        Kind::Text,
        "",
        "v3 discovery: the user to log in as, written as user or user:password.",
    )
    .file(FileKey::Inside(AUTH, "username")),
    discovery("discovery-password", Kind::Text, "", "v3 discovery: password of the user.")
        .file(FileKey::Inside(AUTH, "password")),
    Flag::new(
        Section::Clustering,
        "discovery",
        Kind::Text,
        "",
        TO_3_6,
        "v2 discovery: the discovery URL of the cluster.",
    ),
    Flag::new(
        Section::Clustering,
        "discovery-proxy",
        Kind::Text,
        "",
        TO_3_6,
        "v2 discovery: the HTTP proxy through which to reach the discovery service.",
    )
    .support(Support::RefusedWith {
        flag: "discovery",
        reason: "requests to the discovery service would bypass the proxy",
    }),
    flag(
        "discovery-fallback",
        Kind::OneOf(&["exit", "proxy"]),
        "exit",
        "What to do when discovery fails: exit or proxy.",
    )
    .no_effect("the member always exits, as there is no v2 proxy")
    .file(FileKey::None),
    flag(
        "strict-reconfig-check",
        Kind::Bool,
        "true",
        "Reject membership changes that would leave the cluster without a quorum.",
    ),
    flag(
        "pre-vote",
        Kind::Bool,
        "true",
        "Run a pre-vote before elections, so that a returning member does not disrupt the leader.",
    ),
    flag(
        "auto-compaction-mode",
        Kind::Text,
        "periodic",
        "How to interpret --auto-compaction-retention: as a duration (periodic), or as a\n    \
         number of revisions (revision).",
    ),
    flag(
        "auto-compaction-retention",
        Kind::Text,
        "0",
        "The history that automatic compaction keeps: a duration such as 5m, a number of\n    \
         hours, or a number of revisions. 0 disables automatic compaction.",
    ),
    Flag::new(
        Section::Clustering,
        "v2-deprecation",
        Kind::SomeOf(&[
            "not-yet",
            "write-only",
            "write-only-skip-check",
            "write-only-drop-data",
            "gone",
        ]),
        "",
        versions(5, 7),
        "Ignored, as in etcd 3.7.",
    )
    .support(Support::Ignored),
];
