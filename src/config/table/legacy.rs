//! Flags of older releases: the flags of the v2 API, and the flags that etcd itself ignores.

use super::{FileKey, Flag, PROXY, SINCE_3_4, Section, Support, Versions, versions};
use crate::config::value::Kind;

const ONLY_3_4: Versions = versions(4, 4);
const TO_3_5: Versions = versions(4, 5);

/// Defines a flag in the help section for deprecated flags.
const fn flag(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    versions: Versions,
    help: &'static str,
) -> Flag {
    Flag::new(Section::Deprecated, name, kind, default, versions, help)
}

/// Defines a timeout or interval flag of etcd's v2 proxy. The flag has no effect, because castd has
/// no v2 proxy.
const fn proxy(name: &'static str, default: &'static str) -> Flag {
    flag(
        name,
        Kind::Uint,
        default,
        TO_3_5,
        "A timeout or interval of the v2 proxy, in milliseconds.",
    )
    .no_effect("there is no v2 proxy")
}

/// Defines an obsolete flag that etcd still accepts but ignores.
const fn ignored(name: &'static str) -> Flag {
    Flag::new(Section::Hidden, name, Kind::Ignored, "", SINCE_3_4, "")
        .support(Support::Ignored)
        .file(FileKey::None)
}

pub(super) const FLAGS: &[Flag] = &[
    flag("enable-v2", Kind::Bool, "false", TO_3_5, "Serve the v2 API."),
    flag("experimental-enable-v2v3", Kind::Text, "", TO_3_5, "Serve the v2 API from v3 keys.")
        .support(Support::RefusedWith {
            flag: "enable-v2",
            reason: "the v2 API has keys of its own",
        }),
    flag("proxy", Kind::OneOf(&["off", "readonly", "on"]), "off", TO_3_5, "Run as a v2 proxy.")
        .not_yet(PROXY),
    proxy("proxy-failure-wait", "5000"),
    proxy("proxy-refresh-interval", "30000"),
    proxy("proxy-dial-timeout", "1000"),
    proxy("proxy-write-timeout", "5000"),
    proxy("proxy-read-timeout", "0"),
    flag("log-output", Kind::UniqueList, "default", ONLY_3_4, "")
        .support(Support::AliasOf("log-outputs")),
    flag("log-package-levels", Kind::Text, "", ONLY_3_4, "Log levels by Go package.")
        .no_effect("castd has no Go packages; use --log-level"),
    flag("debug", Kind::Bool, "false", ONLY_3_4, "The same as --log-level=debug."),
    flag(
        "next-cluster-version-compatible",
        Kind::Bool,
        "false",
        ONLY_3_4,
        "Allow a 3.4 member to join a 3.5 cluster.",
    )
    .no_effect("a castd member reports etcd version 3.7"),
    ignored("cluster-active-size"),
    ignored("cluster-remove-delay"),
    ignored("cluster-sync-interval"),
    ignored("config"),
    ignored("force"),
    ignored("max-result-buffer"),
    ignored("max-retry-attempts"),
    ignored("peer-election-timeout"),
    ignored("peer-heartbeat-interval"),
    ignored("retry-interval"),
    ignored("snapshot"),
    ignored("test.coverprofile"),
    ignored("test.outputdir"),
    ignored("v"),
    ignored("vv"),
];
