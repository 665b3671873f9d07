//! Settings of the member itself.

use super::{BBOLT, CASTD, FileKey, Flag, SINCE_3_4, SINCE_3_5, SINCE_3_6, Section, Support};
use crate::config::value::Kind;

const fn flag(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag::new(Section::Member, name, kind, default, SINCE_3_4, help)
}

const fn flag35(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag::new(Section::Member, name, kind, default, SINCE_3_5, help)
}

const fn flag36(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag::new(Section::Member, name, kind, default, SINCE_3_6, help)
}

pub(super) const FLAGS: &[Flag] = &[
    flag("name", Kind::Text, "default", "The name of the member."),
    flag("data-dir", Kind::Text, "", "The data directory; ${name}.etcd if empty."),
    flag("wal-dir", Kind::Text, "", "A separate directory for the write-ahead log."),
    flag(
        "snapshot-count",
        Kind::Uint,
        "10000",
        "Number of applied entries after which the raft log in memory is truncated.",
    ),
    flag36(
        "snapshot-catchup-entries",
        Kind::Uint,
        "5000",
        "Number of raft entries that a truncation keeps in memory for slow followers.",
    ),
    flag("heartbeat-interval", Kind::Uint, "100", "The raft tick, in milliseconds."),
    flag(
        "election-timeout",
        Kind::Uint,
        "1000",
        "The election timeout, in milliseconds: at least 5 ticks, at most 50000.",
    ),
    flag(
        "initial-election-tick-advance",
        Kind::Bool,
        "true",
        "Start the first election after boot without waiting for the whole timeout.",
    ),
    flag(
        "listen-peer-urls",
        Kind::Urls,
        "http://localhost:2380",
        "Listeners for peers: http, https, unix or unixs.",
    ),
    flag(
        "listen-client-urls",
        Kind::Urls,
        "http://localhost:2379",
        "Listeners for clients, gRPC and HTTP: http, https, unix or unixs.",
    ),
    flag(
        "listen-client-http-urls",
        Kind::Urls,
        "",
        "Listeners for HTTP only; --listen-client-urls then serve only gRPC.",
    ),
    flag("max-snapshots", Kind::Uint, "5", "The maximum number of snapshot files (0: unlimited).")
        .no_effect("at most two checkpoints are kept"),
    flag("max-wals", Kind::Uint, "5", "The maximum number of unneeded WAL files (0: unlimited)."),
    flag36("memory-mlock", Kind::Bool, "false", "Lock the memory of the process (mlock)."),
    flag(
        "quota-backend-bytes",
        Kind::Int,
        "0",
        "The space quota of the store (0: 2 GiB, negative: unlimited).",
    ),
    Flag::new(
        Section::Member,
        "auto-defrag-threshold-megabytes",
        Kind::Uint,
        "0",
        CASTD,
        "Defragment when so many megabytes are unused, and before the quota is reached (0: never).",
    ),
    Flag::new(
        Section::Member,
        "memory-budget",
        Kind::Uint,
        "0",
        CASTD,
        "Bytes of memory for cached values, besides those that are not on disk yet (0: a share of the memory).",
    ),
    Flag::new(
        Section::Member,
        "cores",
        Kind::Uint,
        "0",
        CASTD,
        "The number of cores for which network and watch threads are started (0: those of the process).",
    ),
    flag35("backend-bbolt-freelist-type", Kind::Text, "map", "The type of bbolt's free list.")
        .no_effect(BBOLT),
    flag("backend-batch-interval", Kind::Duration, "0s", "The maximum interval of bbolt commits.")
        .no_effect(BBOLT),
    flag(
        "backend-batch-limit",
        Kind::Int,
        "0",
        "The maximum number of operations in a bbolt commit.",
    )
    .no_effect(BBOLT),
    flag("max-txn-ops", Kind::Uint, "128", "The maximum number of operations in a transaction."),
    flag("max-request-bytes", Kind::Uint, "1572864", "The maximum size of a client request."),
    flag(
        "max-concurrent-streams",
        Kind::Uint32,
        "4294967295",
        "The maximum number of open HTTP/2 streams on a client connection.",
    ),
    flag("grpc-keepalive-min-time", Kind::Duration, "5s", "The minimum interval of client pings."),
    flag(
        "grpc-keepalive-interval",
        Kind::Duration,
        "2h",
        "The interval of server pings to a client (0: none).",
    ),
    flag(
        "grpc-keepalive-timeout",
        Kind::Duration,
        "20s",
        "The timeout of a server ping, after which the connection is closed (0: none).",
    ),
    flag35("socket-reuse-port", Kind::Bool, "false", "Set SO_REUSEPORT on listeners.")
        .file(FileKey::Inside("socket-options", "reuse-port")),
    flag35("socket-reuse-address", Kind::Bool, "false", "Set SO_REUSEADDR on listeners.")
        .support(Support::AlwaysMet)
        .file(FileKey::Inside("socket-options", "reuse-address")),
    flag35(
        "raft-read-timeout",
        Kind::Duration,
        "5s",
        "The read timeout of peer connections, at least 5s.",
    )
    .file(FileKey::None),
    flag35(
        "raft-write-timeout",
        Kind::Duration,
        "5s",
        "The write timeout of peer connections, at least 5s.",
    )
    .file(FileKey::None),
    flag("enable-grpc-gateway", Kind::Bool, "true", "Serve the JSON gateway under /v3/."),
    flag36("feature-gates", Kind::Gates, "", "Feature gates, as Name=true|false,..."),
    flag("version", Kind::Bool, "false", "Print the versions and exit.").file(FileKey::None),
    flag(
        "config-file",
        Kind::Text,
        "",
        "A YAML or JSON configuration file. All other flags and variables are then ignored.",
    )
    .file(FileKey::None),
];
